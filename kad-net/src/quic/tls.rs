//! Mutual authentication: TLS 1.3 with one Ed25519 key on each side.
//!
//! Only the key in the self-signed certificate counts, not names, dates or chains, because the id
//! of a node is a hash of its key. Peers exchange their metadata and proofs afterwards
//! (`admission.rs`). Resumption and 0-RTT are off, as they allow replays before the identity is
//! proven.

use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use kad_core::{Keypair, NetworkId, NodeId, PublicKey};
use quinn::crypto::rustls::{HandshakeData, QuicClientConfig, QuicServerConfig};
use rustls::client::Resumption;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms, ring, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoServerSessionStorage, ParsedCertificate};
use rustls::version::TLS13;
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, PeerIncompatible,
    SignatureScheme,
};

/// The server name in every handshake. It is the same for all nodes, so that it reveals nothing to
/// an observer.
pub(crate) const SERVER_NAME: &str = "nkad";

/// Prefixes of the ALPN protocol names of DHT and application connections. The network follows. The
/// number changes only with a release that cannot share a network with its predecessor, as frames
/// negotiate their own version.
const DHT_PREFIX: &str = "nkad/18/";
const APPLICATION_PREFIX: &str = "nkad-app/18/";

/// The prefix of release 0.6. A handshake with it is completed only to learn the cause of the refusal.
const EARLIER_PREFIX: &str = "nkad/17/";

/// The TLS configurations of a node: as client of DHT requests and of applications, and as server
/// of both.
pub(crate) struct Tls {
    pub(crate) client: Arc<QuicClientConfig>,
    pub(crate) application: Arc<QuicClientConfig>,
    pub(crate) server: Arc<QuicServerConfig>,
    /// The certificate of all three configurations. Its random serial number identifies this process.
    pub(crate) certificate: CertificateDer<'static>,
}

impl Tls {
    pub(crate) fn new(
        keypair: &Keypair,
        network: NetworkId,
    ) -> Result<Self, Box<dyn std::error::Error>> {
        let pkcs8 = pkcs8(keypair);
        let certificate = certificate(&pkcs8)?;
        let chain = vec![certificate.clone()];
        let key = || PrivateKeyDer::Pkcs8(pkcs8.clone_key());
        let provider = Arc::new(provider());
        let algorithms = provider.signature_verification_algorithms;
        let verifier = Arc::new(Ed25519Only { algorithms });
        let name = |prefix| format!("{prefix}{network}").into_bytes();
        let requests = vec![name(DHT_PREFIX), name(EARLIER_PREFIX)];
        let applications = vec![name(APPLICATION_PREFIX)];

        let mut client = rustls::ClientConfig::builder_with_provider(provider.clone())
            .with_protocol_versions(&[&TLS13])?
            .dangerous()
            .with_custom_certificate_verifier(verifier.clone())
            .with_client_auth_cert(chain.clone(), key())?;
        client.alpn_protocols.clone_from(&requests);
        client.resumption = Resumption::disabled();
        client.enable_early_data = false;
        let mut application = client.clone();
        application.alpn_protocols.clone_from(&applications);

        let mut server = rustls::ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&TLS13])?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key())?;
        server.alpn_protocols = [requests, applications].concat();
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        server.max_early_data_size = 0;

        Ok(Self {
            client: Arc::new(client.try_into()?),
            application: Arc::new(application.try_into()?),
            server: Arc::new(server.try_into()?),
            certificate,
        })
    }
}

/// The authenticated peer of a connection, after the handshake.
pub(crate) fn peer_id(connection: &quinn::Connection) -> Option<NodeId> {
    peer_key(connection).as_ref().map(NodeId::from_public_key)
}

fn peer_key(connection: &quinn::Connection) -> Option<PublicKey> {
    let identity = connection
        .peer_identity()?
        .downcast::<Vec<CertificateDer<'static>>>()
        .ok()?;
    public_key(identity.first()?).ok()
}

/// The server name that the client requested.
pub(crate) fn server_name(connection: &quinn::Connection) -> Option<String> {
    handshake_data(connection)?.server_name
}

fn handshake_data(connection: &quinn::Connection) -> Option<Box<HandshakeData>> {
    connection.handshake_data()?.downcast().ok()
}

/// Whether a connection is a path or an application connection; otherwise it is for DHT requests.
pub(crate) fn is_peer_protocol(connection: &quinn::Connection) -> bool {
    has_protocol(connection, APPLICATION_PREFIX)
}

/// Whether the peer runs release 0.6.
pub(crate) fn is_earlier_release(connection: &quinn::Connection) -> bool {
    has_protocol(connection, EARLIER_PREFIX)
}

fn has_protocol(connection: &quinn::Connection, prefix: &str) -> bool {
    let protocol = handshake_data(connection).and_then(|data| data.protocol);
    protocol.is_some_and(|protocol| protocol.starts_with(prefix.as_bytes()))
}

/// The Ed25519 key of a certificate.
pub(crate) fn public_key(certificate: &CertificateDer<'_>) -> Result<PublicKey, Error> {
    let spki = ParsedCertificate::try_from(certificate)?.subject_public_key_info();
    let key = spki
        .as_ref()
        .strip_prefix(&SPKI_PREFIX)
        .and_then(|key| key.try_into().ok());
    key.map(PublicKey::from_bytes)
        .ok_or(Error::InvalidCertificate(CertificateError::BadEncoding))
}

/// Ring with one key exchange and two ciphers. AES with 128 bits comes first, as it is the fastest
/// with hardware support.
#[allow(
    deprecated,
    reason = "since rustls 0.23.48, for lack of post-quantum algorithms"
)]
fn provider() -> CryptoProvider {
    CryptoProvider {
        cipher_suites: vec![
            ring::cipher_suite::TLS13_AES_128_GCM_SHA256,
            ring::cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
        ],
        kx_groups: vec![ring::kx_group::X25519],
        ..ring::default_provider()
    }
}

pub(crate) fn pkcs8(keypair: &Keypair) -> PrivatePkcs8KeyDer<'static> {
    PrivatePkcs8KeyDer::from([PKCS8_PREFIX.as_slice(), keypair.secret()].concat())
}

pub(crate) fn certificate(
    pkcs8: &PrivatePkcs8KeyDer<'_>,
) -> Result<CertificateDer<'static>, rcgen::Error> {
    let key = rcgen::KeyPair::from_pkcs8_der_and_sign_algo(pkcs8, &rcgen::PKCS_ED25519)?;
    let mut parameters = rcgen::CertificateParams::default();
    parameters.distinguished_name = rcgen::DistinguishedName::new();
    // Peers tell two processes with one key apart by their certificates (`duplicate.rs`).
    parameters.serial_number = Some(RandomState::new().hash_one(()).into());
    Ok(parameters.self_signed(&key)?.der().clone())
}

/// Accepts any certificate with an Ed25519 key whose private key the peer has. The id is compared
/// after the handshake, where the expected one is known.
#[derive(Debug)]
struct Ed25519Only {
    algorithms: WebPkiSupportedAlgorithms,
}

impl Ed25519Only {
    fn check(certificate: &CertificateDer<'_>, chain: &[CertificateDer<'_>]) -> Result<(), Error> {
        public_key(certificate)?;
        if chain.is_empty() {
            Ok(())
        } else {
            // The peer receives the alert `access_denied`.
            Err(Error::InvalidCertificate(
                CertificateError::ApplicationVerificationFailure,
            ))
        }
    }

    fn verify(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if signed.scheme != SignatureScheme::ED25519 {
            return Err(Error::PeerIncompatible(
                PeerIncompatible::NoSignatureSchemesInCommon,
            ));
        }
        verify_tls13_signature(message, certificate, signed, &self.algorithms)
    }
}

impl ServerCertVerifier for Ed25519Only {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Self::check(end_entity, intermediates)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::PeerIncompatible(PeerIncompatible::Tls12NotOffered))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

impl ClientCertVerifier for Ed25519Only {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Self::check(end_entity, intermediates)?;
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Error::PeerIncompatible(PeerIncompatible::Tls12NotOffered))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.verify(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        vec![SignatureScheme::ED25519]
    }
}

/// A PKCS#8 version 1 envelope of an Ed25519 secret (RFC 8410, section 7): the 32 bytes follow.
const PKCS8_PREFIX: [u8; 16] = [
    0x30, 0x2e, 0x02, 0x01, 0x00, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x04, 0x22, 0x04, 0x20,
];

/// The SubjectPublicKeyInfo of an Ed25519 key (RFC 8410, section 4): the 32 bytes follow.
const SPKI_PREFIX: [u8; 12] = [
    0x30, 0x2a, 0x30, 0x05, 0x06, 0x03, 0x2b, 0x65, 0x70, 0x03, 0x21, 0x00,
];

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_certificate_holds_the_key_of_the_node() {
        let keypair = Keypair::from_secret(&[7; 32]);
        let one = certificate(&pkcs8(&keypair)).unwrap();
        assert_eq!(public_key(&one).unwrap(), keypair.public());
        assert!(one.len() < 300, "{}", one.len());
    }

    #[test]
    fn a_certificate_with_another_key_type_is_refused() {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let der = rcgen::CertificateParams::default()
            .self_signed(&key)
            .unwrap()
            .der()
            .clone();
        assert!(Ed25519Only::check(&der, &[]).is_err());
        assert!(Ed25519Only::check(&CertificateDer::from(vec![0x30, 3, 1, 2, 3]), &[]).is_err());
    }

    #[test]
    fn certificate_chains_are_refused() {
        let one = certificate(&pkcs8(&Keypair::from_secret(&[7; 32]))).unwrap();
        assert!(Ed25519Only::check(&one, &[]).is_ok());
        assert!(Ed25519Only::check(&one, std::slice::from_ref(&one)).is_err());
    }
}
