//! The node key that belongs to the key of a swarm.
//!
//! An Ed25519 key is the node key, and the `PeerId` contains it. From any other key, a node key is derived,
//! and its owner begins each channel with a *binding*: the node key, and its signature of the `PeerId`.

use std::io;

use futures::{AsyncReadExt as _, AsyncWriteExt as _};
use kad_dht::{Keypair, NodeId, PublicKey};
use libp2p::{PeerId, Stream, identity};

const DERIVATION_CONTEXT: &[u8] = b"nautilus-kad 2027-01 node key";
const BINDING_CONTEXT: &[u8] = b"nautilus-kad 2027-01 libp2p peer";

/// The multihash code of a `PeerId` that contains its key.
const IDENTITY_HASH: u64 = 0;

/// The swarm has an RSA key, whose secret libp2p does not expose.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a node cannot use an RSA key; give the swarm an Ed25519, secp256k1 or ECDSA key")]
#[non_exhaustive]
pub struct UnsupportedKey;

/// The id of the node of a peer with an Ed25519 key. Other peers show their node id when they connect.
#[must_use]
pub fn node_id(peer: &PeerId) -> Option<NodeId> {
    let hash = peer.as_ref();
    if hash.code() != IDENTITY_HASH {
        return None;
    }
    let key = identity::PublicKey::try_decode_protobuf(hash.digest()).ok()?;
    let key = key.try_into_ed25519().ok()?.to_bytes();
    Some(NodeId::from_public_key(&PublicKey::from_bytes(key)))
}

pub(crate) fn node_keypair(key: &identity::Keypair) -> Result<Keypair, UnsupportedKey> {
    let secret = match key.clone().try_into_ed25519() {
        Ok(pair) => pair.to_bytes().first_chunk().copied(),
        Err(_) => key.derive_secret(DERIVATION_CONTEXT),
    };
    Ok(Keypair::from_secret(&secret.ok_or(UnsupportedKey)?))
}

/// The two names of this node, and the proof that they belong together.
#[derive(Debug)]
pub(crate) struct Identity {
    pub(crate) peer: PeerId,
    pub(crate) node: NodeId,
    /// Empty with an Ed25519 key.
    binding: Vec<u8>,
}

impl Identity {
    pub(crate) fn new(key: &identity::Keypair) -> Result<Self, UnsupportedKey> {
        let keypair = node_keypair(key)?;
        let peer = key.public().to_peer_id();
        let mut binding = Vec::new();
        if node_id(&peer).is_none() {
            binding.extend(keypair.public().as_bytes());
            binding.extend(keypair.sign(&signed_message(&peer)));
        }
        Ok(Self {
            peer,
            node: keypair.node_id(),
            binding,
        })
    }

    /// Exchanges the bindings at the start of a channel, and returns the node id of the peer.
    pub(crate) async fn exchange(&self, stream: &mut Stream, peer: &PeerId) -> io::Result<NodeId> {
        if !self.binding.is_empty() {
            stream.write_all(&self.binding).await?;
            stream.flush().await?;
        }
        if let Some(id) = node_id(peer) {
            return Ok(id);
        }

        let mut key = [0; 32];
        let mut signature = [0; 64];
        stream.read_exact(&mut key).await?;
        stream.read_exact(&mut signature).await?;
        let key = PublicKey::from_bytes(key);
        if !key.verifies(&signed_message(peer), &signature) {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                "the peer has not proven its node key",
            ));
        }
        Ok(NodeId::from_public_key(&key))
    }
}

fn signed_message(peer: &PeerId) -> Vec<u8> {
    [BINDING_CONTEXT, &peer.to_bytes()].concat()
}
