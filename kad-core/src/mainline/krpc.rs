//! KRPC (BEP 5): the queries that a client sends and the responses that it reads, each one bencoded
//! dictionary.

use alloc::format;
use alloc::vec::Vec;
use core::net::{IpAddr, SocketAddr};

use bendy::decoding::{Decoder, DictDecoder, Object};

use super::id::Id;
use super::item::{Item, Signed, string};
use crate::PublicKey;
use crate::crypto::SIGNATURE_BYTES;

/// The size limit of a response; larger datagrams are ignored. BEP 32 asks for 1,024 bytes at most,
/// but a signed item with nodes has some 1,500.
const MAX_RESPONSE_BYTES: usize = 2048;

/// Nesting of lists and dictionaries, of which a response needs three levels, and its item the
/// rest.
const MAX_DEPTH: usize = 32;

/// Nodes read of a response: twice the 8 of BEP 5.
const MAX_NODES: usize = 16;

/// Peers read of a response; libtorrent sends up to 100.
const MAX_PEERS: usize = 128;

/// The length limit of a token; longer tokens are ignored. Known clients use 4 to 20 bytes.
const MAX_TOKEN: usize = 64;

/// Matches a response to its query.
pub(super) type TransactionId = [u8; 4];

/// A query without the id of its sender.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Query {
    Ping,
    FindNode(Id),
    GetPeers(Id),
    /// Without a port, the node takes the source port of the datagram (`implied_port`).
    Announce {
        info_hash: Id,
        port: Option<u16>,
        token: Vec<u8>,
    },
    /// The salt is not sent. It is needed to verify the item in the response.
    Get {
        target: Id,
        salt: Vec<u8>,
    },
    Put {
        item: Item,
        token: Vec<u8>,
    },
}

impl Query {
    /// The id that the query is about.
    pub(super) fn target(&self) -> Option<Id> {
        match self {
            Self::Ping => None,
            Self::FindNode(target) | Self::GetPeers(target) | Self::Get { target, .. } => {
                Some(*target)
            }
            Self::Announce { info_hash, .. } => Some(*info_hash),
            Self::Put { item, .. } => Some(item.target()),
        }
    }

    /// Encodes the query as a datagram, with the sender marked as read-only (BEP 43).
    pub(super) fn encode(&self, transaction: TransactionId, sender: Id) -> Vec<u8> {
        let mut arguments = alloc::vec![("id", string(&sender.0))];
        let method = match self {
            Self::Ping => "ping",
            Self::FindNode(target) => {
                arguments.push(("target", string(&target.0)));
                "find_node"
            }
            Self::GetPeers(info_hash) => {
                arguments.push(("info_hash", string(&info_hash.0)));
                "get_peers"
            }
            Self::Announce {
                info_hash,
                port,
                token,
            } => {
                arguments.extend([
                    ("implied_port", integer(port.is_none().into())),
                    ("info_hash", string(&info_hash.0)),
                    // Some nodes refuse port 0 even if they do not use it.
                    ("port", integer(port.unwrap_or(1).into())),
                    ("token", string(token)),
                ]);
                "announce_peer"
            }
            Self::Get { target, .. } => {
                arguments.push(("target", string(&target.0)));
                "get"
            }
            Self::Put { item, token } => {
                // BEP 44 has no target here, but the crate `mainline` requires it.
                arguments.extend([
                    ("target", string(&item.target().0)),
                    ("token", string(token)),
                    ("v", item.encoded.clone()),
                ]);
                if let Some(signed) = &item.signed {
                    arguments.extend([
                        ("k", string(signed.key.as_bytes())),
                        ("seq", integer(signed.seq)),
                        ("sig", string(&signed.signature)),
                    ]);
                    arguments
                        .extend((!signed.salt.is_empty()).then(|| ("salt", string(&signed.salt))));
                }
                "put"
            }
        };

        dictionary(alloc::vec![
            ("a", dictionary(arguments)),
            ("q", string(method.as_bytes())),
            ("ro", integer(1)),
            ("t", string(&transaction)),
            ("y", string(b"q")),
        ])
    }
}

pub(super) fn integer(number: i64) -> Vec<u8> {
    format!("i{number}e").into_bytes()
}

/// A dictionary of bencoded values. The encoder of `bendy` cannot take those, and an item must keep
/// its bytes.
pub(super) fn dictionary(mut pairs: Vec<(&str, Vec<u8>)>) -> Vec<u8> {
    pairs.sort_unstable();
    let pairs = pairs
        .into_iter()
        .flat_map(|(key, value)| [string(key.as_bytes()), value]);
    [&b"d"[..], &pairs.collect::<Vec<_>>().concat(), b"e"].concat()
}

/// A response or an error.
#[derive(Debug, Default)]
pub(super) struct Response {
    pub(super) transaction: TransactionId,
    /// The responder; `None` for an error.
    pub(super) id: Option<Id>,
    /// The address at which the responder sees this node (BEP 42).
    pub(super) observed: Option<SocketAddr>,
    /// Nodes of the address family of the responder.
    pub(super) nodes: Vec<(Id, SocketAddr)>,
    pub(super) token: Option<Vec<u8>>,
    pub(super) peers: Vec<SocketAddr>,
    value: Option<Vec<u8>>,
    key: Option<PublicKey>,
    seq: Option<i64>,
    signature: Option<[u8; SIGNATURE_BYTES]>,
}

impl Response {
    /// Reads a datagram; `None` if it is a query or malformed. Unknown keys and invalid optional
    /// values are ignored.
    pub(super) fn decode(datagram: &[u8], from: SocketAddr) -> Option<Self> {
        if datagram.len() > MAX_RESPONSE_BYTES {
            return None;
        }
        let mut decoder = Decoder::new(datagram).with_max_depth(MAX_DEPTH);
        let mut message = decoder.next_object().ok()??.try_into_dictionary().ok()?;
        let mut response = Self::default();
        let mut transaction = None;
        let mut kind = None;
        while let Some((key, value)) = message.next_pair().ok()? {
            match (key, value) {
                (b"ip", Object::Bytes(bytes)) => response.observed = socket(bytes),
                (b"r", Object::Dict(results)) => response.read_results(results, from)?,
                (b"t", Object::Bytes(bytes)) => transaction = bytes.try_into().ok(),
                (b"y", Object::Bytes(bytes)) => kind = Some(bytes),
                _ => {}
            }
        }
        response.transaction = transaction?;
        matches!((kind?, response.id), (b"r", Some(_)) | (b"e", None)).then_some(response)
    }

    fn read_results(&mut self, mut results: DictDecoder<'_, '_>, from: SocketAddr) -> Option<()> {
        let (nodes_key, node_bytes) = match from {
            SocketAddr::V4(_) => (&b"nodes"[..], 20 + 6),
            SocketAddr::V6(_) => (&b"nodes6"[..], 20 + 18),
        };
        while let Some((key, value)) = results.next_pair().ok()? {
            match (key, value) {
                (b"id", Object::Bytes(bytes)) => self.id = bytes.try_into().ok().map(Id),
                (b"k", Object::Bytes(bytes)) => {
                    self.key = bytes.try_into().ok().map(PublicKey::from_bytes);
                }
                (key, Object::Bytes(bytes)) if key == nodes_key => {
                    let nodes = bytes.chunks_exact(node_bytes).take(MAX_NODES);
                    self.nodes = nodes.filter_map(node).collect();
                }
                (b"seq", Object::Integer(digits)) => self.seq = digits.parse().ok(),
                (b"sig", Object::Bytes(bytes)) => self.signature = bytes.try_into().ok(),
                (b"token", Object::Bytes(bytes)) if bytes.len() <= MAX_TOKEN => {
                    self.token = Some(bytes.to_vec());
                }
                (b"v", value) => self.value = Some(encoded(value)?),
                (b"values", Object::List(mut values)) => {
                    while let Some(value) = values.next_object().ok()? {
                        self.peers
                            .extend(value.try_into_bytes().ok().and_then(socket));
                    }
                    self.peers.truncate(MAX_PEERS);
                }
                _ => {}
            }
        }
        Some(())
    }

    /// The item in the response to a query, if it is the one that was asked for.
    pub(super) fn item(&self, query: &Query) -> Option<Item> {
        let Query::Get { target, salt } = query else {
            return None;
        };
        let signed = match self.key {
            Some(key) => Some(Signed {
                key,
                salt: salt.clone(),
                seq: self.seq?,
                signature: self.signature?,
            }),
            None => None,
        };
        Item::verify(*target, self.value.clone()?, signed)
    }
}

/// The bytes of a value. The decoder accepts only one encoding of each string and number.
fn encoded(value: Object<'_, '_>) -> Option<Vec<u8>> {
    Some(match value {
        Object::Bytes(bytes) => string(bytes),
        Object::Integer(digits) => format!("i{digits}e").into_bytes(),
        Object::List(list) => list.into_raw().ok()?.to_vec(),
        Object::Dict(dictionary) => dictionary.into_raw().ok()?.to_vec(),
    })
}

/// Compact node info: an id and an address.
fn node(bytes: &[u8]) -> Option<(Id, SocketAddr)> {
    let (id, address) = bytes.split_first_chunk()?;
    Some((Id(*id), socket(address)?))
}

/// Compact peer info: 4 or 16 bytes of an IP address, and a port.
fn socket(bytes: &[u8]) -> Option<SocketAddr> {
    let (ip, port) = bytes.split_last_chunk()?;
    let v4 = <[u8; 4]>::try_from(ip).map(IpAddr::from);
    let ip = v4
        .or_else(|_| <[u8; 16]>::try_from(ip).map(IpAddr::from))
        .ok()?;
    Some(SocketAddr::new(
        ip.to_canonical(),
        u16::from_be_bytes(*port),
    ))
}
