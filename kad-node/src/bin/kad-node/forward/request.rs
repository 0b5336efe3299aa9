//! The header of a forwarded stream: a request with the target, and an answer.
//!
//! ```text
//!   ─►  length:1  target        [HOST:]PORT as text
//!   ◄─  0                       connected; data follows in both directions
//!   ◄─  1  length:1  reason     not connected
//! ```

use std::io;
use std::time::Duration;

use kad_net::quic::Protocol;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::time::timeout;

use super::spec::{MAX_TARGET, Target};
use crate::untrusted::Untrusted;

/// Limit on the time to read a request or to write an answer.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Limit on the time to connect to the target.
pub(super) const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Limit on the time until the answer: both limits of the peer, and five seconds for the network.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(25);
const _: () = assert!(RESPONSE_TIMEOUT.as_secs() > REQUEST_TIMEOUT.as_secs() + CONNECT_TIMEOUT.as_secs());

const CONNECTED: u8 = 0;
const REFUSED: u8 = 1;

pub(crate) fn protocol() -> Protocol {
    Protocol::new("nautilus-kad/forward/1").expect("the name is short enough")
}

/// Requests a target. The inner error is the reason of the peer.
///
/// # Errors
/// If the stream fails, or there is no valid answer within `RESPONSE_TIMEOUT`.
pub(crate) async fn send(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    target: &Target,
) -> io::Result<Result<(), String>> {
    let exchange = async {
        let target = target.to_string();
        let length = u8::try_from(target.len()).map_err(io::Error::other)?;
        stream.write_all(&[&[length], target.as_bytes()].concat()).await?;
        stream.flush().await?;
        read_response(stream).await
    };
    timeout(RESPONSE_TIMEOUT, exchange).await.map_err(|_| {
        let message = format!("the peer did not answer within {} s", RESPONSE_TIMEOUT.as_secs());
        io::Error::new(io::ErrorKind::TimedOut, message)
    })?
}

/// Reads an answer. The inner error is the reason of the peer.
pub(crate) async fn read_response(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Result<(), String>> {
    match stream.read_u8().await? {
        CONNECTED => Ok(Ok(())),
        REFUSED => Ok(Err(read_text(stream).await?)),
        other => Err(io::Error::new(
            io::ErrorKind::InvalidData,
            format!("the answer of the peer is invalid: {other}"),
        )),
    }
}

/// Reads the target that a peer requests.
pub(super) async fn read(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<Result<Target, String>> {
    Ok(read_text(stream).await?.parse())
}

/// Sends an answer, with the reason if the stream is not connected.
pub(crate) async fn respond(
    stream: &mut (impl AsyncWrite + Unpin),
    connected: Result<(), &str>,
) -> io::Result<()> {
    let mut answer = vec![CONNECTED];
    if let Err(reason) = connected {
        // A reason with a long host name is cut between two characters.
        let end = reason.floor_char_boundary(MAX_TARGET);
        answer = vec![REFUSED, u8::try_from(end).unwrap_or_default()];
        answer.extend(&reason.as_bytes()[..end]);
    }
    stream.write_all(&answer).await?;
    stream.flush().await
}

/// Sends a negative answer, and ends the stream.
pub(crate) async fn refuse(stream: &mut (impl AsyncWrite + Unpin), reason: &str) -> io::Result<()> {
    respond(stream, Err(reason)).await?;
    stream.shutdown().await
}

/// Reads a text of up to 255 bytes.
async fn read_text(stream: &mut (impl AsyncRead + Unpin)) -> io::Result<String> {
    let length = stream.read_u8().await?;
    let mut bytes = vec![0; usize::from(length)];
    stream.read_exact(&mut bytes).await?;
    // It is printed to a terminal or log.
    Ok(Untrusted(&bytes).to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn targets_and_answers_arrive_as_they_were_sent() {
        for outcome in [Ok(()), Err("it is not allowed here")] {
            let (mut near, mut far) = tokio::io::duplex(1024);
            let target: Target = "db.internal:5432".parse().unwrap();
            let serving = async {
                let asked = read(&mut far).await.unwrap().unwrap();
                respond(&mut far, outcome).await.unwrap();
                asked
            };
            let (asked, answered) = tokio::join!(serving, send(&mut near, &target));
            assert_eq!(asked, target);
            assert_eq!(answered.unwrap(), outcome.map_err(ToOwned::to_owned));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_without_an_answer_times_out() {
        let (mut near, _far) = tokio::io::duplex(1024);
        let target = "22".parse().unwrap();
        let asked = timeout(2 * RESPONSE_TIMEOUT, send(&mut near, &target))
            .await
            .unwrap();
        assert_eq!(asked.unwrap_err().kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test]
    async fn reasons_are_shortened_and_escaped() {
        let (mut near, mut far) = tokio::io::duplex(1024);
        let long = "ü".repeat(300);
        respond(&mut far, Err(&long)).await.unwrap();
        near.read_u8().await.unwrap();
        assert_eq!(read_text(&mut near).await.unwrap(), "ü".repeat(127));
        far.write_all(b"\x06\x1b[2Jhi").await.unwrap();
        assert_eq!(read_text(&mut near).await.unwrap(), "\\x1b[2Jhi");
        far.write_all(b"\x03a b").await.unwrap();
        assert!(read(&mut near).await.unwrap().is_err());
    }
}
