//! Both ends in one process, with simulated inputs and outputs.

use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use tokio::io::{DuplexStream, duplex};
use tokio::time::Instant;

use super::*;

/// Longer than all timeouts.
const LONG: Duration = Duration::from_secs(3600);

/// An output with limited space.
#[derive(Clone)]
struct Disk {
    taken: Arc<Mutex<Vec<u8>>>,
    room: usize,
}

impl Disk {
    fn with_room(room: usize) -> Self {
        Self {
            taken: Arc::default(),
            room,
        }
    }

    fn taken(&self) -> Vec<u8> {
        self.taken.lock().unwrap().clone()
    }
}

impl AsyncWrite for Disk {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let mut taken = self.taken.lock().unwrap();
        let count = bytes.len().min(self.room - taken.len());
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::StorageFull.into()));
        }
        taken.extend(&bytes[..count]);
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }
}

/// The streams of the connecting and of the listening end.
fn streams() -> [Streams<DuplexStream>; 2] {
    let ((bytes, theirs), (outcomes, their_outcomes)) = (duplex(1000), duplex(1000));
    let ours = Streams { bytes, outcomes };
    let theirs = Streams {
        bytes: theirs,
        outcomes: their_outcomes,
    };
    [ours, theirs]
}

fn ends<I>(input: I, output: &Disk, is_terminal: bool) -> Ends<I, Disk> {
    Ends {
        input,
        output: output.clone(),
        is_terminal,
    }
}

fn error(outcome: Result<(), Failure>) -> String {
    outcome.unwrap_err().sentence
}

#[tokio::test(start_paused = true)]
async fn both_ends_succeed_once_both_outputs_have_all_data() {
    let [ours, theirs] = streams();
    let (near, far) = (Disk::with_room(100_000), Disk::with_room(100_000));
    let (question, answer) = (vec![1; 90_000], vec![2; 70_000]);
    let path_log = PathLog::new(Instant::now().into_std());
    let (ours, theirs) = tokio::join!(
        exchange(ours, ends(&question[..], &near, false), true, &path_log),
        exchange(theirs, ends(&answer[..], &far, false), false, &path_log),
    );
    assert!(ours.is_ok() && theirs.is_ok());
    assert!(near.taken() == answer && far.taken() == question);
}

#[tokio::test(start_paused = true)]
async fn a_terminal_ends_with_the_input_of_the_peer_and_other_inputs_do_not() {
    for (is_dialled, is_terminal) in [(true, true), (true, false), (false, true), (false, false)] {
        let [one, other] = streams();
        let (near, far) = (Disk::with_room(100), Disk::with_room(100));
        let (mut says, silent) = duplex(100);
        let sleeping = tokio::spawn(async move {
            tokio::time::sleep(LONG).await;
            // This fails if the input was a terminal.
            let _ = says.write_all(b"late").await;
        });
        let began = Instant::now();
        let path_log = PathLog::new(Instant::now().into_std());
        let (one, other) = tokio::join!(
            exchange(one, ends(&b"photos"[..], &near, false), is_dialled, &path_log),
            exchange(other, ends(silent, &far, is_terminal), !is_dialled, &path_log),
        );
        assert!(one.is_ok() && other.is_ok());
        assert_eq!(far.taken(), b"photos");
        assert_eq!(near.taken(), if is_terminal { &b""[..] } else { b"late" });
        assert_eq!(began.elapsed() < LONG, is_terminal);
        sleeping.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_output_fails_both_ends_with_the_reason() {
    for is_dialled in [true, false] {
        for full in [0, 50_000, 89_999] {
            let [one, other] = streams();
            let (near, far) = (Disk::with_room(0), Disk::with_room(full));
            let path_log = PathLog::new(Instant::now().into_std());
            let (one, other) = tokio::join!(
                exchange(one, ends(&[7; 90_000][..], &near, false), is_dialled, &path_log),
                exchange(other, ends(&b""[..], &far, false), !is_dialled, &path_log),
            );
            let (one, other) = (error(one), error(other));
            assert!(one.starts_with("the peer cannot write its output: "), "{one}");
            assert!(
                other.starts_with("standard output cannot be written: "),
                "{other}"
            );
            assert_eq!(far.taken().len(), full);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_missing_acknowledgement_is_an_error_even_if_all_data_has_arrived() {
    for is_dialled in [true, false] {
        let [one, other] = streams();
        let output = Disk::with_room(100);
        let path_log = PathLog::new(Instant::now().into_std());
        let vanishing = async {
            let Streams { mut bytes, outcomes } = other;
            bytes.write_all(b"everything").await.unwrap();
            bytes.shutdown().await.unwrap();
            bytes.read_to_end(&mut Vec::new()).await.unwrap();
            // The acknowledgement is missing.
            drop(outcomes);
        };
        let (one, ()) = tokio::join!(
            exchange(one, ends(&b"question"[..], &output, false), is_dialled, &path_log),
            vanishing,
        );
        let one = error(one);
        assert!(one.contains("before the peer had confirmed"), "{one}");
        assert_eq!(output.taken(), b"everything");
    }
}
