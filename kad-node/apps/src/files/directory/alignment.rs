//! Pads an archive so that the versions of a tree share most of their chunks. Pure code, without
//! disk or network.
//!
//! Without padding, a file that grows shifts all later bytes, and so changes all later chunks. Some
//! entries, the *anchors*, therefore begin at a chunk boundary. After an anchor, a shift is zero or
//! a whole number of chunks. Such a shift keeps the data chunks, but regroups the stripes and
//! changes their parity. A second, sparser set of anchors therefore begins at stripe boundaries.
//!
//! Entries become anchors in the order of the hashes of their paths, unless they are too close to
//! an existing anchor. This bounds the distance between anchors in both directions, and an edit
//! only affects the choice of nearby anchors.

use std::collections::BTreeSet;

/// Bytes of a chunk and of a stripe with the default settings. Other settings work, but share fewer
/// chunks.
const CHUNK: u64 = 256 << 10;
const STRIPE: u64 = 20 * CHUNK;

/// The least distance between anchors, in chunks or stripes. The mean distance is a third more, and
/// an anchor costs half a unit on average, so each set of anchors adds about 3 %. Trees below 3 MiB
/// have no anchors.
const SPACING: u64 = 12;

/// Each byte of padding needs this many bytes of entries. Anchors beyond that budget are not
/// aligned.
const BYTES_PER_PADDING: u64 = 10;

/// An entry in an archive without padding.
#[derive(Clone, Copy)]
pub(super) struct Extent {
    start: u64,
    length: u64,
    rank: u64,
}

impl Extent {
    pub(super) fn new(path: &[u8], start: u64, length: u64) -> Self {
        let rank = bytes::Buf::get_u64_le(&mut &blake3::hash(path).as_bytes()[..]);
        Self {
            start,
            length,
            rank,
        }
    }
}

/// For each of the consecutive extents, the sum of all padding before it.
pub(super) fn shifts(extents: &[Extent]) -> impl Iterator<Item = u64> {
    let total = extents.last().map_or(0, |last| last.start + last.length);
    let levels = [STRIPE, CHUNK].map(|unit| (unit, anchors(extents, total, SPACING * unit)));
    let mut shift = 0;
    extents.iter().map(move |extent| {
        if let Some((unit, _)) = levels
            .iter()
            .find(|(_, anchors)| anchors.contains(&extent.start))
        {
            let needed = (extent.start + shift).next_multiple_of(*unit) - extent.start;
            if needed <= total / BYTES_PER_PADDING {
                shift = needed;
            }
        }
        shift
    })
}

/// The offset of an entry that was planned at `planned`, if the entries before it end at `end`. They
/// may have changed since the plan. An anchor stays at a boundary.
pub(super) fn realign(planned: u64, end: u64) -> u64 {
    let unit = [STRIPE, CHUNK]
        .into_iter()
        .find(|unit| planned.is_multiple_of(*unit));
    unit.map_or(end, |unit| end.next_multiple_of(unit))
}

/// The unpadded offsets of anchors that are `distance` bytes apart, and of both ends.
fn anchors(extents: &[Extent], total: u64, distance: u64) -> BTreeSet<u64> {
    // A long entry cannot contain an anchor, so any shift would change all of it.
    let long = extents.iter().filter(|extent| extent.length >= distance);
    let mut anchors: BTreeSet<u64> = long.map(|extent| extent.start).chain([0, total]).collect();
    let mut candidates: Vec<&Extent> = extents.iter().collect();
    candidates.sort_by_key(|extent| extent.rank);
    for &Extent { start, .. } in candidates {
        let nearby = start.saturating_sub(distance)..start + distance;
        if anchors.range(nearby).next().is_none() {
            anchors.insert(start);
        }
    }
    anchors
}

#[cfg(test)]
mod tests {
    use super::*;

    const PARITY: usize = 5;
    const CENTRAL_DIRECTORY: u64 = 500_000;

    fn offsets(seed: u64, lengths: &[u64]) -> Vec<u64> {
        let mut extents = Vec::new();
        let mut start = 0;
        for (index, &length) in lengths.iter().enumerate() {
            extents.push(Extent::new(
                format!("{seed}/{index}").as_bytes(),
                start,
                length,
            ));
            start += length;
        }
        shifts(&extents)
            .zip(&extents)
            .map(|(shift, extent)| extent.start + shift)
            .collect()
    }

    /// 5,000 lengths that add up to 500 MB: equal, uniform, or dominated by ever fewer files.
    fn lengths(seed: u64) -> Vec<u64> {
        let exponent = [0, 1, 8, 60, 400][seed as usize % 5];
        let random = |index| {
            Extent::new(format!("{seed} {index}").as_bytes(), 0, 0).rank as f64 / u64::MAX as f64
        };
        let weights: Vec<f64> = (0..5000)
            .map(|index| random(index).powi(exponent))
            .collect();
        let scale = 499e6 / weights.iter().sum::<f64>();
        weights
            .iter()
            .map(|weight| 200 + (weight * scale) as u64)
            .collect()
    }

    /// Describes each chunk by the number, length and relative offset of its entries.
    fn chunks(seed: u64, lengths: &[u64]) -> Vec<Vec<(usize, u64, u64)>> {
        let mut chunks = Vec::new();
        for (index, (start, &length)) in offsets(seed, lengths).into_iter().zip(lengths).enumerate()
        {
            chunks.resize((start + length).div_ceil(CHUNK) as usize, Vec::new());
            for chunk in start / CHUNK..chunks.len() as u64 {
                chunks[chunk as usize].push((index, length, start.wrapping_sub(chunk * CHUNK)));
            }
        }
        chunks
    }

    fn count_new<T: Ord>(old: &[T], new: &[T], group: u64) -> usize {
        let known: BTreeSet<_> = old.chunks(group as usize).collect();
        new.chunks(group as usize)
            .filter(|group| !known.contains(group))
            .count()
    }

    #[test]
    fn a_growing_file_changes_at_most_a_tenth_of_data_and_parity() {
        for seed in 0..25 {
            let mut lengths = lengths(seed);
            lengths[3] = 2000;
            lengths.push(CENTRAL_DIRECTORY);
            let old = chunks(seed, &lengths);
            assert!(old.len() as u64 * CHUNK <= 550_000_000, "seed {seed}");
            lengths[5000] += 1;
            // The second growth always crosses a chunk boundary.
            for growth in [1000, CHUNK + 1000] {
                lengths[3] = 2000 + growth;
                let new = chunks(seed, &lengths);
                let sent =
                    count_new(&old, &new, 1) + PARITY * count_new(&old, &new, STRIPE / CHUNK);
                let all = new.len() + PARITY * new.len().div_ceil((STRIPE / CHUNK) as usize);
                assert!(
                    sent * 10 <= all,
                    "seed {seed}, growth {growth}: {sent} of {all} chunks"
                );
            }
        }
    }

    #[test]
    fn a_small_tree_has_no_padding() {
        assert_eq!(offsets(0, &[20_000; 300])[299], 299 * 20_000);
    }

    #[test]
    fn long_entries_are_aligned_within_the_budget() {
        assert_eq!(offsets(0, &[100, 4 << 20, 100 << 20]), [0, CHUNK, STRIPE]);
        let worst = SPACING * CHUNK + 1;
        assert!(offsets(0, &[worst; 500])[499] <= 549 * worst);
    }
}
