//! The UDP port of the transport as a socket for BitTorrent's Mainline DHT.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use tokio::sync::mpsc;

use super::sideband::Sideband;

/// Sends and receives KRPC datagrams (BEP 5) on the UDP port of a
/// [`QuicTransport`](crate::quic::QuicTransport).
///
/// Mainline nodes thus see the port that a NAT maps for QUIC, and their traffic keeps that mapping
/// open.
pub struct KrpcSocket {
    sideband: Arc<Sideband>,
    received: mpsc::Receiver<(SocketAddr, Vec<u8>)>,
}

impl KrpcSocket {
    /// `None` if the port has been shared before.
    pub(crate) fn open(sideband: &Arc<Sideband>) -> Option<Self> {
        Some(Self {
            received: sideband.receive_krpc()?,
            sideband: sideband.clone(),
        })
    }

    /// Sends a datagram, or drops it if that is not possible now.
    pub fn send(&self, to: SocketAddr, datagram: &[u8]) {
        self.sideband.transmit(to, datagram);
    }

    /// The next datagram and its source. 256 are queued at most; further ones are dropped.
    ///
    /// # Cancel safety
    /// Dropping the future loses no datagram.
    pub async fn receive(&mut self) -> (SocketAddr, Vec<u8>) {
        let received = self.received.recv().await;
        received.expect("the sideband has the sender, and this socket keeps it alive")
    }
}

impl fmt::Debug for KrpcSocket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("KrpcSocket").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use kad_core::{Keypair, NetworkId, Parameters};

    use crate::quic::{QuicConfig, QuicTransport};
    use crate::{Transport as _, WireAddress as _};

    #[tokio::test]
    async fn datagrams_of_the_mainline_dht_share_the_port_with_quic() {
        let [one, other] = [1, 2].map(|secret| {
            let network = NetworkId::new("test", &Parameters::default());
            let listen = vec!["127.0.0.1:0".parse().unwrap()];
            QuicTransport::bind(QuicConfig::new(
                Keypair::from_secret(&[secret; 32]),
                network,
                listen,
            ))
            .unwrap()
        });
        let sender = one.krpc_socket().unwrap();
        let mut receiver = other.krpc_socket().unwrap();
        assert!(one.krpc_socket().is_none());
        let from = one.local().address.sockets()[0];
        let to = other.local().address;
        for datagram in [&b"d1:y1:re"[..], b"d2:ip0:e"] {
            sender.send(to.sockets()[0], b"d is also the first byte of QUIC packets");
            sender.send(to.sockets()[0], datagram);
            assert_eq!(receiver.receive().await, (from, datagram.to_vec()));
        }
        assert_eq!(one.identify(&to).await.unwrap().id, other.local().id);
    }
}
