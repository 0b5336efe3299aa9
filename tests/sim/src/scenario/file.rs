//! The tables and fields of a scenario file; unknown ones are rejected.

use std::path::PathBuf;

use kad_core::raw::MAX_CLOSER;
use serde::Deserialize;
use toml::Spanned;

use super::Scenario;
use super::values::{
    AccessLinksName, Between, Count, HumanDuration, Positive, Rate, Share, SybilTarget,
};
use crate::SimAddress;

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct File {
    #[serde(default)]
    pub(super) title: String,
    #[serde(default)]
    pub(super) network: NetworkTable,
    #[serde(default)]
    pub(super) config: ConfigTable,
    #[serde(default)]
    pub(super) links: LinksTable,
    pub(super) partition: Option<PartitionTable>,
    pub(super) sessions: Option<Spanned<SessionsTable>>,
    #[serde(default)]
    pub(super) adversaries: Vec<Spanned<GroupTable>>,
    pub(super) load: Spanned<LoadTable>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct NetworkTable {
    pub(super) nodes:
        Option<Between<{ Scenario::MIN_NODES as i64 }, { SimAddress::MAX_NUMBER as i64 }>>,
    pub(super) site: SiteName,
    pub(super) joins_per_second: Option<Count>,
    pub(super) settle: Option<HumanDuration>,
    pub(super) dead: Share,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum SiteName {
    #[default]
    Private,
    Scattered,
}

/// The fields of [`Config`], by their names; `client_mode` and `stores` are left out, because a
/// network without servers or stores cannot work.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct ConfigTable {
    pub(super) k: Option<Between<1, { MAX_CLOSER as i64 }>>,
    pub(super) alpha: Option<Count>,
    pub(super) network_kind: Peers,
    pub(super) max_paths: Option<Between<1, 8>>,
    pub(super) sybil_defence: Option<bool>,
    pub(super) refresh_interval: Option<HumanDuration>,
    pub(super) repair_interval: Option<HumanDuration>,
    pub(super) republish_interval: Option<HumanDuration>,
    pub(super) max_queries: Option<Count>,
    pub(super) max_pending_requests: Option<Count>,
    pub(super) rewrite_interval: Option<HumanDuration>,
    pub(super) failed_peer_timeout: Option<HumanDuration>,
    pub(super) table: TableTable,
    pub(super) timeouts: TimeoutsTable,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct TableTable {
    pub(super) bucket_size: Option<Between<1, 1024>>,
    pub(super) neighbourhood: Option<Between<0, 1024>>,
    pub(super) proximity_share: Option<Between<0, 100>>,
    pub(super) fill_gaps: Option<bool>,
    pub(super) replacements: Option<Between<0, 1024>>,
    pub(super) failures: Option<Between<1, 100>>,
    pub(super) groups: Groups,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Peers {
    #[default]
    Open,
    Own,
}

#[derive(Debug, Clone, Copy, Default, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Groups {
    #[default]
    Limited,
    Unlimited,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct TimeoutsTable {
    pub(super) floor: Option<HumanDuration>,
    pub(super) cap: Option<HumanDuration>,
    pub(super) initial: Option<HumanDuration>,
    pub(super) store_floor: Option<HumanDuration>,
    pub(super) hedge_floor: Option<HumanDuration>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(super) struct LinksTable {
    pub(super) delay: Option<DelayTable>,
    pub(super) jitter: Option<Share>,
    pub(super) loss: Option<Share>,
    pub(super) connections: Option<Count>,
    pub(super) idle: Option<HumanDuration>,
    pub(super) disk: Option<HumanDuration>,
    pub(super) access: Option<AccessLinksName>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) enum DelayTable {
    Internet {
        scale: Positive,
    },
    Even {
        shortest: HumanDuration,
        longest: HumanDuration,
    },
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct PartitionTable {
    pub(super) at: HumanDuration,
    pub(super) lasts: HumanDuration,
    pub(super) share: Share,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SessionsTable {
    pub(super) like: Option<Like>,
    pub(super) up: Option<SpanTable>,
    pub(super) down: Option<SpanTable>,
    pub(super) returns: Option<ReturnsName>,
    pub(super) trace: Option<Spanned<PathBuf>>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum Like {
    Ipfs,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(super) enum SpanTable {
    Exponential {
        mean: HumanDuration,
    },
    Weibull {
        shape: Positive,
        scale: HumanDuration,
    },
    Fixed {
        span: HumanDuration,
    },
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum ReturnsName {
    Itself,
    Stranger,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct GroupTable {
    pub(super) kind: KindName,
    pub(super) share: Option<Share>,
    pub(super) count: Option<Count>,
    pub(super) near: Option<SybilTarget>,
    pub(super) sites: Option<Between<1, 200>>,
    pub(super) told: Option<Between<0, { MAX_CLOSER as i64 }>>,
    pub(super) victims: Option<Count>,
    pub(super) rate: Option<Count>,
}

#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum KindName {
    Silent,
    Lying,
    Flooding,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct LoadTable {
    pub(super) values: Option<Between<0, 1_000_000>>,
    pub(super) value_bytes: Option<Between<8, { kad_core::raw::MAX_VALUE as i64 }>>,
    #[serde(default)]
    pub(super) lookups: Rate,
    #[serde(default)]
    pub(super) puts: Rate,
    #[serde(default)]
    pub(super) gets: Rate,
    pub(super) warm_up: Option<HumanDuration>,
    pub(super) duration: HumanDuration,
}
