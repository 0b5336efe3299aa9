//! Admits only members: the exchange of certificates on the first stream of each connection, after
//! the TLS handshake.
//!
//! ```text
//!   caller                                   callee
//!     │ ── 0x04, concealed certificate ──────► │   a stranger that was dialled learns no name
//!     │ ◄──────────── certificate, version ─── │   a stranger that calls gets nothing
//!     │ ── certificate, version ─────────────► │   leaves with the first request
//! ```
//!
//! The certificates are not in the TLS handshake, where the callee would present its own first. TLS
//! has proven both keys, so a copied certificate is useless. The exchange takes one round trip; the
//! callers bound its time.

use kad_core::wire::parse_software_version;
use kad_core::{NodeId, PublicKey};
use quinn::{Connection, ConnectionError, RecvStream, SendStream, Side};

use super::error::{QuicError, code};
use super::tls;
use crate::membership::{Certificate, Membership, Revocation};

/// The first byte of the stream.
const STREAM_ADMISSION: u8 = 0x04;

/// The longest introduction in bytes. A certificate and a version take less than half; the rest is
/// for later releases.
const MAX_INTRODUCTION: usize = 1024;

/// Exchanges the certificates. Closes the connection unless both ends are members.
pub(crate) async fn admit(
    membership: &Membership,
    connection: &Connection,
) -> Result<(), QuicError> {
    let key = tls::peer_key(connection).ok_or(QuicError::OtherNetwork)?;
    let revocation = || revocation(membership, NodeId::from_public_key(&key));
    let exchanged = match connection.side() {
        _ if revocation().is_some() => None,
        Side::Client => call(membership, connection, key).await,
        Side::Server => answer(membership, connection, key).await,
    };
    read_close_reason(membership, connection);
    match (revocation(), exchanged, connection.close_reason()) {
        (Some(revocation), ..) => {
            connection.close(code::REVOKED, &revocation.to_bytes());
            Err(QuicError::Revoked {
                id: revocation.id(),
            })
        }
        (None, Some(()), _) => Ok(()),
        (None, None, Some(error)) => Err(QuicError::from_dial(&error)),
        (None, None, None) => {
            connection.close(code::NOT_A_MEMBER, b"");
            Err(QuicError::OtherNetwork)
        }
    }
}

async fn call(membership: &Membership, connection: &Connection, key: PublicKey) -> Option<()> {
    let (mut send, mut recv) = connection.open_bi().await.ok()?;
    let concealed = [
        &[STREAM_ADMISSION][..],
        &membership.certificate().concealed(),
    ]
    .concat();
    send.write_all(&concealed).await.ok()?;
    read_introduction(membership, &mut recv, key).await?;
    introduce(membership, &mut send).await
}

async fn answer(membership: &Membership, connection: &Connection, key: PublicKey) -> Option<()> {
    let (mut send, mut recv) = connection.accept_bi().await.ok()?;
    let mut first = [0; 1 + Certificate::CONCEALED_BYTES];
    let is_member = recv.read_exact(&mut first).await.is_ok()
        && first[0] == STREAM_ADMISSION
        && Certificate::verify_concealed(&first[1..], &key, &membership.authority());
    if !is_member {
        // A dropped stream would arrive first, as an empty answer.
        read_close_reason(membership, connection);
        connection.close(code::NOT_A_MEMBER, b"");
        return None;
    }
    introduce(membership, &mut send).await?;
    read_introduction(membership, &mut recv, key).await
}

async fn introduce(membership: &Membership, send: &mut SendStream) -> Option<()> {
    let mut introduction = membership.certificate().to_bytes();
    introduction.extend(env!("CARGO_PKG_VERSION").bytes());
    send.write_all(&introduction).await.ok()?;
    send.finish().ok()
}

async fn read_introduction(
    membership: &Membership,
    recv: &mut RecvStream,
    key: PublicKey,
) -> Option<()> {
    let introduction = recv.read_to_end(MAX_INTRODUCTION).await.ok()?;
    let (certificate, rest) = Certificate::parse(&introduction)?;
    let is_member = certificate.key() == key && membership.insert(certificate);
    // The fields of later releases follow a zero byte.
    let version = rest
        .split(|&byte| byte == 0)
        .next()
        .and_then(parse_software_version);
    is_member
        .then(|| membership.set_version(NodeId::from_public_key(&key), version.map(str::to_owned)))
}

/// The revocation of this node, or else of the peer.
pub(crate) fn revocation(membership: &Membership, peer: NodeId) -> Option<Revocation> {
    [membership.certificate().id(), peer]
        .into_iter()
        .find_map(|id| membership.revocation(id))
}

/// Waits until this node or the peer is revoked; without a membership, for ever.
pub(crate) async fn revoked(membership: Option<&Membership>, peer: NodeId) -> Revocation {
    let Some(membership) = membership else {
        return std::future::pending().await;
    };
    tokio::select! {
        revocation = membership.revoked(peer) => revocation,
        revocation = membership.revoked(membership.certificate().id()) => revocation,
    }
}

/// Closes an admitted connection when one of its ends is revoked. Returns once the connection is
/// closed.
pub(crate) async fn close_on_revocation(
    membership: Membership,
    connection: Connection,
    peer: NodeId,
) {
    tokio::select! {
        revocation = revoked(Some(&membership), peer) => connection.close(code::REVOKED, &revocation.to_bytes()),
        _ = connection.closed() => read_close_reason(&membership, &connection),
    }
}

/// Accepts the revocation with which a peer has closed a connection. It is signed, so no peer can
/// invent it.
fn read_close_reason(membership: &Membership, connection: &Connection) {
    if let Some(ConnectionError::ApplicationClosed(close)) = connection.close_reason()
        && close.error_code == code::REVOKED
        && let Some(revocation) = Revocation::parse(&close.reason)
    {
        membership.revoke(revocation);
    }
}
