//! The parts of a node that exist only with the QUIC transport.

use std::sync::Arc;

use kad_net::quic::QuicTransport;

use super::local_network::{LocalEvent, Setting};

/// Makes a transport drop all packets.
pub(super) type Silence = Box<dyn Fn() + Send + Sync>;

/// The parts of a node that exist only with the QUIC transport.
pub(crate) struct Sockets {
    pub(super) transport: Arc<QuicTransport>,
    pub(super) silence: Silence,
    pub(super) setting: Setting,
}

/// Passes changes of the local network to the transport.
pub(super) fn notifier(transport: Arc<QuicTransport>) -> Box<dyn Fn(LocalEvent) + Send + Sync> {
    Box::new(move |news| match news {
        LocalEvent::NetworkChanged(addresses) => {
            transport.network_changed();
            transport.reach().network_changed(addresses);
        }
        LocalEvent::Mapped(address) => transport.reach().set_mapped(address.into_iter().collect()),
    })
}
