//! Saves the timed bans of a node for its next start.

use std::collections::BTreeMap;
use std::time::Duration;

use kad_core::UnixTime;
use kad_net::admission::Gate;

use crate::storage::Storage;
use crate::storage::saved_state::{Document, SavedState};

/// The end of each ban in seconds since the Unix epoch, by its target as text.
type SavedBans = BTreeMap<String, u64>;

/// Applies the saved bans that have not ended. Blocks.
pub(crate) fn load(saved: &SavedState, gate: &Gate, now: UnixTime) {
    let document = Document::Bans.name();
    let bans = saved
        .read::<SavedBans>(Document::Bans)
        .unwrap_or_else(|error| {
            tracing::warn!(document, %error, "the saved bans cannot be read, and do not apply");
            None
        });
    for (target, end) in bans.into_iter().flatten() {
        let remaining = Duration::from_secs(UnixTime::from_secs(end).secs_since(now));
        let applies = target
            .parse()
            .is_ok_and(|target| remaining.is_zero() || gate.ban(target, remaining).is_ok());
        if !applies {
            tracing::warn!(
                document,
                target,
                "a saved ban is invalid or beyond the limit, and does not apply"
            );
        }
    }
}

/// Replaces the saved bans with the timed bans of the gate. Blocks.
pub(crate) fn save(saved: &SavedState, storage: &Storage, gate: &Gate, now: UnixTime) {
    // Under the lock, so that the last writer has the latest list.
    let _guard = saved.lock();
    let bans = gate.bans().into_iter();
    let bans: SavedBans = bans
        .map(|(target, remaining)| (target.to_string(), end_of(remaining, now).as_secs()))
        .collect();
    saved.write_file(Document::Bans, &bans);
    saved.write_row(storage, Document::Bans, &bans);
}

/// The end of a ban, rounded up to a second.
pub(crate) fn end_of(remaining: Duration, now: UnixTime) -> UnixTime {
    now + remaining.saturating_add(Duration::from_nanos(999_999_999))
}
