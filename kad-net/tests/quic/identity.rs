//! Tests that nothing is exchanged unless the peer is authenticated.

use std::net::SocketAddr;
use std::sync::Arc;

use kad_core::protocol::Failure;
use kad_core::{Contact, NetworkId, Parameters};
use kad_net::quic::{BindError, KeyConflict, QuicError, QuicTransport};
use kad_net::{Reply, Transport, TransportError, WireAddress};
use kad_test_support::quic::*;
use kad_test_support::{soon, wait_until};
use rustls::sign::SingleCertAndKey;
use tokio::net::UdpSocket;

#[tokio::test]
async fn both_sides_learn_the_id_of_the_other() {
    let a = node(1);
    let b = node(2);
    let asking = {
        let a = a.clone();
        let to = b.local();
        tokio::spawn(async move { ask(&a, &to, b"who are you").await })
    };
    let inbound = soon(b.accept()).await.unwrap();
    assert_eq!(inbound.from, a.local());
    assert_eq!(inbound.frame, "who are you");
    inbound.reply.send("b".into()).await;
    let answer = asking.await.unwrap().unwrap();
    assert_eq!(answer.frame, "b");
    assert!(!answer.reused);
    assert_eq!(
        soon(a.identify(&b.local().address)).await.unwrap(),
        b.local()
    );
}

#[tokio::test]
async fn no_request_is_sent_to_a_node_with_an_unexpected_id() {
    let a = node(1);
    let b = echo(2);
    let to = Contact::new(key(3).node_id(), b.local().address);
    let error = ask(&a, &to, b"x").await.unwrap_err();
    let found = key(2).node_id();
    assert_eq!(
        error,
        QuicError::WrongIdentity {
            expected: to.id,
            found
        }
    );
    assert_eq!(error.failure(), Failure::WrongIdentity);
    assert_eq!(a.stats().wrong_identity, 1);
    assert_eq!(b.stats().bytes_received, 0);
}

#[tokio::test]
async fn a_node_of_another_network_is_refused_with_that_reason() {
    let a = node(1);
    let other = NetworkId::new("other", &Parameters::default());
    let mut foreign = config(2);
    foreign.network = other;
    let b = bind(foreign);
    let error = ask(&a, &b.local(), b"x").await.unwrap_err();
    assert_eq!(error, QuicError::OtherNetwork);
    assert_eq!(error.failure(), Failure::WrongIdentity);
    assert_eq!(
        soon(a.identify(&b.local().address)).await,
        Err(QuicError::OtherNetwork)
    );
    wait_until("both handshakes are counted", || b.stats().refused == 2).await;
    assert_eq!(b.stats().accepted, 0);
}

#[tokio::test]
async fn a_client_without_a_certificate_is_refused() {
    let a = node(1);
    let plain = Plain::new(None, &format!("nkad/18/{}", network()));
    // In TLS 1.3 the client is done first, and is refused a moment later.
    if let Ok(connection) = plain.try_connect(&a).await {
        let reason = soon(connection.closed()).await;
        assert!(
            matches!(reason, quinn::ConnectionError::ConnectionClosed(_)),
            "{reason}"
        );
    }
    wait_until("it is counted", || a.stats().refused == 1).await;
    assert_eq!((a.stats().accepted, a.stats().connections), (0, 0));
}

#[tokio::test]
async fn a_client_with_the_certificate_of_another_key_is_refused() {
    let a = node(1);
    let alpn = format!("nkad/18/{}", network());
    for (signer, accepted) in [(3, 0), (2, 1)] {
        let mut plain = Plain::new(None, &alpn);
        let credentials = credentials(&key(2), &key(signer));
        plain
            .0
            .set_default_client_config(client_with(Some(credentials), &alpn));
        let _connection = plain.try_connect(&a).await;
        let counted = || (a.stats().refused, a.stats().accepted) == (1, accepted);
        wait_until("only the owner of the key is accepted", counted).await;
    }
}

/// A QUIC server with the certificate of node 2, which signs with the key of node `signer`.
pub(super) fn plain_server(signer: u8) -> quinn::Endpoint {
    server_with(credentials(&key(2), &key(signer)))
}

/// A QUIC server with any credentials.
pub(super) fn server_with(credentials: Arc<SingleCertAndKey>) -> quinn::Endpoint {
    server_of_release(credentials, "nkad/18")
}

fn server_of_release(credentials: Arc<SingleCertAndKey>, protocol: &str) -> quinn::Endpoint {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let mut tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(credentials);
    tls.alpn_protocols = vec![format!("{protocol}/{}", network()).into_bytes()];
    let tls = quinn::crypto::rustls::QuicServerConfig::try_from(tls).unwrap();
    let config = quinn::ServerConfig::with_crypto(Arc::new(tls));

    quinn::Endpoint::server(config, SocketAddr::from(([127, 0, 0, 1], 0))).unwrap()
}

#[tokio::test]
async fn a_server_with_the_certificate_of_another_key_is_refused() {
    for (signer, is_accepted) in [(3, false), (2, true)] {
        let server = plain_server(signer);
        let a = node(1);
        let address = server.local_addr().unwrap().into();
        let accept = async { server.accept().await.unwrap().await };
        let (found, _connection) = soon(async { tokio::join!(a.identify(&address), accept) }).await;
        let expected = is_accepted.then(|| key(2).node_id());
        assert_eq!(
            found.as_ref().ok().map(|found| found.id),
            expected,
            "{found:?}"
        );
    }
}

#[tokio::test]
async fn another_protocol_is_refused() {
    let a = node(1);
    let error = Plain::new(Some(&key(2)), "h3")
        .try_connect(&a)
        .await
        .unwrap_err();
    assert!(
        matches!(error, quinn::ConnectionError::ConnectionClosed(_)),
        "{error}"
    );
    wait_until("it is counted", || a.stats().refused == 1).await;
}

#[tokio::test]
async fn dialling_the_own_address_fails_as_a_self_dial() {
    let a = node(1);
    assert_eq!(
        ask(&a, &a.local(), b"x").await.unwrap_err(),
        QuicError::SelfDial
    );
    assert_eq!(
        soon(a.identify(&a.local().address)).await,
        Err(QuicError::SelfDial)
    );
    wait_until("the connection is gone", || a.stats().connections == 0).await;
}

#[tokio::test]
async fn a_real_second_process_is_a_key_conflict_and_a_reflected_handshake_is_not() {
    let a = node(1);
    let mut conflicts = a.key_conflicts();
    let own = a.local().address.sockets()[0];
    let outer = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let inner = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let reflector = outer.local_addr().unwrap().into();
    let forward = async |from: &UdpSocket, to: &UdpSocket| {
        let mut buffer = vec![0; 65_536];
        while let Ok(size) = from.recv(&mut buffer).await {
            to.send_to(&buffer[..size], own).await.unwrap();
        }
    };
    tokio::select! {
        found = soon(a.identify(&reflector)) => assert_eq!(found, Err(QuicError::SelfDial)),
        () = forward(&outer, &inner) => unreachable!(),
        () = forward(&inner, &outer) => unreachable!(),
    }
    assert!(conflicts.try_recv().is_err());
    assert!(!a.stats().has_duplicate_key);

    let copy = node(1);
    soon(a.identify(&copy.local().address)).await.unwrap_err();
    assert_eq!(soon(conflicts.recv()).await, Ok(KeyConflict::Proven));
}

#[tokio::test]
async fn ipv6_and_ipv4_nodes_connect_over_their_common_family() {
    let v6 = SocketAddr::from(([0, 0, 0, 0, 0, 0, 0, 1], 0));
    let both = bind(config(1).with_listen(vec![config(1).listen[0], v6]));
    let only6 = bind(config(2).with_listen(vec![v6]));
    let only4 = node(3);
    for node in [&both, &only6, &only4] {
        serve_echo(node);
    }
    assert_eq!(both.local().address.sockets().len(), 2);
    for (from, to) in [
        (&only4, &both),
        (&only6, &both),
        (&both, &only6),
        (&both, &only4),
    ] {
        assert_eq!(ask(from, &to.local(), b"x").await.unwrap().frame, "x");
    }
    let error = ask(&only4, &only6.local(), b"x").await.unwrap_err();
    assert_eq!(
        (error.failure(), error),
        (Failure::Local, QuicError::NoSocket)
    );
}

#[tokio::test]
async fn bind_errors_name_their_cause() {
    let a = node(1);
    let taken = a.local().address.sockets()[0];
    let try_bind =
        |listen: Vec<SocketAddr>| QuicTransport::bind(config(2).with_listen(listen)).unwrap_err();
    assert!(matches!(try_bind(vec![taken]), BindError::PortInUse { address } if address == taken));
    let foreign: SocketAddr = "192.0.2.1:0".parse().unwrap();
    assert!(matches!(
        try_bind(vec![foreign]),
        BindError::AddressNotAvailable { .. }
    ));
    assert!(matches!(try_bind(vec![]), BindError::NoAddress));
    assert!(matches!(
        try_bind(vec![foreign, taken]),
        BindError::DuplicateFamily { .. }
    ));
    assert_eq!(
        try_bind(vec![taken]).to_string(),
        format!("the port of {taken} is already in use")
    );
}

#[test]
fn binding_outside_of_a_runtime_is_an_error() {
    assert!(matches!(
        QuicTransport::bind(config(1)),
        Err(BindError::NoRuntime)
    ));
}

#[tokio::test]
async fn a_node_of_release_0_6_is_named_and_refused_in_both_directions() {
    let a = node(1);
    let server = server_of_release(credentials(&key(2), &key(2)), "nkad/17");
    let address = server.local_addr().unwrap().into();
    let accept = async { server.accept().await.unwrap().await };
    let (found, _connection) = soon(async { tokio::join!(a.identify(&address), accept) }).await;
    assert_eq!(found.unwrap_err(), QuicError::EarlierRelease);

    let client = Plain::new(Some(&key(2)), &format!("nkad/17/{}", network()));
    let _connection = client.try_connect(&a).await;
    wait_until("it is refused", || a.stats().refused == 1).await;
    assert_eq!((a.stats().accepted, a.stats().connections), (0, 0));
}
