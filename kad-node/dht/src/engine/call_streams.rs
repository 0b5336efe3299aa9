//! Calls to peers that cannot be dialled. They travel over a connection of applications, which
//! finds its way through NATs: one stream with the frame CALL, and CALLED back.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use kad_core::Contact;
use kad_core::limits::Source;
use kad_core::protocol::{Request, Response};
use kad_net::MAX_FRAME;
use kad_net::quic::{Connection, NodeAddress, Protocol, QuicTransport, Stream};
use kad_net::semaphore::FairSemaphore;
use kad_net::wire::Codec;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tracing::Instrument as _;

use super::handlers::{CALL_DEADLINE, Handlers, MAX_RUNNING};
use crate::environment::Environment;

/// The protocol of these connections.
pub(crate) fn protocol() -> Protocol {
    Protocol::new("nautilus-kad/call/1").expect("the name is valid")
}

/// Sends the frame of a call, and returns the frame of its answer.
pub(crate) async fn exchange(connection: &Connection, frame: &[u8]) -> io::Result<Bytes> {
    let mut stream = connection.open().await?;
    write_frame(&mut stream, frame).await?;
    read_frame(&mut stream).await
}

/// Listens immediately, and returns the task that serves the calls until the transport is closed.
pub(crate) fn serve(
    transport: &QuicTransport,
    handlers: Arc<Handlers>,
    codec: Codec,
    environment: Environment,
) -> impl Future<Output = ()> + use<> {
    let listener = transport.listen(protocol());
    let permits = FairSemaphore::new(MAX_RUNNING);
    async move {
        // A new transport has no listener, so it is closed if this has failed.
        let Ok(listener) = listener else { return };
        let mut calls = JoinSet::new();
        while let Some(connection) = listener.accept().await {
            while calls.try_join_next().is_some() {}
            let Some(permit) = permits.take(source_of(&connection)) else {
                continue;
            };
            let answering = answer(
                connection,
                handlers.clone(),
                codec.clone(),
                environment.clone(),
            );
            let serving = async move {
                // The request, the handler and the answer each have the time of a call. The caller
                // sees a failure as a closed connection.
                let _ = timeout(3 * CALL_DEADLINE, answering).await;
                drop(permit);
            };
            calls.spawn(serving.in_current_span());
        }
    }
}

async fn answer(
    connection: Connection,
    handlers: Arc<Handlers>,
    codec: Codec,
    environment: Environment,
) -> io::Result<()> {
    let mut stream = connection.accept().await?;
    let frame = read_frame(&mut stream).await?;
    let decoded =
        Codec::is_direct_call(&frame).then(|| codec.decode_request(environment.now(), frame));
    let Some(Ok(Request::Call(call))) =
        decoded.map(|decoded| decoded.map(|decoded| decoded.request))
    else {
        return Err(io::ErrorKind::InvalidData.into());
    };
    let call = handlers.admit(connection.peer(), source_of(&connection), call);
    let response = Response::<NodeAddress>::Called {
        answer: call.answer().await,
        closer: Vec::new(),
    };
    let frame = codec.encode_response(environment.now(), &response);
    write_frame(&mut stream, &frame.map_err(io::Error::other)?).await?;
    // The caller closes the connection once it has the answer.
    connection.closed().await;
    Ok(())
}

/// The subnet of the peer, or of its relay.
fn source_of(connection: &Connection) -> Source {
    let peer = connection.peer();
    let remote = connection.path().borrow().remote;
    remote.map_or_else(
        || Source::of_id(peer),
        |remote| Source::of(&Contact::new(peer, remote)),
    )
}

async fn write_frame(stream: &mut Stream, frame: &[u8]) -> io::Result<()> {
    stream.write_all(frame).await?;
    stream.shutdown().await
}

/// Reads one byte more than a frame may have, so that the codec refuses a longer frame.
async fn read_frame(stream: &mut Stream) -> io::Result<Bytes> {
    let mut frame = Vec::new();
    stream
        .take(MAX_FRAME as u64 + 1)
        .read_to_end(&mut frame)
        .await?;
    Ok(frame.into())
}
