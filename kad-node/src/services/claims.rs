//! Who owns the name of a service: signed entries of the shared set (`docs/protocol.md`,
//! "Services").
//!
//! The latest claim of each member to a name counts, unless the member is revoked. A member can
//! sign any time, so claims of different members have no order. A node makes no claim that
//! conflicts with a known claim, and if claims conflict nevertheless, the name alone leads to none
//! of their members.

use std::collections::BTreeMap;
use std::sync::Arc;

use kad_core::{Keypair, NetworkId, NodeId, PublicKey};
use tokio::sync::{Mutex, watch};

use super::Services;
use super::address::ServiceName;
use super::definition::Naming;
use super::error::ServiceError;
use crate::NodeError;

use crate::members::shared_set::Collection;

const SIGNATURE_CONTEXT: &str = "nautilus-kad 2026-12 service claim";

/// A verified statement of a member about a name. The order of the fields decides which claim is
/// the latest.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Claim {
    pub(super) name: ServiceName,
    pub(super) owner: NodeId,
    version: u64,
    /// `None` once the service is removed.
    pub(super) naming: Option<Naming>,
}

type Latest = Arc<BTreeMap<(ServiceName, NodeId), Claim>>;

/// The latest claims, until the shared set changes. So a tunnel costs neither a read of the store
/// nor a signature.
#[derive(Default)]
pub(super) struct ClaimCache(Mutex<Option<(watch::Receiver<()>, Latest)>>);

impl Claim {
    fn sign(
        keypair: &Keypair,
        network: NetworkId,
        name: &ServiceName,
        version: u64,
        naming: Option<Naming>,
    ) -> Vec<u8> {
        let mut entry = keypair.public().as_bytes().to_vec();
        entry.extend(version.to_be_bytes());
        entry.push(naming.map_or(0, |naming| naming as u8));
        entry.extend(name.to_string().bytes());
        entry.extend(keypair.sign(&digest(network, &entry)));
        entry
    }

    fn verify(network: NetworkId, entry: &[u8]) -> Option<Self> {
        let (signed, signature) = entry.split_last_chunk()?;
        let (key, rest) = signed.split_first_chunk()?;
        let (version, rest) = rest.split_first_chunk()?;
        let (&naming, name) = rest.split_first()?;
        let namings = [
            None,
            Some(Naming::Exclusive),
            Some(Naming::Shared),
            Some(Naming::Qualified),
        ];
        let key = PublicKey::from_bytes(*key);
        let claim = Self {
            name: str::from_utf8(name).ok()?.parse().ok()?,
            owner: NodeId::from_public_key(&key),
            version: u64::from_be_bytes(*version),
            naming: *namings.get(usize::from(naming))?,
        };
        key.verifies(&digest(network, signed), signature)
            .then_some(claim)
    }
}

fn digest(network: NetworkId, signed: &[u8]) -> [u8; 32] {
    blake3::derive_key(SIGNATURE_CONTEXT, &[network.as_bytes(), signed].concat())
}

/// Whether two members cannot both have these claims to one name.
const fn conflict(one: Option<Naming>, other: Option<Naming>) -> bool {
    use Naming::{Exclusive, Shared};
    matches!(
        (one, other),
        (Some(Exclusive), Some(Exclusive | Shared)) | (Some(Shared), Some(Exclusive))
    )
}

/// The members to which a name alone leads, given its claims.
pub(super) fn owners(claims: &[Claim]) -> Vec<NodeId> {
    let claiming: Vec<_> = claims
        .iter()
        .filter(|claim| claim.naming != Some(Naming::Qualified))
        .collect();
    if claiming
        .windows(2)
        .any(|pair| conflict(pair[0].naming, pair[1].naming))
    {
        Vec::new()
    } else {
        claiming.iter().map(|claim| claim.owner).collect()
    }
}

impl Services<'_> {
    /// The claims in force, by name.
    pub(super) async fn claims(
        self,
        wanted: impl Fn(&ServiceName) -> bool,
    ) -> Result<Vec<Claim>, NodeError> {
        let latest = self.latest_claims().await?;
        let members = self.node.members();
        let is_member = |id| members.name_of(id).is_some() && !members.is_revoked(id);
        let counts = |claim: &&Claim| {
            wanted(&claim.name) && claim.naming.is_some() && is_member(claim.owner)
        };
        Ok(latest.values().filter(counts).cloned().collect())
    }

    pub(super) async fn claims_of(self, name: &ServiceName) -> Result<Vec<Claim>, NodeError> {
        self.claims(|claimed| claimed == name).await
    }

    /// Sets the claim of this node, if it is a member. `None` frees the name.
    pub(super) async fn claim(
        self,
        name: &ServiceName,
        naming: Option<Naming>,
    ) -> Result<(), ServiceError> {
        let node = self.node;
        let own = self
            .latest_claims()
            .await?
            .get(&(name.clone(), node.id()))
            .cloned();
        if !node.is_member() || own.as_ref().and_then(|own| own.naming) == naming {
            return Ok(());
        }
        let claims = self.claims_of(name).await?;
        if let Some(other) = claims
            .iter()
            .find(|other| other.owner != node.id() && conflict(naming, other.naming))
        {
            return Err(ServiceError::Taken {
                name: name.clone(),
                owner: node.members().name_or_id(other.owner),
            });
        }
        let version = own.map_or(0, |own| own.version.saturating_add(1));
        let entry = Claim::sign(node.keypair(), node.network(), name, version, naming);
        node.shared().insert(Collection::Services, &entry).await?;
        Ok(())
    }

    async fn latest_claims(self) -> Result<Latest, NodeError> {
        if !self.node.is_member() {
            return Ok(Latest::default());
        }
        let mut cache = self.state().claims.0.lock().await;
        if let Some((changes, latest)) = &*cache
            && matches!(changes.has_changed(), Ok(false))
        {
            return Ok(latest.clone());
        }
        let changes = self.node.shared().changes(Collection::Services);
        let entries = self.node.shared().list(Collection::Services).await?;
        let network = self.node.network();
        let verify = move || {
            entries
                .iter()
                .filter_map(|entry| Claim::verify(network, entry))
                .collect()
        };
        let mut claims: Vec<_> = self.node.environment().blocking(verify).await?;
        claims.sort();
        let mut latest = BTreeMap::new();
        for claim in claims {
            latest.insert((claim.name.clone(), claim.owner), claim);
        }
        Ok(cache.insert((changes, Arc::new(latest))).1.clone())
    }
}

#[cfg(test)]
mod tests {
    use kad_core::Parameters;

    use super::*;

    #[test]
    fn a_claim_that_is_changed_shortened_or_from_another_network_is_void() {
        let [network, other] =
            ["one", "other"].map(|name| NetworkId::new(name, &Parameters::default()));
        let keypair = Keypair::from_secret(&[1; 32]);
        let name = "web".parse().unwrap();
        let entry = Claim::sign(&keypair, network, &name, 7, Some(Naming::Shared));
        let expected = Claim {
            name,
            owner: keypair.node_id(),
            version: 7,
            naming: Some(Naming::Shared),
        };
        assert_eq!(Claim::verify(network, &entry), Some(expected));
        assert_eq!(Claim::verify(other, &entry), None);
        for index in 0..entry.len() {
            let mut changed = entry.clone();
            changed[index] ^= 1;
            assert_eq!(Claim::verify(network, &changed), None);
            assert_eq!(Claim::verify(network, &entry[..index]), None);
        }
    }
}
