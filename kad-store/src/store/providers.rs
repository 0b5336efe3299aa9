//! Chooses the provider to evict from a key that has the maximum number of providers.
//!
//! Address groups have even shares of a key ([`eviction_victim`]). When a provider arrives at a full key, the sender
//! with the most providers there, the new one included, loses the one farthest from the key. So a sender within its
//! even share keeps all its providers, however many others announce themselves, and in any order.
//!
//! Withdrawals are evicted first, as readers want live providers. A copy of a withdrawn announcement can then return
//! until it expires.
//!
//! Records without a sender, which are copies that this node has put or fetched, may have up to half of a key.

use kad_core::{Key, NodeId, Source, eviction_victim};

/// A provider of a key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Provider {
    pub(super) id: NodeId,
    pub(super) source: Source,
    /// Whether the record is a withdrawal.
    pub(super) has_withdrawn: bool,
}

/// The index of the provider to evict; `None` if that is the new one.
pub(super) fn next_evicted(
    key: Key,
    new: Provider,
    stored: impl Iterator<Item = Provider> + Clone,
) -> Option<usize> {
    let all = std::iter::once(new).chain(stored).enumerate();
    let any_has_withdrawn = all.clone().any(|(_, provider)| provider.has_withdrawn);
    let all = all.filter(|(_, provider)| provider.has_withdrawn == any_has_withdrawn);
    let all = all.map(|(n, provider)| (n, provider.source, provider.id.distance(key)));
    eviction_victim(all)?.checked_sub(1)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    const LIMIT: usize = 256;

    /// The providers of a key.
    #[derive(Default)]
    struct Providers(Vec<Provider>);

    impl Providers {
        fn add(&mut self, new: Provider) {
            if self.0.len() < LIMIT {
                self.0.push(new);
            } else if let Some(victim) = next_evicted(Key::default(), new, self.0.iter().copied()) {
                self.0[victim] = new;
            }
        }

        fn count_from(&self, senders: std::ops::Range<u64>) -> usize {
            let is_from = |provider: &&Provider| senders.contains(&provider.source.to_u64());
            self.0.iter().filter(is_from).count()
        }
    }

    /// Returns pseudorandom numbers without repetition.
    fn random() -> impl FnMut() -> u64 {
        let mut state = 1u64;
        move || {
            state = state
                .wrapping_mul(6_364_136_223_846_793_005)
                .wrapping_add(1_442_695_040_888_963_407);
            state.rotate_left(31)
        }
    }

    /// `each` providers from each of these senders. Senders above 1000 are attackers, which choose ids near the key;
    /// other ids are random.
    fn announced(
        random: &mut impl FnMut() -> u64,
        each: usize,
        senders: std::ops::Range<u64>,
    ) -> Vec<Provider> {
        let is_attack = senders.start > 1000;
        let all = senders.flat_map(|sender| std::iter::repeat_n(Source::new(sender), each));
        let id = |bits: u64| NodeId::from_limbs([if is_attack { bits >> 8 } else { bits }, 0, 0, 0]);
        all.map(|source| Provider {
            id: id(random()),
            source,
            has_withdrawn: false,
        })
        .collect()
    }

    #[test]
    fn ten_thousand_providers_from_a_few_address_groups_evict_no_honest_one() {
        for sites in [1, 5] {
            for order in 0..4 {
                let mut random = random();
                let honest = announced(&mut random, 4, 1..51);
                let flood = announced(&mut random, 10_000 / sites as usize, 2001..2001 + sites);
                let mut all = match order {
                    0 | 1 => [honest, flood].concat(),
                    _ => [flood, honest].concat(),
                };
                if order % 2 == 1 {
                    all.sort_by_cached_key(|_| random());
                }
                let mut providers = Providers::default();
                all.into_iter().for_each(|new| providers.add(new));
                assert_eq!(providers.count_from(1..51), 200, "{sites} sites, order {order}");
                assert_eq!(
                    providers.count_from(2001..3000),
                    LIMIT - 200,
                    "the attackers have the rest"
                );
            }
        }
    }

    #[test]
    fn providers_without_a_sender_keep_at_most_half_of_a_key() {
        let mut random = random();
        let mut providers = Providers::default();
        for new in announced(&mut random, 300, 0..1) {
            providers.add(new);
        }
        assert_eq!(providers.count_from(0..1), LIMIT, "there are no others");
        for new in announced(&mut random, 1, 1..201) {
            providers.add(new);
        }
        assert_eq!(providers.count_from(0..1), LIMIT / 2);
        for new in announced(&mut random, 1000, 0..1) {
            providers.add(new);
        }
        assert!(
            providers.count_from(0..1) <= LIMIT / 2 + 1,
            "{}",
            providers.count_from(0..1)
        );
    }

    #[test]
    fn withdrawals_are_evicted_first() {
        let mut random = random();
        let mut withdrawn = announced(&mut random, 4, 1..101);
        withdrawn
            .iter_mut()
            .for_each(|provider| provider.has_withdrawn = true);
        let live = announced(&mut random, 4, 101..151);
        for all in [[live.clone(), withdrawn.clone()], [withdrawn, live]] {
            let mut providers = Providers::default();
            all.concat().into_iter().for_each(|new| providers.add(new));
            assert_eq!(providers.count_from(101..151), 200);
            assert_eq!(
                providers.count_from(1..101),
                LIMIT - 200,
                "while there are no others"
            );
        }
    }

    proptest! {
        #[test]
        fn the_remaining_providers_do_not_depend_on_the_order_of_their_arrival(
            counts in prop::collection::vec(1..40usize, 1..40),
            withdrawn in prop::collection::vec(prop::bool::weighted(0.1), 0..1600),
            seed in any::<u64>(),
        ) {
            let mut random = random();
            let mut all = Vec::new();
            for (sender, count) in counts.iter().enumerate() {
                let sender = sender as u64 + 1;
                all.extend(announced(&mut random, *count, sender..sender + 1));
            }
            for (provider, has_withdrawn) in all.iter_mut().zip(withdrawn) {
                provider.has_withdrawn = has_withdrawn;
            }
            let stay = |all: &[Provider]| {
                let mut providers = Providers::default();
                all.iter().for_each(|&new| providers.add(new));
                // Which of the withdrawals remain may depend on the order.
                providers.0.retain(|provider| !provider.has_withdrawn);
                providers.0.sort_unstable();
                providers.0
            };
            let one = stay(&all);
            all.sort_by_cached_key(|provider| provider.id.to_key().to_limbs()[0].wrapping_mul(seed | 1));
            prop_assert_eq!(stay(&all), one);
        }
    }
}
