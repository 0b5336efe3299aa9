//! Who owns the name of a service: signed entries of the shared set (`docs/apps/protocol.md`,
//! "Services").
//!
//! The latest claim of each member to a name counts, unless the member is revoked. A member can
//! sign any time, so claims of different members have no order. A node makes no claim that
//! conflicts with a known claim, and if claims conflict nevertheless, the name alone leads to none
//! of their members.

use std::collections::BTreeMap;
use std::sync::Arc;

use kad_core::NodeId;
use kad_dht::NodeError;
use tokio::sync::{Mutex, watch};

use super::Services;
use super::address::ServiceName;
use super::definition::Naming;
use super::error::ServiceError;
use crate::members::shared_set::entry::{Collection, SignedEntry};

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
/// nor any parsing.
#[derive(Default)]
pub(super) struct ClaimCache(Mutex<Option<(watch::Receiver<()>, Latest)>>);

impl Claim {
    /// The payload of the entry with a claim.
    fn payload(name: &ServiceName, version: u64, naming: Option<Naming>) -> Vec<u8> {
        let mut payload = version.to_be_bytes().to_vec();
        payload.push(naming.map_or(0, |naming| naming as u8));
        payload.extend(name.to_string().bytes());
        payload
    }

    /// Parses the value of a verified entry.
    fn parse(value: &[u8]) -> Option<Self> {
        let entry = SignedEntry::parse(value)?;
        let (version, rest) = entry.payload.split_first_chunk()?;
        let (&naming, name) = rest.split_first()?;
        let namings = [
            None,
            Some(Naming::Exclusive),
            Some(Naming::Shared),
            Some(Naming::Qualified),
        ];
        Some(Self {
            name: str::from_utf8(name).ok()?.parse().ok()?,
            owner: entry.author(),
            version: u64::from_be_bytes(*version),
            naming: *namings.get(usize::from(naming))?,
        })
    }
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
        let Some(author) = node.members().author() else {
            return Ok(());
        };
        let own = self
            .latest_claims()
            .await?
            .get(&(name.clone(), node.id()))
            .cloned();
        if own.as_ref().and_then(|own| own.naming) == naming {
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
        let payload = Claim::payload(name, version, naming);
        let entry = author.sign(Collection::Services, &payload, node.now());
        node.shared()
            .insert(entry.map_err(NodeError::from)?)
            .await?;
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
        let mut claims = Vec::from_iter(entries.iter().filter_map(|entry| Claim::parse(entry)));
        claims.sort();
        let mut latest = BTreeMap::new();
        for claim in claims {
            latest.insert((claim.name.clone(), claim.owner), claim);
        }
        Ok(cache.insert((changes, Arc::new(latest))).1.clone())
    }
}
