//! Authority discovery, as in Polkadot: the authorities of a blockchain publish their node ids under
//! their own keys, which belong to another signature scheme than the keys of nodes.
//!
//! The record type has the rules that never change: the layout and the signature. The validator has
//! the rule that depends on the state of the chain: the current set of authorities.
//!
//! `cargo run -p kad-node --example authorities`

#![allow(clippy::print_stdout)] // Examples print their results.

use std::collections::HashSet;
use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use kad_node::net::WireAddress;
use kad_node::{
    Builder, Checked, Decision, Entry, Kind, ModePolicy, Node, NodeError, NodeId, Protocol,
    RecordOrigin, RecordType, RecordTypeId, UnixTime, Validator,
};
use ring::rand::SystemRandom;
use ring::signature::{
    ECDSA_P256_SHA256_FIXED, ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair as _,
    UnparsedPublicKey,
};
use tokio::sync::watch;

const TTL: Duration = Duration::from_secs(3600);

/// Precedes all signed bytes, so that no signature for another purpose is valid here.
const CONTEXT: &[u8] = b"authority record 1";

/// The ECDSA key of an authority.
#[derive(Clone)]
pub(crate) struct Authority(Arc<EcdsaKeyPair>);

impl Authority {
    pub(crate) fn generate() -> Self {
        let scheme = &ECDSA_P256_SHA256_FIXED_SIGNING;
        let random = SystemRandom::new();
        let document =
            EcdsaKeyPair::generate_pkcs8(scheme, &random).expect("the system has random numbers");
        let key = EcdsaKeyPair::from_pkcs8(scheme, document.as_ref(), &random)
            .expect("a new key is valid");
        Self(Arc::new(key))
    }

    pub(crate) fn public_key(&self) -> &[u8] {
        self.0.public_key().as_ref()
    }

    /// The value of a record: the node id, the time of the signature, and the signature.
    pub(crate) fn sign(&self, node: NodeId, now: UnixTime) -> Vec<u8> {
        let body = [&node.to_bytes()[..], &now.as_secs().to_be_bytes()].concat();
        let signature = self
            .0
            .sign(&SystemRandom::new(), &[CONTEXT, &body].concat());
        [
            &body,
            signature.expect("the system has random numbers").as_ref(),
        ]
        .concat()
    }
}

/// The type of the records, with the key that republishes the record of this node.
pub(crate) struct AuthorityRecord(Option<Authority>);

fn node_id_of(value: &[u8]) -> Option<NodeId> {
    value.first_chunk().copied().map(NodeId::from_bytes)
}

impl RecordType for AuthorityRecord {
    const ID: RecordTypeId = RecordTypeId::new(16);

    fn check(&self, key: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        let (body, signature) = value
            .split_first_chunk::<40>()
            .ok_or("the value is too short")?;
        UnparsedPublicKey::new(&ECDSA_P256_SHA256_FIXED, key)
            .verify(&[CONTEXT, body].concat(), signature)
            .map_err(|_| "the authority has not signed the value")?;
        let signed = body.last_chunk().copied().map_or(0, u64::from_be_bytes);
        if UnixTime::from_secs(signed) > now + Duration::from_secs(600) {
            return Err("the value was signed in the future");
        }
        Ok(Checked::until(UnixTime::from_secs(signed) + TTL).version(signed))
    }

    fn republish(&self, key: &[u8], value: &[u8], now: UnixTime) -> Option<Vec<u8>> {
        let authority = self
            .0
            .as_ref()
            .filter(|authority| authority.public_key() == key)?;
        Some(authority.sign(node_id_of(value)?, now))
    }
}

/// A node's view of the chain: the public keys of the authorities, or `None` while it synchronizes.
#[derive(Clone, Default)]
pub(crate) struct Chain(watch::Sender<Option<HashSet<Vec<u8>>>>);

impl Chain {
    pub(crate) fn set_authorities(&self, authorities: &[&Authority]) {
        let keys = authorities
            .iter()
            .map(|authority| authority.public_key().to_vec());
        self.0.send_replace(Some(keys.collect()));
    }
}

impl Validator for Chain {
    async fn validate(&self, entry: &Entry, _: RecordOrigin) -> Decision {
        if entry.kind != Kind::Application(AuthorityRecord::ID) {
            return Decision::refuse("this network stores only the records of authorities");
        }
        match &*self.0.borrow() {
            None => Decision::Later,
            Some(keys) if keys.contains(&entry.name[..]) => Decision::Accept,
            Some(_) => Decision::refuse("the key is not in the set of authorities"),
        }
    }
}

pub(crate) fn builder(chain: &Chain, authority: Option<&Authority>) -> Builder {
    Node::builder()
        .record_type(AuthorityRecord(authority.cloned()))
        .validator(chain.clone())
}

/// Publishes the id of an authority's node, which republishes the record while it runs.
pub(crate) async fn publish(node: &Node, authority: &Authority) -> Result<(), NodeError> {
    let value = authority.sign(node.id(), node.now());
    node.records::<AuthorityRecord>()
        .put(authority.public_key(), value)
        .republish()
        .await?;
    Ok(())
}

/// The id of the node of the authority with this public key.
pub(crate) async fn find(node: &Node, key: &[u8]) -> Result<Option<NodeId>, NodeError> {
    let entries = node.records::<AuthorityRecord>().get(key).await?;
    Ok(entries.first().and_then(|entry| node_id_of(&entry.value)))
}

#[tokio::main]
pub(crate) async fn main() -> Result<(), Box<dyn Error>> {
    let alice = Authority::generate();
    let chain = Chain::default();
    chain.set_authorities(&[&alice]);

    let here = "127.0.0.1:0".parse()?;
    let first = builder(&chain, None).listen(here).spawn().await?;
    let known = first.local().address.sockets()[0];
    let reader = builder(&chain, None)
        .listen(here)
        .bootstrap(known)
        .spawn()
        .await?;

    // A client is in no routing table. Peers find it by its peer record, which no validator sees.
    let hidden = builder(&chain, Some(&alice))
        .listen(here)
        .bootstrap(known)
        .mode(ModePolicy::Client);
    let hidden = hidden.spawn().await?;
    let protocol = Protocol::new("consensus/1")?;
    let _listener = hidden.listen(protocol.clone())?;
    hidden.published().await;
    publish(&hidden, &alice).await?;

    let id = find(&reader, alice.public_key())
        .await?
        .ok_or("Alice was not found")?;
    reader.connect(id, protocol).await?;
    println!("connected to Alice at node {id}");

    chain.set_authorities(&[]);
    let revalidated = first.local_store().revalidate().await?;
    println!("Alice has left the set: {revalidated:?}");
    assert_eq!(find(&reader, alice.public_key()).await?, None);
    Ok(())
}
