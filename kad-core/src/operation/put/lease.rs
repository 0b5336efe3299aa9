//! What a put does to the lease of its slot.

use super::attempt::Attempt;
use crate::Kind;
use crate::interface::draft::Draft;
use crate::interface::put_error::PutErrorKind;
use crate::quorum::Reason;

/// The effect of a successful put on the lease of its slot.
///
/// If this node is not a holder, its store never sees a new version that is not leased. It would
/// keep republishing the old version, unless the put ends that lease or takes it over.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LeaseChange {
    /// The new version is leased.
    Take,
    /// The new version is permanent, or a pair that is not leased, so the lease of an earlier version ends.
    End,
    /// A new announcement takes over the lease, if there is one. The old announcement would otherwise
    /// return once the new announcement has expired.
    Inherit,
    /// No lease is affected, or the store handles it: a signed record outlives its predecessor, so the
    /// lease of the predecessor finds it.
    None,
}

impl LeaseChange {
    pub(super) fn of(attempt: &Attempt) -> Self {
        // A client may have replayed the leased version itself.
        let replaces_pair =
            attempt.record.kind() == Kind::KeyValue && attempt.options.client.is_none();
        let is_kept = attempt.options.keep.is_some() || attempt.record.has_horizon();
        if attempt.lifetime.is_permanent() {
            Self::End
        } else if attempt.republishes() && (is_kept || !attempt.record.is_tombstone()) {
            Self::Take
        } else if replaces_pair && !attempt.republishes() {
            Self::End
        } else if matches!(attempt.draft, Draft::Provider { .. }) {
            Self::Inherit
        } else {
            Self::None
        }
    }
}

/// Whether a put that has ended must end a lease that it has replaced, or has taken in vain.
/// `was_leased` says whether the slot had a lease before.
pub(super) fn ends_lease(
    attempt: &Attempt,
    error: Option<&PutErrorKind>,
    was_leased: bool,
) -> bool {
    let change = LeaseChange::of(attempt);
    match error {
        None => change == LeaseChange::End && was_leased,
        // Keep the new lease, because the pair may spread despite the error and end the previous
        // writer's lease. Without a lease on either version, the key would be lost.
        Some(error) if attempt.sets_pair() && !is_refused_for_good(error) => false,
        Some(_) => change == LeaseChange::Take && attempt.sent > 0 && !was_leased,
    }
}

/// Whether all peers have refused a record, and will refuse it again.
fn is_refused_for_good(error: &PutErrorKind) -> bool {
    let PutErrorKind::QuorumNotMet { shortfall, .. } = error else {
        return false;
    };
    shortfall.cause.is_some_and(|cause| {
        cause.is_unanimous
            && matches!(
                cause.reason,
                Reason::Denied | Reason::Invalid | Reason::UnknownKind
            )
    })
}
