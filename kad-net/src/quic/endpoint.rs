//! The configuration of quinn: small windows, no unidirectional streams, and stateless reset tokens
//! that survive a restart.

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use kad_core::crypto::{Domain, hash};
use kad_core::{Keypair, NetworkId};
use quinn::crypto::rustls::QuicClientConfig;
use quinn::crypto::{CryptoError, HmacKey};
use quinn::{
    AsyncUdpSocket, ClientConfig, ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig,
    IdleTimeout, MtuDiscoveryConfig, NoneTokenStore, ServerConfig, TokioRuntime, TransportConfig,
    VarInt,
};
use rustls::pki_types::CertificateDer;

use super::config::QuicLimits;
use super::error::BindError;
use super::rate_limit::RateLimit;
use super::tls::Tls;
use super::uplink::Uplink;
use crate::transport::MAX_FRAME;

/// What the endpoints of one transport share.
pub(crate) struct Setup {
    pub(crate) client: ClientConfig,
    pub(crate) server: ServerConfig,
    /// The configurations of connections that probe for a larger MTU.
    pub(super) probing_client: ClientConfig,
    pub(super) probing_server: Arc<ServerConfig>,
    /// TLS client configuration of application connections.
    pub(crate) application_tls: Arc<QuicClientConfig>,
    /// The TLS certificate of this process.
    pub(super) certificate: CertificateDer<'static>,
    pub(crate) reset: ResetKey,
    /// Paces large requests of all DHT connections.
    pub(crate) uplink: Arc<Uplink>,
    pub(crate) max_upload: Option<Arc<RateLimit>>,
    pub(super) max_download: Option<Arc<RateLimit>>,
}

impl Setup {
    pub(crate) fn new(
        keypair: &Keypair,
        network: NetworkId,
        limits: &QuicLimits,
    ) -> Result<Self, BindError> {
        let tls = Tls::new(keypair, network).map_err(|e| BindError::Certificate {
            reason: e.to_string(),
        })?;
        let uplink = Uplink::new(limits.limit_loopback);
        let transport = |mtu_discovery| {
            let mut transport = transport(limits);
            transport.congestion_controller_factory(uplink.clone());
            transport.mtu_discovery_config(mtu_discovery);
            Arc::new(transport)
        };
        let mut one_probe = MtuDiscoveryConfig::default();
        one_probe.minimum_change(MTU_STEP);
        let probing = transport(Some(one_probe));
        let transport = transport(None);

        let mut client = ClientConfig::new(tls.client);
        client.transport_config(transport.clone());
        client.token_store(Arc::new(NoneTokenStore));
        client.initial_dst_cid_provider(Arc::new(|| RandomIds::new(None).first()));

        let mut server = ServerConfig::with_crypto(tls.server);
        server.transport_config(transport);
        // Address validation tokens would save a rare Retry, but cost a frame on each connection.
        server.validation_token.sent(0);
        server.max_incoming(limits.pending_handshakes);
        server.incoming_buffer_size(INCOMING_BUFFER);
        server.incoming_buffer_size_total(INCOMING_BUFFER * limits.pending_handshakes as u64);

        let mut probing_client = client.clone();
        let mut probing_server = server.clone();
        probing_client.transport_config(probing.clone());
        probing_server.transport_config(probing);

        Ok(Self {
            client,
            server,
            probing_client,
            probing_server: Arc::new(probing_server),
            application_tls: tls.application,
            certificate: tls.certificate,
            reset: ResetKey(hash(Domain::ConnectionReset, &[keypair.secret()])),
            uplink,
            max_upload: limits.max_upload.map(RateLimit::new).map(Arc::new),
            max_download: limits.max_download.map(RateLimit::new).map(Arc::new),
        })
    }

    /// Creates an endpoint over a UDP socket.
    pub(crate) fn endpoint(&self, socket: Arc<dyn AsyncUdpSocket>) -> std::io::Result<Endpoint> {
        self.reset
            .endpoint_over(socket, Some(self.server.clone()), None)
    }
}

fn transport(limits: &QuicLimits) -> TransportConfig {
    let mut config = TransportConfig::default();
    // A timeout beyond the range of QUIC is as good as none.
    let idle = IdleTimeout::try_from(limits.idle_timeout).unwrap_or_else(|_| VarInt::MAX.into());
    config
        .max_concurrent_bidi_streams(limits.streams_per_connection.into())
        .max_concurrent_uni_streams(0u32.into())
        // The server announces datagram support before it knows the protocol, and only application
        // connections use datagrams.
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER))
        .datagram_send_buffer_size(DATAGRAM_BUFFER)
        .stream_receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .send_window(SEND_WINDOW)
        // A part of a frame is of no use, so frames are sent one after another.
        .send_fairness(false)
        .max_idle_timeout(Some(idle))
        .keep_alive_interval(limits.keep_alive)
        .crypto_buffer_size(CRYPTO_BUFFER)
        .initial_rtt(INITIAL_RTT);
    config
}

/// A keyed hash for stateless reset tokens. The key depends only on the node's secret, so it
/// survives a restart.
#[derive(Clone)]
pub(crate) struct ResetKey([u8; 32]);

impl ResetKey {
    /// Creates an endpoint. `number` is the prefix of connection ids at endpoints whose connections
    /// change their path.
    pub(crate) fn endpoint_over(
        &self,
        socket: Arc<dyn AsyncUdpSocket>,
        server: Option<ServerConfig>,
        number: Option<u16>,
    ) -> std::io::Result<Endpoint> {
        let mut config = EndpointConfig::new(Arc::new(self.clone()));
        // The fixed bit distinguishes QUIC from other packets on the port.
        config.grease_quic_bit(false);
        config.cid_generator(move || Box::new(RandomIds::new(number)));
        Endpoint::new_with_abstract_socket(config, server, socket, Arc::new(TokioRuntime))
    }

    fn mac(&self, data: &[u8]) -> [u8; 32] {
        hash(Domain::ConnectionReset, &[&self.0, data])
    }
}

impl HmacKey for ResetKey {
    fn sign(&self, data: &[u8], signature_out: &mut [u8]) {
        let mac = self.mac(data);
        let length = signature_out.len().min(mac.len());
        signature_out[..length].copy_from_slice(&mac[..length]);
    }

    fn signature_len(&self) -> usize {
        32
    }

    fn verify(&self, data: &[u8], signature: &[u8]) -> Result<(), CryptoError> {
        // Compares only tokens of this node that arrived over an authenticated connection.
        if self.mac(data) != signature {
            return Err(CryptoError);
        }
        Ok(())
    }
}

/// Random connection ids. quinn's own generator drops packets with connection ids of an earlier
/// run, so peers of a restarted node would get no stateless reset. quinn sends at most 50 resets
/// per second, each smaller than its cause.
pub(crate) struct RandomIds {
    random: RandomState,
    count: u64,
    /// The first two bytes at endpoints whose connections change their path; otherwise the first
    /// bit is clear.
    number: Option<u16>,
}

impl RandomIds {
    pub(crate) fn new(number: Option<u16>) -> Self {
        Self {
            random: RandomState::new(),
            count: 0,
            number,
        }
    }

    fn next_id(&mut self) -> [u8; 8] {
        // A keyed hash of a counter, so that observers cannot link connection ids.
        self.count += 1;
        let mut id = self.random.hash_one(self.count).to_be_bytes();
        match self.number {
            Some(number) => id[..2].copy_from_slice(&number.to_be_bytes()),
            // After the first byte of a packet, `1:` or `2:` could be taken for a datagram of the
            // Mainline DHT.
            None if id[1] == b':' => return self.next_id(),
            None => id[0] &= 0x7f,
        }
        id
    }

    /// The destination connection id of a client's first packet.
    pub(crate) fn first(mut self) -> ConnectionId {
        ConnectionId::new(&[self.next_id(), self.next_id()].concat())
    }
}

impl ConnectionIdGenerator for RandomIds {
    fn generate_cid(&mut self) -> ConnectionId {
        ConnectionId::new(&self.next_id())
    }

    fn cid_len(&self) -> usize {
        size_of::<u64>()
    }

    fn cid_lifetime(&self) -> Option<Duration> {
        None
    }
}

/// Bytes that a peer may send before they are read, at first: the largest frame, and small ones
/// beside it. A hundred connections with incomplete requests take 32 MiB. Transfers enlarge it
/// (`window_growth.rs`).
pub(crate) const CONNECTION_WINDOW: u32 = MAX_FRAME as u32 + 48 * 1024;

/// Unacknowledged bytes kept for one peer at first.
pub(crate) const SEND_WINDOW: u64 = 2 * CONNECTION_WINDOW as u64;

/// The smallest step of MTU discovery: more than half of the range from 1200 to 1452 bytes, so that
/// quinn probes only its upper end.
const MTU_STEP: u16 = 200;

/// Queued datagram bytes in each direction: about 40 of the largest. Full: the oldest is dropped.
pub(crate) const DATAGRAM_BUFFER: usize = 64 * 1024;

/// Bytes of handshake messages received out of order; a certificate has 300.
pub(crate) const CRYPTO_BUFFER: usize = 8 * 1024;

/// Bytes kept of a handshake that waits to be accepted; a first flight is one packet.
const INCOMING_BUFFER: u64 = 8 * 1024;

/// Initial round-trip estimate. A lost first packet costs 300 ms, and a second with quinn's default
/// of 333 ms.
pub(crate) const INITIAL_RTT: Duration = Duration::from_millis(100);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reset_tokens_survive_a_restart_and_differ_between_nodes() {
        let token = |secret| {
            let key = ResetKey(hash(Domain::ConnectionReset, &[&[secret; 32]]));
            let mut token = [0; 32];
            key.sign(b"connection id", &mut token);
            assert!(key.verify(b"connection id", &token).is_ok());
            assert!(key.verify(b"another id", &token).is_err());
            token
        };
        assert_eq!(token(1), token(1));
        assert_ne!(token(1), token(2));
    }

    #[test]
    fn connection_ids_do_not_repeat() {
        for number in [None, Some(1 << 15)] {
            let mut ids = RandomIds::new(number);
            let all: Vec<_> = (0..100).map(|_| ids.generate_cid()).collect();
            assert!(all.iter().enumerate().all(|(i, id)| !all[..i].contains(id)));
            assert!(all.iter().all(|id| (id[0] & 0x80 != 0) == number.is_some()));
        }
    }

    #[test]
    fn no_connection_id_starts_like_a_bencoded_key() {
        let mut ids = RandomIds::new(None);
        assert!((0..10_000).all(|_| ids.generate_cid()[1] != b':'));
    }
}
