//! A daemon with a wrong clock.

use std::sync::Arc;

use kad_core::Duration;
use kad_core::protocol::Response;
use kad_net::quic::QuicTransport;
use kad_net::{Reply as _, Transport as _};
use nix::sys::signal::Signal;

use crate::command::hostile::attackers::{
    answer_to, codec, frame, honest_answer, member, now, target,
};
use crate::command::process::Daemon;

/// Offset of the clocks of all other nodes.
const AHEAD: Duration = Duration::from_secs(900);

/// Answers PING with a clock that is ahead, and other requests like an honest node.
fn answer_from_the_future(node: &Arc<QuicTransport>) {
    let serving = node.clone();
    tokio::spawn(async move {
        while let Some(inbound) = serving.accept().await {
            let asked = codec()
                .decode_request(now(), inbound.frame.clone())
                .unwrap();
            let answer = match asked.request {
                kad_core::protocol::Request::Ping => {
                    let pong = Response::Pong {
                        unix: now() + AHEAD,
                        observed: inbound.from.address.clone(),
                        version: None,
                        network_kind: kad_core::NetworkKind::Open,
                        is_kind_guessed: false,
                        stores: true,
                    };
                    codec().encode_response(now(), &pong).unwrap()
                }
                _ => honest_answer(&inbound.frame),
            };
            inbound.reply.send(answer).await;
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_daemon_with_a_wrong_clock_reports_it_in_its_log_and_final_output() {
    let dir = tempfile::tempdir().unwrap();
    let config = dir.path().join("node.toml");
    // It checks its clock as often as it removes expired records.
    std::fs::write(&config, "[intervals]\nrepair = \"1s\"\n").unwrap();
    let mut daemon = Daemon::start(&["--config", config.to_str().unwrap()]);
    let to = target(&daemon);
    let mut members = Vec::new();
    for number in 0..6 {
        let member = Arc::new(member(number));
        answer_from_the_future(&member);
        // A server that sends a request gets a PING, and enters the table with its answer.
        let ping = kad_core::protocol::Request::Ping;
        answer_to(&member, &to, frame(&ping), &ping).await;
        daemon.wait_for_contact(&member.local().id.to_string());
        members.push(member);
    }
    // Clocks are exchanged in full seconds, so the offset may differ by one.
    daemon.wait_for_log("this machine's clock is wrong: its contacts' clocks are ");
    let (code, last) = daemon.stop(Signal::SIGTERM);
    let offset = last["clock_offset"].as_i64();
    assert_eq!(code, Some(0));
    assert!(
        offset.is_some_and(|offset| (899..=901).contains(&offset)),
        "{offset:?}"
    );
}
