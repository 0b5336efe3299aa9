//! Routes through relays. quinn sees the other end as an ordinary peer with a virtual address.
//!
//! ```text
//!   quinn ─ to a virtual address ─► VirtualSocket ─► Sideband ─ RELAY ─► the relay ─ RELAY ─► the peer
//! ```
//!
//! Packets to a virtual address leave in RELAY packets, and those of the other end arrive from that
//! address. So QUIC runs end to end, and the relay cannot read it.
//!
//! Virtual addresses share one unique local prefix and have a random host part, so that peers
//! cannot guess them. The UDP sockets neither accept packets from them nor send any there.

use std::collections::HashMap;

use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::nat::relay::CircuitId;
use crate::quic::address::{VIRTUAL_PREFIX, canonical};

/// Concurrent routes: two relays for each of about thirty peers. Full: no further relayed
/// connection is possible.
pub(crate) const MAX_ROUTES: usize = 64;

/// The host part of the address of every endpoint.
const OWN_HOST: u128 = 1;

/// The port of all virtual addresses.
const VIRTUAL_PORT: u16 = 1;

/// The constant address at which a dialled application connection sees its peer, on every path.
pub(crate) const PEER_ADDRESS: SocketAddr = SocketAddr::new(
    IpAddr::V6(Ipv6Addr::from_bits(VIRTUAL_PREFIX | OWN_HOST)),
    VIRTUAL_PORT,
);

#[derive(Default)]
pub(crate) struct RouteTable {
    random: RandomState,
    inner: Mutex<Inner>,
}

#[derive(Default)]
struct Inner {
    counter: u64,
    /// Virtual addresses by relay and circuit, for received packets.
    virtual_addresses: HashMap<(SocketAddr, CircuitId), SocketAddr>,
    /// Relays and circuits by virtual address, for sent packets.
    circuits: HashMap<SocketAddr, (SocketAddr, CircuitId)>,
}

/// A route to one peer through a relay, until it is dropped.
pub(crate) struct Route {
    virtual_address: SocketAddr,
    relay_address: SocketAddr,
    routes: Arc<RouteTable>,
}

impl Route {
    /// The virtual address of the peer.
    pub(crate) const fn virtual_address(&self) -> SocketAddr {
        self.virtual_address
    }

    pub(crate) const fn relay_address(&self) -> SocketAddr {
        self.relay_address
    }
}

impl Drop for Route {
    fn drop(&mut self) {
        let mut inner = self.routes.inner.lock();
        if let Some(key) = inner.circuits.remove(&self.virtual_address) {
            inner.virtual_addresses.remove(&key);
        }
    }
}

impl RouteTable {
    /// Adds the route through a circuit at a relay. `None` if there are too many, or one for this
    /// circuit exists.
    pub(crate) fn add(self: &Arc<Self>, relay: SocketAddr, circuit: CircuitId) -> Option<Route> {
        let key = (canonical(relay), circuit);
        let mut inner = self.inner.lock();
        if inner.circuits.len() >= MAX_ROUTES || inner.virtual_addresses.contains_key(&key) {
            return None;
        }
        let virtual_address = loop {
            // A keyed hash of a counter, which cannot be predicted without the key.
            inner.counter += 1;
            let host = u128::from(self.random.hash_one(inner.counter));
            let virtual_address =
                SocketAddr::from((Ipv6Addr::from_bits(VIRTUAL_PREFIX | host), VIRTUAL_PORT));
            if host > OWN_HOST && !inner.circuits.contains_key(&virtual_address) {
                break virtual_address;
            }
        };
        inner.virtual_addresses.insert(key, virtual_address);
        inner.circuits.insert(virtual_address, key);
        drop(inner);
        Some(Route {
            virtual_address,
            relay_address: key.0,
            routes: self.clone(),
        })
    }

    /// The relay and the circuit of a virtual address.
    pub(crate) fn resolve(&self, virtual_address: SocketAddr) -> Option<(SocketAddr, CircuitId)> {
        self.inner.lock().circuits.get(&virtual_address).copied()
    }

    /// The virtual address of the other end, if a RELAY packet belongs to a route of this node.
    pub(crate) fn source(&self, relay: SocketAddr, circuit: CircuitId) -> Option<SocketAddr> {
        self.inner
            .lock()
            .virtual_addresses
            .get(&(relay, circuit))
            .copied()
    }
}
