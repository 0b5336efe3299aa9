//! QUIC transports on loopback, and plain QUIC peers that violate the protocol.

use std::hash::{BuildHasher, RandomState};
use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use kad_core::{Contact, Keypair, NetworkId, Parameters, PublicKey};
use kad_net::quic::{NodeAddress, QuicConfig, QuicError, QuicTransport};
use kad_net::{Answer, Reply, Transport};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::soon;

/// The network of all transports of this module.
pub fn network() -> NetworkId {
    NetworkId::new("test", &Parameters::default())
}

/// The key pair of node number `n`.
pub fn key(n: u8) -> Keypair {
    Keypair::from_secret(&[n; 32])
}

/// The configuration of node number `n`, at a free port of 127.0.0.1.
pub fn config(n: u8) -> QuicConfig {
    QuicConfig::new(
        key(n),
        network(),
        vec![SocketAddr::from(([127, 0, 0, 1], 0))],
    )
}

/// Starts a transport.
pub fn bind(config: QuicConfig) -> Arc<QuicTransport> {
    Arc::new(QuicTransport::bind(config).unwrap())
}

/// Starts node number `n`.
pub fn node(n: u8) -> Arc<QuicTransport> {
    bind(config(n))
}

/// A node that answers every request with the same frame.
pub fn echo(n: u8) -> Arc<QuicTransport> {
    let node = node(n);
    serve_echo(&node);
    node
}

/// Makes a node answer every request with the frame of that request.
pub fn serve_echo(node: &Arc<QuicTransport>) {
    let serving = node.clone();
    tokio::spawn(async move {
        while let Some(inbound) = serving.accept().await {
            inbound.reply.send(inbound.frame).await;
        }
    });
}

/// Sends a request, and panics if it hangs.
pub async fn ask(
    from: &QuicTransport,
    to: &Contact<NodeAddress>,
    frame: &[u8],
) -> Result<Answer, QuicError> {
    soon(from.request(to, Bytes::copy_from_slice(frame))).await
}

/// A plain QUIC client: with the certificate of a key or with none.
pub struct Plain(pub quinn::Endpoint);

/// The configuration of a plain client.
pub fn client(key: Option<&Keypair>, alpn: &str) -> quinn::ClientConfig {
    client_with(key.map(|key| credentials(key, key)), alpn)
}

/// The certificate of `claimed`, and signatures of `signer`.
pub fn credentials(claimed: &Keypair, signer: &Keypair) -> Arc<SingleCertAndKey> {
    let signer = rustls::crypto::ring::sign::any_supported_type(&certificate(signer).1).unwrap();
    Arc::new(CertifiedKey::new(vec![certificate(claimed).0], signer).into())
}

/// A certificate that `signer` has issued for the key `claimed`, and signatures of `signer`.
pub fn forged_credentials(claimed: PublicKey, signer: &Keypair) -> Arc<SingleCertAndKey> {
    let private_key = certificate(signer).1;
    let signer = rustls::crypto::ring::sign::any_supported_type(&private_key).unwrap();
    let issuer_key = rcgen::KeyPair::try_from(&private_key).unwrap();
    let issuer = rcgen::Issuer::new(rcgen::CertificateParams::default(), issuer_key);
    let certificate = rcgen::CertificateParams::default()
        .signed_by(&SubjectKey(claimed), &issuer)
        .unwrap();

    Arc::new(CertifiedKey::new(vec![certificate.der().clone()], signer).into())
}

/// The public key in a certificate.
struct SubjectKey(PublicKey);

impl rcgen::PublicKeyData for SubjectKey {
    fn der_bytes(&self) -> &[u8] {
        self.0.as_bytes()
    }

    fn algorithm(&self) -> &'static rcgen::SignatureAlgorithm {
        &rcgen::PKCS_ED25519
    }
}

/// The configuration of a plain client with any credentials.
pub fn client_with(credentials: Option<Arc<SingleCertAndKey>>, alpn: &str) -> quinn::ClientConfig {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .unwrap()
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(NoVerifier));
    let mut tls = match credentials {
        None => builder.with_no_client_auth(),
        Some(credentials) => builder.with_client_cert_resolver(credentials),
    };
    tls.alpn_protocols = vec![alpn.as_bytes().to_vec()];
    let tls = quinn::crypto::rustls::QuicClientConfig::try_from(tls).unwrap();
    let mut config = quinn::ClientConfig::new(Arc::new(tls));
    config.initial_dst_cid_provider(Arc::new(first_connection_id));
    config
}

/// A random id that begins with a 0 bit, as section 2 of `docs/reference/protocol.md` requires.
fn first_connection_id() -> quinn::ConnectionId {
    let random = RandomState::new().hash_one(());
    quinn::ConnectionId::new(&(random >> 1).to_be_bytes())
}

impl Plain {
    /// A client that offers this ALPN protocol.
    pub fn new(key: Option<&Keypair>, alpn: &str) -> Self {
        let mut endpoint = quinn::Endpoint::client(SocketAddr::from(([127, 0, 0, 1], 0))).unwrap();
        endpoint.set_default_client_config(client(key, alpn));
        Self(endpoint)
    }

    /// A client with the key of node number `n`, in the right network.
    pub fn member(n: u8) -> Self {
        Self::new(Some(&key(n)), &format!("nkad/18/{}", network()))
    }

    /// Completes a handshake, and panics if it fails.
    pub async fn connect(&self, to: &QuicTransport) -> quinn::Connection {
        self.try_connect(to).await.unwrap()
    }

    /// Tries a handshake.
    pub async fn try_connect(
        &self,
        to: &QuicTransport,
    ) -> Result<quinn::Connection, quinn::ConnectionError> {
        let address = kad_net::WireAddress::sockets(&to.local().address)[0];
        soon(self.0.connect(address, "nkad").unwrap()).await
    }
}

/// A self-signed certificate of a key pair, and its private key.
pub fn certificate(key: &Keypair) -> (CertificateDer<'static>, PrivateKeyDer<'static>) {
    let mut der = vec![
        0x30, 0x2e, 2, 1, 0, 0x30, 5, 6, 3, 0x2b, 0x65, 0x70, 4, 0x22, 4, 0x20,
    ];
    der.extend_from_slice(key.secret());
    let der = PrivatePkcs8KeyDer::from(der);
    let key = rcgen::KeyPair::from_pkcs8_der_and_sign_algo(&der, &rcgen::PKCS_ED25519).unwrap();
    let certificate = rcgen::CertificateParams::default()
        .self_signed(&key)
        .unwrap();
    (certificate.der().clone(), PrivateKeyDer::Pkcs8(der))
}

/// Accepts every peer without verification.
#[derive(Debug)]
struct NoVerifier;

impl rustls::client::danger::ServerCertVerifier for NoVerifier {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<rustls::client::danger::ServerCertVerified, rustls::Error> {
        Ok(rustls::client::danger::ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("TLS 1.2".into()))
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &rustls::DigitallySignedStruct,
    ) -> Result<rustls::client::danger::HandshakeSignatureValid, rustls::Error> {
        Ok(rustls::client::danger::HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<rustls::SignatureScheme> {
        vec![rustls::SignatureScheme::ED25519]
    }
}
