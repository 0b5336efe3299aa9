//! How dense nodes are in the key space: the size of the network, and whether a result is
//! plausible.
//!
//! There are two estimates. The *sampled* one comes from lookups of random keys
//! (`network_size.rs`). It is hard to distort, but up to a day old. The *local* one comes from the
//! k contacts closest to this node. It is current, but Sybil nodes can distort it. [`Density`]
//! combines them for each decision that depends on the size of the network.
//!
//! Results that are implausibly *dense* are a Sybil cluster (`lookup/sybil_defence.rs`). Results that
//! are implausibly *sparse* make a lookup open further paths (`lookup/paths.rs`).

mod network_size;

pub use self::network_size::NetworkSize;
pub(crate) use self::network_size::Samples;
use crate::id::prefix::{MAX_PREFIX_BITS, Prefix};
use crate::routing::table::{ClosestScratch, RoutingTable};
use crate::{Address, Config, Distance, Key};

/// Samples from which the check of results takes the estimate for exact. If the check allows for
/// the error of all estimates, 50 % of malicious peers hide 5.7 % of the targets instead of 4.4 %
/// (`kad-sim run adversaries --small --seeds 6`).
const RELIABLE_SAMPLES: u32 = 3;

/// The evidence of a node about the size of the network.
pub(crate) struct Density<'a, A> {
    samples: &'a Samples,
    table: &'a RoutingTable<A>,
    config: &'a Config,
}

impl<'a, A: Address> Density<'a, A> {
    pub(crate) const fn new(
        samples: &'a Samples,
        table: &'a RoutingTable<A>,
        config: &'a Config,
    ) -> Self {
        Self {
            samples,
            table,
            config,
        }
    }

    /// The sampled estimate, or the local one before the first sample.
    pub(crate) fn estimate(&self) -> Option<NetworkSize> {
        self.samples
            .network_size(self.config.k)
            .or_else(|| self.local())
    }

    fn local(&self) -> Option<NetworkSize> {
        let k = self.config.k;
        let own = self.table.local().to_key();
        let mut scratch = ClosestScratch::default();
        let last = self
            .table
            .closest(own, k, &mut scratch)
            .nth(k.checked_sub(1)?)?;
        Some(NetworkSize::from_neighbours(
            k,
            last.contact.id.distance(own),
        ))
    }

    /// The smallest likely network according to the samples alone.
    pub(crate) fn lower_bound(&self) -> Option<NetworkSize> {
        let size = self.samples.network_size(self.config.k)?;
        Some(NetworkSize {
            nodes: size.low,
            ..size
        })
    }

    /// The size with which Sybil clusters are detected; `None` if the defence is off.
    ///
    /// In a network that has grown since the samples, honest nodes would look like a Sybil cluster,
    /// so the local estimate counts as well. An attacker who adds nodes around this node hides a
    /// cluster from this node alone.
    pub(crate) fn for_sybil_defence(&self) -> Option<NetworkSize> {
        let size = self
            .estimate()
            .filter(|_| self.config.tuning.sybil_defence)?;
        let local = self.local().map_or(0, |local| local.nodes);
        let high = size.high.max(local).max(self.table.len() as u64 + 1);
        Some(NetworkSize { high, ..size })
    }

    /// The distance from a key within which the results of a lookup are expected, and the distance
    /// that they should not exceed by much. Both are zero without an estimate.
    ///
    /// If the local estimate is twice the sampled one, the network has grown, and the second
    /// distance uses the local one. Otherwise colluding peers look as dense as honest ones: 30 % of
    /// such peers hid 2.7 % of the targets from lookups, against 1.3 % with this rule.
    ///
    /// With fewer than [`RELIABLE_SAMPLES`], the error of the estimate is as large as the chance in
    /// a single result. The second distance then uses a size halfway to the lower end of the
    /// interval, which approximates the sum of both variances.
    pub(crate) fn radii(&self, results: usize) -> (Distance, Distance) {
        let Some(size) = self.estimate() else {
            return (Distance::ZERO, Distance::ZERO);
        };
        let grown = self
            .local()
            .filter(|local| local.nodes > size.nodes.saturating_mul(2));
        let mut assumed = grown.unwrap_or(size);
        if size.samples < RELIABLE_SAMPLES {
            assumed.nodes = assumed.low.midpoint(assumed.nodes);
        }
        (size.radius(results as u64), assumed.radius(results as u64))
    }

    /// The prefix of a key that k/2 to k nodes are expected to share.
    pub(crate) fn prefix_of(&self, key: Key) -> Prefix {
        let nodes = self.estimate().map_or(1, |size| size.nodes);
        let regions = (nodes.saturating_mul(2) / self.config.k.max(1) as u64).max(1);
        let bits = regions.ilog2().min(MAX_PREFIX_BITS.into()) as u8;
        Prefix::new(key.to_limbs()[0], bits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::routing::table::TableConfig;
    use crate::{Instant, NodeId};

    #[test]
    fn sparser_results_are_plausible_until_the_estimate_has_enough_samples() {
        let config = Config::default();
        let table = RoutingTable::<u32>::new(NodeId::default(), TableConfig::new(config.k));
        let distance = NodeId::from_limbs([1 << 58, 0, 0, 0]).distance(NodeId::default().to_key());
        let mut samples = Samples::new();
        for count in 1..=RELIABLE_SAMPLES {
            samples.take(Instant::ZERO, config.k, config.k, distance, 0);
            let (expected, plausible) = Density::new(&samples, &table, &config).radii(config.k);
            assert_eq!(
                plausible > expected,
                count < RELIABLE_SAMPLES,
                "{count} samples"
            );
        }
    }
}
