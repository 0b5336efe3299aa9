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
    written: Arc<Mutex<Vec<u8>>>,
    capacity: usize,
}

impl Disk {
    fn with_capacity(capacity: usize) -> Self {
        Self {
            written: Arc::default(),
            capacity,
        }
    }

    fn written(&self) -> Vec<u8> {
        self.written.lock().unwrap().clone()
    }
}

impl AsyncWrite for Disk {
    fn poll_write(self: Pin<&mut Self>, _: &mut Context<'_>, data: &[u8]) -> Poll<io::Result<usize>> {
        let mut written = self.written.lock().unwrap();
        let count = data.len().min(self.capacity - written.len());
        if count == 0 {
            return Poll::Ready(Err(io::ErrorKind::StorageFull.into()));
        }
        written.extend(&data[..count]);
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
    let ((data, theirs), (outcomes, their_outcomes)) = (duplex(1000), duplex(1000));
    let ours = Streams { data, outcomes };
    let theirs = Streams {
        data: theirs,
        outcomes: their_outcomes,
    };
    [ours, theirs]
}

fn local_io<I>(input: I, output: &Disk, is_terminal: bool) -> LocalIo<I, Disk> {
    LocalIo {
        input,
        output: output.clone(),
        is_terminal,
    }
}

fn error(outcome: Result<(), Failure>) -> String {
    outcome.unwrap_err().to_string()
}

#[tokio::test(start_paused = true)]
async fn both_ends_succeed_once_both_outputs_have_all_data() {
    let [ours, theirs] = streams();
    let (near, far) = (Disk::with_capacity(100_000), Disk::with_capacity(100_000));
    let (question, answer) = (vec![1; 90_000], vec![2; 70_000]);
    let path_log = PathLog::new(Instant::now().into_std());
    let (ours, theirs) = tokio::join!(
        exchange(ours, local_io(&question[..], &near, false), true, &path_log),
        exchange(theirs, local_io(&answer[..], &far, false), false, &path_log),
    );
    assert!(ours.is_ok() && theirs.is_ok());
    assert!(near.written() == answer && far.written() == question);
}

#[tokio::test(start_paused = true)]
async fn a_terminal_ends_with_the_input_of_the_peer_and_other_inputs_do_not() {
    for (is_dialled, is_terminal) in [(true, true), (true, false), (false, true), (false, false)] {
        let [one, other] = streams();
        let (near, far) = (Disk::with_capacity(100), Disk::with_capacity(100));
        let (mut writer, silent) = duplex(100);
        let sleeping = tokio::spawn(async move {
            tokio::time::sleep(LONG).await;
            // This fails if the input was a terminal.
            let _ = writer.write_all(b"late").await;
        });
        let started_at = Instant::now();
        let path_log = PathLog::new(Instant::now().into_std());
        let (one, other) = tokio::join!(
            exchange(one, local_io(&b"photos"[..], &near, false), is_dialled, &path_log),
            exchange(other, local_io(silent, &far, is_terminal), !is_dialled, &path_log),
        );
        assert!(one.is_ok() && other.is_ok());
        assert_eq!(far.written(), b"photos");
        assert_eq!(near.written(), if is_terminal { &b""[..] } else { b"late" });
        assert_eq!(started_at.elapsed() < LONG, is_terminal);
        sleeping.await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn a_full_output_fails_both_ends_with_the_reason() {
    for is_dialled in [true, false] {
        for full in [0, 50_000, 89_999] {
            let [one, other] = streams();
            let (near, far) = (Disk::with_capacity(0), Disk::with_capacity(full));
            let path_log = PathLog::new(Instant::now().into_std());
            let (one, other) = tokio::join!(
                exchange(
                    one,
                    local_io(&[7; 90_000][..], &near, false),
                    is_dialled,
                    &path_log
                ),
                exchange(other, local_io(&b""[..], &far, false), !is_dialled, &path_log),
            );
            let (one, other) = (error(one), error(other));
            assert!(one.starts_with("the peer cannot write its output: "), "{one}");
            assert!(
                other.starts_with("standard output cannot be written: "),
                "{other}"
            );
            assert_eq!(far.written().len(), full);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_missing_acknowledgement_is_an_error_even_if_all_data_has_arrived() {
    for is_dialled in [true, false] {
        let [one, other] = streams();
        let output = Disk::with_capacity(100);
        let path_log = PathLog::new(Instant::now().into_std());
        let vanishing = async {
            let Streams { mut data, outcomes } = other;
            data.write_all(b"everything").await.unwrap();
            data.shutdown().await.unwrap();
            data.read_to_end(&mut Vec::new()).await.unwrap();
            // The acknowledgement is missing.
            drop(outcomes);
        };
        let (one, ()) = tokio::join!(
            exchange(
                one,
                local_io(&b"question"[..], &output, false),
                is_dialled,
                &path_log
            ),
            vanishing,
        );
        let one = error(one);
        assert!(one.contains("before the peer had confirmed"), "{one}");
        assert_eq!(output.written(), b"everything");
    }
}
