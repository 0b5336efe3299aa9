//! The protocol between `connect` and `listen`: data in both directions, and an end-to-end
//! confirmation of each output.
//!
//! A frame is a type of one byte, a length of two bytes, and a payload. Each end sends DATA frames,
//! then END, and then CONFIRMED once its output has taken all data of the peer. FAILED, with a
//! reason, may replace any frame.

use std::io;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::sync::SetOnce;
use tokio::time::sleep;

use super::CLOSE_TIMEOUT;
use crate::cli::service::path_log::PathLog;
use crate::cli::untrusted::Untrusted;

const DATA: u8 = 0;
const END: u8 = 1;
const CONFIRMED: u8 = 2;
const FAILED: u8 = 3;

const MAX_PAYLOAD: usize = u16::MAX as usize;

/// The bytes of a peer's reason that are shown.
const MAX_REASON: usize = 255;

/// Why an output may lack data.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Error {
    Input(String),
    Output(String),
    /// The peer has failed, for this reason.
    Peer(String),
    /// The tunnel has ended, or the peer has sent an invalid frame.
    Unconfirmed,
}

/// Copies data in both directions until each side has written all that the other side sent. Input
/// from a terminal has no natural end, so it ends when the peer's input ends.
pub(super) async fn exchange(
    tunnel: impl AsyncRead + AsyncWrite,
    mut input: impl AsyncRead + Unpin,
    output: impl AsyncWrite + Unpin,
    is_terminal: bool,
    log: &PathLog,
) -> Result<(), Error> {
    let (from_peer, mut to_peer) = split(tunnel);
    // Set once the output has all data, or has failed.
    let written = SetOnce::<Result<(), String>>::new();

    let sending = async {
        let mut buffer = vec![0; MAX_PAYLOAD];
        while !matches!(written.get(), Some(Err(_))) {
            let read = tokio::select! {
                biased;
                read = input.read(&mut buffer) => read,
                true = async { written.wait().await.is_err() || is_terminal } => Ok(0),
            };
            match read {
                Ok(0) => break,
                Ok(length) => {
                    write_frame(&mut to_peer, DATA, &buffer[..length]).await?;
                    log.sent(length);
                }
                Err(error) => {
                    let reason = format!("the peer cannot read its input: {error}");
                    write_frame(&mut to_peer, FAILED, reason.as_bytes()).await?;
                    return Err(Error::Input(error.to_string()));
                }
            }
        }

        // Mark the end of the input, then report to the peer whether its data was written here.
        if !matches!(written.get(), Some(Err(_))) {
            write_frame(&mut to_peer, END, &[]).await?;
        }
        let Err(error) = written.wait().await else {
            return write_frame(&mut to_peer, CONFIRMED, &[]).await;
        };
        write_frame(
            &mut to_peer,
            FAILED,
            format!("the peer cannot write its output: {error}").as_bytes(),
        )
        .await?;
        Err(Error::Output(error.clone()))
    };

    let sending = async {
        match sending.await {
            // Hold this error back so that `receive` keeps running, because the frames that have
            // already arrived may explain the failure.
            Err(Error::Unconfirmed) => Ok(Err(Error::Unconfirmed)),
            sent => sent.map(Ok),
        }
    };
    tokio::try_join!(sending, receive(from_peer, output, &written, log))?.0
}

/// Writes the data of the peer to the output, and waits for its confirmation.
async fn receive(
    mut from_peer: impl AsyncRead + Unpin,
    mut output: impl AsyncWrite + Unpin,
    written: &SetOnce<Result<(), String>>,
    log: &PathLog,
) -> Result<(), Error> {
    let mut buffer = vec![0; MAX_PAYLOAD];
    loop {
        let (kind, payload) = read_frame(&mut from_peer, &mut buffer)
            .await
            .map_err(|_| Error::Unconfirmed)?;
        match (kind, written.initialized()) {
            (DATA, false) => {
                if let Err(error) = output.write_all(payload).await.and(output.flush().await) {
                    let _ = written.set(Err(error.to_string()));
                    // The sending half ends the exchange as soon as it has sent the reason.
                    sleep(CLOSE_TIMEOUT).await;
                    return Err(Error::Output(error.to_string()));
                }
                log.received(payload.len());
            }
            (END, false) => drop(written.set(Ok(()))),
            (CONFIRMED, true) => return Ok(()),
            (FAILED, _) => {
                return Err(Error::Peer(
                    Untrusted(&payload[..payload.len().min(MAX_REASON)]).to_string(),
                ));
            }
            _ => return Err(Error::Unconfirmed),
        }
    }
}

async fn read_frame<'a>(
    from: &mut (impl AsyncRead + Unpin),
    buffer: &'a mut [u8],
) -> io::Result<(u8, &'a [u8])> {
    let mut header = [0; 3];
    from.read_exact(&mut header).await?;
    let [kind, length @ ..] = header;
    let payload = &mut buffer[..u16::from_be_bytes(length).into()];
    from.read_exact(payload).await?;
    Ok((kind, payload))
}

async fn write_frame(
    to: &mut (impl AsyncWrite + Unpin),
    kind: u8,
    payload: &[u8],
) -> Result<(), Error> {
    let length = u16::try_from(payload.len())
        .expect("reads and the messages of the operating system are shorter");
    let frame = [&[kind], &length.to_be_bytes()[..], payload].concat();
    to.write_all(&frame).await.map_err(|_| Error::Unconfirmed)
}

#[cfg(test)]
mod tests {
    use std::io::Cursor;
    use std::time::Duration;

    use tokio::io::{duplex, empty, join, sink};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pipe_stops_reading_when_the_peer_finishes_only_if_its_input_is_a_terminal() {
        for (is_terminal, expected) in [(true, &b""[..]), (false, b"late")] {
            let (one, other) = duplex(1000);
            let (mut writer, silent) = duplex(100);
            let log = PathLog::new();
            let photos = vec![7; 90_000];
            let mut near = Vec::new();
            let mut far = Vec::new();
            tokio::spawn(async move {
                sleep(Duration::from_secs(3600)).await;
                writer.write_all(b"late").await
            });
            let both = tokio::join!(
                exchange(one, &photos[..], &mut near, false, &log),
                exchange(other, silent, &mut far, is_terminal, &log),
            );
            assert_eq!((both, &near[..], far), ((Ok(()), Ok(())), expected, photos));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_full_output_fails_both_ends_with_the_reason() {
        for space in [0, 50_000, 89_999] {
            let (one, other) = duplex(1000);
            let log = PathLog::new();
            let disk = Cursor::new(vec![0; space].into_boxed_slice());
            let both = tokio::join!(
                exchange(one, &[7; 90_000][..], sink(), false, &log),
                exchange(other, empty(), disk, false, &log),
            );
            let (Err(Error::Peer(reason)), Err(Error::Output(error))) = both else {
                panic!("{both:?}")
            };
            assert_eq!(reason, format!("the peer cannot write its output: {error}"));
        }
    }

    #[tokio::test]
    async fn only_a_confirmation_after_the_end_is_a_success() {
        for (frames, expected) in [
            (&b"\x00\x00\x02hi\x01\x00\x00\x02\x00\x00"[..], Ok(())),
            (b"\x00\x00\x02hi\x01\x00\x00", Err(Error::Unconfirmed)),
            (b"\x00\x00\x02hi\x02\x00\x00", Err(Error::Unconfirmed)),
            (
                b"\x00\x00\x02hi\x03\x00\x04\x1b[2J",
                Err(Error::Peer("\\x1b[2J".to_owned())),
            ),
        ] {
            let mut output = Vec::new();
            let log = PathLog::new();
            assert_eq!(
                exchange(join(frames, sink()), empty(), &mut output, false, &log).await,
                expected
            );
            assert_eq!(output, b"hi");
        }
    }
}
