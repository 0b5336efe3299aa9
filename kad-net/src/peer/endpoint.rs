//! The quinn configurations of paths and application connections.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::time::Duration;

use quinn::{
    ClientConfig, MtuDiscoveryConfig, NoneTokenStore, ServerConfig, TransportConfig, VarInt,
};

use super::congestion::PerPathFactory;
use super::session::windows::STREAM_WINDOW;
use super::sideband::inboxes::{RELAYED_ENDPOINT, SERVER_ENDPOINT};
use crate::quic::endpoint::{
    CONNECTION_WINDOW, CRYPTO_BUFFER, DATAGRAM_BUFFER, INITIAL_RTT, RandomIds, SEND_WINDOW, Setup,
};

/// Dials paths. Application connections replace its transport configuration.
pub(crate) fn path_client_config(setup: &Setup) -> ClientConfig {
    let mut config = ClientConfig::new(setup.application_tls.clone());
    config.transport_config(Arc::new(path_transport()));
    config.token_store(Arc::new(NoneTokenStore));
    config.initial_dst_cid_provider(Arc::new(|| RandomIds::new(Some(SERVER_ENDPOINT)).first()));
    config
}

/// Dials DHT connections through relays.
pub(crate) fn relayed_dht_config(setup: &Setup) -> ClientConfig {
    let mut config = setup.client.clone();
    config.initial_dst_cid_provider(Arc::new(|| RandomIds::new(Some(RELAYED_ENDPOINT)).first()));
    config
}

/// Accepts both paths and application connections.
pub(crate) fn server_config(setup: &Setup) -> ServerConfig {
    let mut config = setup.server.clone();
    config.transport_config(Arc::new(application_transport(Arc::default())));
    config
}

/// The QUIC configuration of paths at the dialling end.
fn path_transport() -> TransportConfig {
    let mut config = TransportConfig::default();
    config
        .max_concurrent_bidi_streams(PATH_STREAMS.into())
        .max_concurrent_uni_streams(0u32.into())
        .datagram_receive_buffer_size(Some(DATAGRAM_BUFFER))
        .datagram_send_buffer_size(DATAGRAM_BUFFER)
        .stream_receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .receive_window(VarInt::from_u32(CONNECTION_WINDOW))
        .send_window(SEND_WINDOW)
        .max_idle_timeout(Some(VarInt::from_u32(PATH_IDLE_TIMEOUT_MS).into()))
        .keep_alive_interval(Some(PATH_KEEP_ALIVE))
        .crypto_buffer_size(CRYPTO_BUFFER)
        .initial_rtt(INITIAL_RTT)
        .mtu_discovery_config(Some(MtuDiscoveryConfig::default()));
    config
}

/// The configuration of an application connection. `path_counter` counts its migrations.
pub(crate) fn application_transport(path_counter: Arc<AtomicU64>) -> TransportConfig {
    let mut config = path_transport();
    config
        .max_concurrent_bidi_streams(APPLICATION_STREAMS.into())
        .max_concurrent_uni_streams(APPLICATION_STREAMS.into())
        .stream_receive_window(VarInt::from_u32(STREAM_WINDOW))
        .receive_window(VarInt::from_u32(STREAM_WINDOW))
        .send_window(APPLICATION_SEND_WINDOW)
        .max_idle_timeout(Some(VarInt::from_u32(APPLICATION_IDLE_TIMEOUT_MS).into()))
        .keep_alive_interval(Some(APPLICATION_KEEP_ALIVE))
        .congestion_controller_factory(Arc::new(PerPathFactory(path_counter)));
    config
}

/// Streams that a peer may open on a dialled path.
const PATH_STREAMS: u32 = 64;

/// Idle timeout of a path in milliseconds: three keep-alives. The smaller value of both ends
/// applies, so that of the dialling end.
const PATH_IDLE_TIMEOUT_MS: u32 = 15_000;

/// Keep-alive interval of the dialling end. NATs keep a UDP mapping for at least 30 s.
const PATH_KEEP_ALIVE: Duration = Duration::from_secs(5);

/// Streams that a peer may open: a quarter more than it uses, as quinn grants new ones only in
/// steps of an eighth.
const APPLICATION_STREAMS: u32 = 80;

/// Unacknowledged bytes kept for one peer.
const APPLICATION_SEND_WINDOW: u64 = 4 * 1024 * 1024;

/// Idle timeout of application connections in milliseconds. The session ends them earlier if they
/// have no path.
const APPLICATION_IDLE_TIMEOUT_MS: u32 = 180_000;

/// Keep-alive interval of application connections. The path has keep-alives of its own.
const APPLICATION_KEEP_ALIVE: Duration = Duration::from_secs(30);
