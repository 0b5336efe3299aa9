//! The CPU time of a bare quinn handshake, for both ends together. Prints one JSON object.
//!
//! As between two nodes, the handshake is a full one, and each end proves that it owns an Ed25519
//! key.

use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::{Result, ensure};
use cpu_time::ProcessTime;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{ClientConfig, Endpoint, Incoming, ServerConfig};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, ring, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::version::TLS13;
use rustls::{DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible, SignatureScheme};

const HANDSHAKES: u32 = 2000;
const SERVER_NAME: &str = "node";

/// The server sends this message, so that the client knows that both ends have finished the
/// handshake.
const GREETING: &[u8] = b"!";

#[tokio::main]
async fn main() -> Result<()> {
    // In a task, as in a node: the main thread would add thread switches.
    let milliseconds = tokio::spawn(cpu_ms_per_handshake()).await??;
    println!(r#"{{"cpu_ms_per_handshake": {milliseconds}}}"#);
    Ok(())
}

async fn cpu_ms_per_handshake() -> Result<f64> {
    let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let provider = Arc::new(provider());
    let server = Endpoint::server(server_config(&provider)?, any_port)?;
    let address = server.local_addr()?;
    tokio::spawn(async move {
        while let Some(incoming) = server.accept().await {
            tokio::spawn(greet(incoming));
        }
    });
    let mut client = Endpoint::client(any_port)?;
    client.set_default_client_config(client_config(&provider)?);

    let started_at = ProcessTime::now();
    for _ in 0..HANDSHAKES {
        let connection = client.connect(address, SERVER_NAME)?.await?;
        let greeting = connection
            .accept_uni()
            .await?
            .read_to_end(GREETING.len())
            .await?;
        ensure!(greeting == GREETING, "wrong greeting");
        connection.close(0u32.into(), b"");
    }
    Ok(started_at.elapsed().as_secs_f64() * 1000.0 / f64::from(HANDSHAKES))
}

async fn greet(incoming: Incoming) -> Result<()> {
    let connection = incoming.await?;
    ensure!(
        connection.peer_identity().is_some(),
        "the client is not authenticated"
    );
    let mut stream = connection.open_uni().await?;
    stream.write_all(GREETING).await?;
    stream.finish()?;
    connection.closed().await;
    Ok(())
}

/// The cipher and the key exchange of nodes. The default key exchange, P-384, would take several
/// times as long.
#[expect(deprecated, reason = "nodes use ring too")]
fn provider() -> CryptoProvider {
    CryptoProvider {
        cipher_suites: vec![ring::cipher_suite::TLS13_AES_128_GCM_SHA256],
        kx_groups: vec![ring::kx_group::X25519],
        ..ring::default_provider()
    }
}

fn server_config(provider: &Arc<CryptoProvider>) -> Result<ServerConfig> {
    let (certificate, key) = new_identity()?;
    let mut tls = rustls::ServerConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .with_client_cert_verifier(Arc::new(AnyKey(provider.clone())))
        .with_single_cert(vec![certificate], key)?;
    tls.send_tls13_tickets = 0;
    Ok(ServerConfig::with_crypto(Arc::new(
        QuicServerConfig::try_from(tls)?,
    )))
}

fn client_config(provider: &Arc<CryptoProvider>) -> Result<ClientConfig> {
    let (certificate, key) = new_identity()?;
    let mut tls = rustls::ClientConfig::builder_with_provider(provider.clone())
        .with_protocol_versions(&[&TLS13])?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(AnyKey(provider.clone())))
        .with_client_auth_cert(vec![certificate], key)?;
    tls.resumption = Resumption::disabled();
    Ok(ClientConfig::new(Arc::new(QuicClientConfig::try_from(
        tls,
    )?)))
}

fn new_identity() -> Result<(CertificateDer<'static>, PrivateKeyDer<'static>)> {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519)?;
    let certificate = rcgen::CertificateParams::new([SERVER_NAME.to_owned()])?.self_signed(&key)?;
    Ok((
        certificate.into(),
        PrivateKeyDer::Pkcs8(key.serialize_der().into()),
    ))
}

/// Accepts any certificate, and verifies that its key signed the handshake.
#[derive(Debug)]
struct AnyKey(Arc<CryptoProvider>);

/// The methods that both verifier traits of rustls require.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(PeerIncompatible::Tls13RequiredForQuic.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let algorithms = &self.0.signature_verification_algorithms;
            verify_tls13_signature(message, certificate, signature, algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            vec![SignatureScheme::ED25519]
        }
    };
}

impl ServerCertVerifier for AnyKey {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for AnyKey {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    signature_methods!();
}
