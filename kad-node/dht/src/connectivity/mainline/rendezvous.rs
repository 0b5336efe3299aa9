//! Where the nodes of a network meet in the Mainline DHT.

use kad_core::crypto::{self, Domain};
use kad_core::mainline::Id;
use kad_core::{Key, NetworkId, UnixTime};

const DAY: u64 = 24 * 3600;

/// Seconds before and after a change of the info hash in which both are used. Clocks may differ by
/// this much.
const OVERLAP: u64 = 3600;

/// Bytes of the salt of peer records.
const SALT_BYTES: usize = 16;

/// Derives info hashes and the salt, which Mainline nodes see, from what only the nodes of this
/// network know.
pub(crate) struct Rendezvous {
    /// The id of the network, or the seed of a closed network.
    seed: [u8; 32],
}

impl Rendezvous {
    pub(crate) fn new(network: NetworkId, seed: Option<[u8; 32]>) -> Self {
        let seed = seed.unwrap_or(*network.as_bytes());
        Self { seed }
    }

    /// The one or two current info hashes. They change at another time of day for each network.
    pub(super) fn info_hashes(&self, now: UnixTime) -> Vec<Id> {
        // Handshakes show the first bytes of the id, so the last ones decide.
        let shift = Key::from_bytes(self.seed).to_limbs()[3] % DAY;
        let shifted = now.as_secs().saturating_add(shift);
        let days = shifted.saturating_sub(OVERLAP) / DAY..=shifted.saturating_add(OVERLAP) / DAY;
        let hash = |day: u64| {
            crypto::hash(
                Domain::MainlineRendezvous,
                &[&self.seed, &day.to_be_bytes()],
            )
        };
        days.map(|day| Id::of_key(Key::from_bytes(hash(day))))
            .collect()
    }

    /// The salt of the items with peer records.
    pub(super) fn salt(&self) -> Vec<u8> {
        crypto::hash(Domain::MainlineSalt, &[&self.seed])[..SALT_BYTES].to_vec()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use kad_core::Parameters;

    use super::*;

    const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

    fn network(name: &str) -> NetworkId {
        NetworkId::new(name, &Parameters::default())
    }

    #[test]
    fn info_hash_and_salt_depend_on_all_of_the_name_all_of_the_id_and_the_seed() {
        let name = "a name that only members know";
        let mut all = vec![Rendezvous::new(network(name), None)];
        for index in 0..name.len() {
            let other = format!("{}#{}", &name[..index], &name[index + 1..]);
            all.push(Rendezvous::new(network(&other), None));
        }
        for index in 0..32 {
            let mut seed = all[0].seed;
            seed[index] ^= 1;
            all.push(Rendezvous { seed });
        }
        for seed in [[1; 32], [2; 32]] {
            all.push(Rendezvous::new(network(name), Some(seed)));
        }
        let hashes: BTreeSet<_> = all.iter().map(|one| one.info_hashes(NOW)[0]).collect();
        let salts: BTreeSet<_> = all.iter().map(Rendezvous::salt).collect();
        assert_eq!((hashes.len(), salts.len()), (all.len(), all.len()));
    }

    #[test]
    fn the_default_network_has_the_documented_info_hash_and_salt() {
        let rendezvous = Rendezvous::new(network("nautilus"), None);
        let path = concat!(
            env!("CARGO_MANIFEST_DIR"),
            "/../../docs/reference/protocol.md"
        );
        let guide = std::fs::read_to_string(path).unwrap();
        let salt: String = rendezvous
            .salt()
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        assert!(
            guide.contains(&format!("`{}`", rendezvous.info_hashes(NOW)[0]))
                && guide.contains(&format!("`{salt}`"))
        );
    }

    #[test]
    fn clocks_an_hour_apart_share_an_info_hash_and_days_apart_do_not() {
        let rendezvous = Rendezvous::new(network("test"), None);
        let meet = |at: UnixTime, later: u64| {
            let others = rendezvous.info_hashes(at + Duration::from_secs(later));
            rendezvous
                .info_hashes(at)
                .iter()
                .any(|hash| others.contains(hash))
        };
        for minute in 0..24 * 60 {
            let at = NOW + Duration::from_secs(60 * minute);
            assert!(meet(at, OVERLAP) && !meet(at, DAY + 2 * OVERLAP));
        }
    }
}
