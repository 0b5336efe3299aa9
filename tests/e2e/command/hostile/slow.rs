//! Streams without an end, and answers that are not read.

use std::time::{Duration, Instant};

use futures::StreamExt as _;
use kad_test_support::soon;

use super::Measurement;
use super::attackers::{Clients, ping, reset_code, target};

/// The limit on streams of a connection.
const STREAMS: usize = 64;

/// The code of a timeout.
const TOO_SLOW: u64 = 4;

#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn silent_and_slow_streams_are_closed() {
    let mut measurement = Measurement::begin().await;
    let clients = Clients::new(quinn::TransportConfig::default());
    let to = target(&measurement.daemon);
    measurement.measure().await;

    let started = Instant::now();
    let mut peers = Vec::new();
    for number in 0..20 {
        let connection = soon(clients.connect(40_000 + number, &to)).await.unwrap();
        let mut streams = Vec::new();
        for stream in 0..STREAMS {
            let (mut send, mut recv) = soon(connection.open_bi()).await.unwrap();
            send.write_all(&[1]).await.unwrap();
            let is_slow = stream % 2 == 0;
            streams.push(tokio::spawn(async move {
                let trickle = async {
                    let mut second = tokio::time::interval(Duration::from_secs(1));
                    while is_slow && send.write_all(&[0]).await.is_ok() {
                        second.tick().await;
                    }
                    std::future::pending::<()>().await;
                };
                tokio::select! {
                    code = reset_code(&mut recv) => code,
                    () = trickle => unreachable!("it sends single bytes until it is refused"),
                }
            }));
        }
        peers.push((connection, streams));
    }
    for (connection, streams) in peers {
        for stream in streams {
            assert_eq!(stream.await.unwrap(), Ok(TOO_SLOW));
        }
        let (mut send, mut recv) = soon(connection.open_bi()).await.unwrap();
        send.write_all(&[&[1], &ping()[..]].concat()).await.unwrap();
        send.finish().unwrap();
        assert!(
            reset_code(&mut recv).await.is_err(),
            "the connection is still good for requests"
        );
    }
    println!(
        "{} slow streams reaped within {:?}",
        20 * STREAMS,
        started.elapsed()
    );
    measurement.verify("slow streams").await;
}

#[tokio::test]
#[ignore = "timing: .ci/long slow"]
async fn peers_that_do_not_read_their_answers_delay_no_other() {
    let mut measurement = Measurement::begin().await;
    // The daemon cannot send them a single byte.
    let mut zero_window = quinn::TransportConfig::default();
    zero_window.stream_receive_window(0_u32.into());
    let clients = Clients::new(zero_window);
    let to = target(&measurement.daemon);
    measurement.measure().await;

    let questions = [&[1], &ping()[..]].concat();
    let nonsense = [1, 0, 0, 0];
    let mut waiting = Vec::new();
    for number in 0..40 {
        let connection = soon(clients.connect(50_000 + number, &to)).await.unwrap();
        for stream in 0..STREAMS {
            let (mut send, mut recv) = soon(connection.open_bi()).await.unwrap();
            let sent = if stream % 2 == 0 {
                &questions[..]
            } else {
                &nonsense
            };
            // The stream may be reset before it is read.
            let _ = send.write_all(sent).await;
            let _ = send.finish();
            waiting.push(async move { reset_code(&mut recv).await });
        }
    }
    let held = waiting.len();
    let ends: Vec<_> = futures::stream::iter(waiting)
        .buffer_unordered(held)
        .collect()
        .await;
    assert!(ends.iter().all(Result::is_ok), "an empty answer");
    println!("{held} unread answers were abandoned");
    // While all of these wait, an honest request sometimes arrives when the limit is just reached.
    measurement.verify_allowing_busy("unread answers", 1).await;
}
