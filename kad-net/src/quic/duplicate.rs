//! Two processes with one key, for example after a data directory was copied.
//!
//! Each process has a TLS certificate of its own. If a connected peer appears with another
//! certificate, the connected process is pinged. If it answers, the new process is refused.
//! Otherwise the peer has restarted.
//!
//! The refusal carries a proof, as any peer could claim that there is another process. The
//! connected process signs a challenge that only the two ends of the new connection know, so no
//! earlier run can have signed it.
//!
//! If the peer of a handshake proves this node's key, either this node has dialled itself or
//! another process has the same key. The certificate tells which: no third party can replace it, as
//! the handshake signs it.

use std::hash::{BuildHasher as _, RandomState};
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use futures::stream::{FuturesUnordered, StreamExt as _};
use kad_core::crypto::{Domain, SIGNATURE_BYTES, hash};
use kad_core::{Keypair, NodeId};
use quinn::{Connection, ConnectionError};
use rustls::pki_types::CertificateDer;
use tokio::sync::broadcast;
use tokio::time::{Instant, sleep, timeout};

use super::address::canonical;
use super::error::code;

/// Label of the keying material that a connected process signs.
const CHALLENGE_LABEL: &[u8] = b"EXPORTER-nautilus-kad-running-process";

/// The first byte of a stream that requests the proof of a running process.
pub(crate) const STREAM_PROOF: u8 = 0x04;

/// A random number that distinguishes a process from other processes with its key.
type ProcessId = [u8; 8];

/// Bytes of a proof: the id of the process, and its signature.
const PROOF_BYTES: usize = size_of::<ProcessId>() + SIGNATURE_BYTES;

/// The time for a connected process to answer a ping, besides four round trips for a
/// retransmission. A peer that has restarted at another address waits this long.
const PING_TIMEOUT: Duration = Duration::from_millis(500);

/// Limit on these round trips, as the peer can inflate them.
const MAX_PING_RTT: Duration = Duration::from_millis(500);

/// quinn does not report acknowledgements, so its counters are polled.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Conflicts that are kept for a slow receiver.
const MAX_CONFLICTS: usize = 16;

/// A sign that another process had this node's key first.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KeyConflict {
    /// That process has proven the key: in a handshake with this node, or by the signature in the
    /// refusal of a peer.
    Proven,
    /// A peer has refused this node for that reason, but has no proof. A malicious peer can lie.
    Reported {
        /// The id of the peer.
        peer: NodeId,
        /// The address of its connection.
        address: SocketAddr,
    },
}

#[derive(Debug)]
pub(crate) struct Duplicates {
    keypair: Keypair,
    process: ProcessId,
    /// The TLS certificate of this process.
    certificate: CertificateDer<'static>,
    is_reported: AtomicBool,
    conflicts: broadcast::Sender<KeyConflict>,
    /// Refused connections of peers.
    refusals: AtomicU64,
}

impl Duplicates {
    pub(crate) fn new(keypair: Keypair, certificate: CertificateDer<'static>) -> Self {
        Self {
            keypair,
            process: RandomState::new().hash_one(()).to_be_bytes(),
            certificate,
            is_reported: AtomicBool::default(),
            conflicts: broadcast::Sender::new(MAX_CONFLICTS),
            refusals: AtomicU64::default(),
        }
    }

    /// Whether a new connection may be used beside the existing connections to its peer. Closes the
    /// connections of the process that loses.
    pub(crate) async fn admit(
        &self,
        new: &Connection,
        peer: NodeId,
        mut others: Vec<Connection>,
    ) -> bool {
        others.retain(|other| {
            other.close_reason().is_none() && certificates(other) != certificates(new)
        });
        // Without datagrams, a peer cannot be pinged.
        others.retain(|other| other.max_datagram_size().is_some());
        let address = canonical(new.remote_address());
        let has_same_socket = others
            .iter()
            .any(|other| canonical(other.remote_address()) == address);
        if has_same_socket || !any_answers(&others).await {
            others
                .iter()
                .for_each(|other| other.close(code::UNUSED, b""));
            return true;
        }
        let proof = request_proof(new, &others).await;
        new.close(code::DUPLICATE_KEY, &proof.unwrap_or_default());
        let refusals = self.refusals.fetch_add(1, Relaxed) + 1;
        if refusals.is_power_of_two() {
            tracing::warn!(%peer, %address, refusals, "a second process with the key of a connected peer was refused");
        }
        false
    }

    /// Reports a conflict if the peer has closed this connection for that reason.
    pub(crate) fn on_closed(&self, connection: &Connection, peer: NodeId) {
        let Some(ConnectionError::ApplicationClosed(close)) = connection.close_reason() else {
            return;
        };
        if close.error_code != code::DUPLICATE_KEY {
            return;
        }
        let is_proven = challenge(connection)
            .is_some_and(|challenge| self.is_of_other_process(&close.reason, &challenge));
        let conflict = if is_proven {
            KeyConflict::Proven
        } else {
            let address = canonical(connection.remote_address());
            KeyConflict::Reported { peer, address }
        };
        // The application need not subscribe.
        let _ = self.conflicts.send(conflict);
    }

    /// The proof that this process is running now.
    pub(crate) fn prove(&self, challenge: &[u8; 32]) -> Bytes {
        let signature = self.keypair.sign(&signed(&self.process, challenge));
        [&self.process[..], &signature].concat().into()
    }

    fn is_of_other_process(&self, proof: &[u8], challenge: &[u8; 32]) -> bool {
        let Some((process, signature)) = proof.split_first_chunk() else {
            return false;
        };
        let key = self.keypair.public();
        let is_signed = |signature| key.verifies(&signed(process, challenge), signature);
        *process != self.process && signature.try_into().is_ok_and(is_signed)
    }

    pub(crate) fn subscribe(&self) -> broadcast::Receiver<KeyConflict> {
        self.conflicts.subscribe()
    }

    /// Checks a handshake in which the peer has proven this node's key. Warns once if the peer is
    /// another process. That process had the key first if this node has dialled it.
    pub(crate) fn check(&self, connection: &Connection) {
        let is_other_process =
            certificates(connection).is_some_and(|chain| !chain.contains(&self.certificate));
        if !is_other_process {
            return;
        }
        let was_reported = self.is_reported.swap(true, Relaxed);
        if was_reported {
            return;
        }
        tracing::warn!(
            id = %self.keypair.node_id(),
            address = %connection.remote_address(),
            "another node is using this node's key; if its data directory is a copy, stop the copy, \
             delete the file 'key' there and start it again: it then gets an identity of its own"
        );
        if connection.side().is_client() {
            // The application need not subscribe.
            let _ = self.conflicts.send(KeyConflict::Proven);
        }
    }

    /// Whether another node with this node's key was detected.
    pub(crate) fn is_reported(&self) -> bool {
        self.is_reported.load(Relaxed)
    }
}

/// Whether the peer has closed a connection because another process has this node's key.
pub(crate) fn is_refusal(error: &ConnectionError) -> bool {
    matches!(error, ConnectionError::ApplicationClosed(close) if close.error_code == code::DUPLICATE_KEY)
}

fn certificates(connection: &Connection) -> Option<Vec<CertificateDer<'static>>> {
    Some(*connection.peer_identity()?.downcast().ok()?)
}

fn challenge(connection: &Connection) -> Option<[u8; 32]> {
    let mut challenge = [0; 32];
    let exported = connection.export_keying_material(&mut challenge, CHALLENGE_LABEL, b"");
    exported.ok().map(|()| challenge)
}

fn signed(process: &ProcessId, challenge: &[u8; 32]) -> [u8; 32] {
    hash(Domain::RunningProcess, &[process, challenge])
}

/// Asks the connected process for its proof, which the peer of the `new` connection verifies.
async fn request_proof(new: &Connection, connected: &[Connection]) -> Option<Vec<u8>> {
    let request = &[&[STREAM_PROOF][..], &challenge(new)?].concat();
    let ask = |connection: Connection| async move {
        let (mut send, mut recv) = connection.open_bi().await.ok()?;
        send.write_all(request).await.ok()?;
        send.finish().ok()?;
        recv.read_to_end(PROOF_BYTES).await.ok()
    };
    let requests: FuturesUnordered<_> = connected.iter().cloned().map(ask).collect();
    let mut proofs = requests.filter_map(std::future::ready);
    timeout(answer_timeout(connected), proofs.next())
        .await
        .ok()?
}

fn answer_timeout(connections: &[Connection]) -> Duration {
    let rtt = connections.iter().map(Connection::rtt).max();
    PING_TIMEOUT + 4 * rtt.unwrap_or_default().min(MAX_PING_RTT)
}

/// Pings over all connections, and returns whether an acknowledgement arrives in time.
async fn any_answers(connections: &[Connection]) -> bool {
    let acknowledgements = || -> u64 {
        connections
            .iter()
            .map(|each| each.stats().frame_rx.acks)
            .sum()
    };
    let before = acknowledgements();
    let deadline = Instant::now() + answer_timeout(connections);
    for connection in connections {
        // This fails for a connection that has just ended.
        let _ = connection.send_datagram(Bytes::new());
    }
    while connections.iter().any(|each| each.close_reason().is_none()) {
        if acknowledgements() > before {
            return true;
        }
        if Instant::now() >= deadline {
            break;
        }
        sleep(POLL_INTERVAL).await;
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process(key: u8) -> Duplicates {
        Duplicates::new(Keypair::from_secret(&[key; 32]), Vec::new().into())
    }

    #[test]
    fn only_a_fresh_signature_of_another_process_with_the_key_is_a_proof() {
        let own = process(1);
        let is_proof = |proof: &[u8]| own.is_of_other_process(proof, &[7; 32]);
        assert!(is_proof(&process(1).prove(&[7; 32])));
        assert!(!is_proof(&process(1).prove(&[8; 32])), "of an earlier run");
        assert!(!is_proof(&own.prove(&[7; 32])), "of this process");
        assert!(!is_proof(&process(2).prove(&[7; 32])), "of another key");
        assert!(!is_proof(b""));
    }
}
