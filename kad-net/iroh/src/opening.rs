//! The first bytes on the one stream of a connection. The dialler sends its purpose and a random
//! challenge, and the other end returns the challenge.

use std::io;

use iroh::endpoint::{Connection, RecvStream, SendStream};
use tokio::io::AsyncReadExt as _;

type Challenge = [u8; 16];

/// Why a node has dialled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The rest of the stream is a channel.
    Channel = 0,
    /// The dialler only checks the address of the other end, and then closes the connection.
    DialBack = 1,
}

/// Opens the stream, and waits for the response to its challenge.
pub(crate) async fn open(
    connection: &Connection,
    purpose: Purpose,
) -> io::Result<(SendStream, RecvStream)> {
    let mut challenge = Challenge::default();
    getrandom::fill(&mut challenge).map_err(io::Error::other)?;
    let (mut writer, mut reader) = connection.open_bi().await?;
    writer
        .write_all(&[&[purpose as u8], &challenge[..]].concat())
        .await?;

    if read_challenge(&mut reader).await? != challenge {
        return Err(io::Error::other("the response is not the challenge"));
    }
    Ok((writer, reader))
}

/// Accepts the stream, and responds to its challenge.
pub(crate) async fn accept(
    connection: &Connection,
) -> io::Result<(Purpose, SendStream, RecvStream)> {
    let (mut writer, mut reader) = connection.accept_bi().await?;
    let purpose = match reader.read_u8().await? {
        0 => Purpose::Channel,
        1 => Purpose::DialBack,
        _ => return Err(io::Error::other("the purpose is unknown")),
    };
    let challenge = read_challenge(&mut reader).await?;
    writer.write_all(&challenge).await?;
    Ok((purpose, writer, reader))
}

async fn read_challenge(reader: &mut RecvStream) -> io::Result<Challenge> {
    Ok(reader.read_u128().await?.to_be_bytes())
}
