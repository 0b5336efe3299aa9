//! Restores removed pins, recovers from a stolen member key, and collects garbage.
//!
//! When a pin is removed, the node remembers its *addition* (the operation that created the pin)
//! and keeps the file's data for the undo period. Three operations build on that history:
//!
//! - `restore` adds removed pins again.
//! - `recover` reconstructs a member's pins as of a given time, signs them again with a valid key,
//!   and optionally removes what the thief has added since.
//! - `collect_garbage` ends the undo period early to free the space.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use kad_core::{Key, Keypair, UnixTime};
use kad_dht::NodeError;
use kad_dht::unstable::{Check, HolderCounter};
use kad_store::{Meta, Store, StoreError};
use tokio::time::{Instant, sleep};

use super::{Pin, PinError, PinFilter, PinState, Pins, Queue, list, pinner};
use crate::files::tables::leases::{Ending, RECORDS};
use crate::files::tables::removals::{self, Addition, Removal};
use crate::files::tables::{ASIDE, PAGE_SIZE, PinRow, additions};
use crate::files::{Name, Progress};
use crate::members::shared_set::entry::Author;
use crate::members::shared_set::purge;
use crate::members::{MemberName, NameOrId};

/// How long to wait for the holders to serve restored files again, and how often to check. A holder
/// needs an extra round for each level of index nodes that it lacks.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(30);
const RESTORE_INTERVAL: Duration = Duration::from_millis(500);

/// The number of removed files that are checked concurrently.
const PARALLEL_CHECKS: usize = 16;

/// Pins that are added in one commit.
const PINS_PER_COMMIT: usize = 256;

/// The result of [`Pins::recover`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovered {
    /// The number of pins that the member had at the given time. All of them exist now.
    pub pins: u64,
    /// How many of those pins had been removed and were restored.
    pub restored: u64,
    /// The pins that a revoked key of the member has added since, as they were before this call.
    pub later: Vec<Pin>,
    /// The pins that were added since and were removed before this call. They stay removed.
    pub later_removed: Vec<Pin>,
    /// Whether the time is before the undo period, so that this node may have forgotten removals.
    pub is_beyond_undo_period: bool,
}

/// The result of [`Pins::collect_garbage`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Collected {
    /// The bytes that no longer count towards the limit of the store.
    pub freed_bytes: u64,
    /// The removed pins that this node can no longer restore.
    pub pins: Vec<Pin>,
}

impl Pins<'_> {
    /// Restores this node's removed pins that match `filter`, and returns them. Pins can be
    /// restored during the [undo period](crate::Apps::undo_period). A restored name is published or
    /// followed again.
    ///
    /// A pin that was removed by the authority, or by an earlier key of this member, may have been
    /// added by a thief. It is therefore restored only if it is selected with [`PinFilter::Key`],
    /// or if the handle has the [authority](Self::authority).
    ///
    /// # Errors
    /// [`PinError::NotPinned`] if there are no such pins, [`PinError::OtherOwner`], and otherwise as
    /// for [`add`](Self::add). After [`PinError::Get`], the pins of a file that no member has stay
    /// removed. After [`PinError::Incomplete`] the pins are restored, but the holders of some chunks
    /// have deleted them or do not answer.
    ///
    /// # Cancel safety
    /// After dropping the future, some of the pins may be restored.
    pub async fn restore(self, filter: PinFilter) -> Result<Vec<Pin>, PinError> {
        self.refresh().await?;
        let pins = self.restorable(filter).await?;
        let mut names = BTreeMap::new();
        for Addition { pin, .. } in &pins {
            names.extend(pin.name().map(|name| (pin.tag(), name)));
        }

        let mut added = pins.clone();
        for name in names.values() {
            // Versions signed by a valid key outrank versions signed by a revoked key. If a revoked
            // key signed the current version, sign it again, or a restored older version would
            // displace it.
            let current = self.current_addition(name).await?;
            added.extend(current.filter(|current| self.is_by_revoked_key(&current.pin)));
        }
        self.add_again(added).await?;

        // The pins are back even if a file is incomplete, so resume the names before returning an
        // error.
        let pins = Vec::from_iter(pins.into_iter().map(|added| (added.file, added.pin)));
        let verified = self.wait_for_restored(&pins, &mut |_| ()).await;
        for name in names.values() {
            Box::pin(self.names().resume(name)).await?;
        }
        verified?;

        let mut restored = Vec::new();
        for (file, pin) in pins {
            restored.push(self.get(file, &pin).await?);
        }
        Ok(restored)
    }

    /// Filters out the removals whose files no longer exist. That happens when members collect
    /// garbage or leave, because repair does not replicate a removed file.
    pub(super) async fn without_deleted(
        self,
        mut removals: Vec<Removal>,
    ) -> Result<Vec<Removal>, NodeError> {
        let node = self.node;
        // A file is known to be gone only if every member answers, since an unreachable member
        // could hold any chunk.
        if !node.is_member()
            || removals.is_empty()
            || node.members().is_isolated()
            || node.internals().count_unreachable().await? > 0
        {
            return Ok(removals);
        }

        let counter = &HolderCounter::new(node, Check::Undeleted, 1);
        let files = BTreeSet::from_iter(removals.iter().map(|removal| removal.addition.file));
        let check =
            |file| async move { Ok::<_, NodeError>((file, self.is_deleted(file, counter).await?)) };
        let checks = stream::iter(files)
            .map(check)
            .buffer_unordered(PARALLEL_CHECKS);
        let is_deleted: BTreeMap<Key, bool> = checks.try_collect().await?;
        removals.retain(|removal| !is_deleted[&removal.addition.file]);
        Ok(removals)
    }

    /// Whether the root of a file, or any chunk in a sample, is missing from all members. Keys are
    /// hashes, so the first keys of the lease are a random sample.
    async fn is_deleted(self, file: Key, counter: &HolderCounter<'_>) -> Result<bool, NodeError> {
        let rows = self
            .node
            .internals()
            .read_meta(move |meta| match ASIDE.get(meta, [file])? {
                Some(row) => {
                    RECORDS.list(meta, &[row.lease], None, Check::Undeleted.max_keys() - 1)
                }
                None => Ok(Vec::new()),
            });
        let mut keys = BTreeSet::from([file]);
        keys.extend(rows.await?.into_iter().map(|([_, key], ())| key));

        let keys = Vec::from_iter(keys);
        let counts = counter.count(&keys).await?;
        Ok(counts.iter().any(|count| count.holders + count.failed == 0))
    }

    /// Returns the removed additions that [`restore`](Self::restore) should add again. Fails if
    /// there are none.
    async fn restorable(self, filter: PinFilter) -> Result<Vec<Addition>, PinError> {
        let is_explicit = matches!(filter, PinFilter::Key(_)) || self.authority.is_some();
        let (removed, _) = self.removals(filter, None, usize::MAX).await?;

        let mut pins = Vec::new();
        let mut refusal = PinError::NotPinned;
        for Removal {
            addition, remover, ..
        } in removed
        {
            let is_wanted = is_explicit || remover.is_none_or(|id| id == self.node.id());
            match self.check_owner(addition.pin.owner.as_ref()) {
                Ok(()) => pins.extend(is_wanted.then_some(addition)),
                Err(error) => refusal = error,
            }
        }

        if pins.is_empty() {
            return Err(refusal);
        }
        Ok(pins)
    }

    /// Restores the pins that a member had at `time`, after its key was stolen and revoked.
    ///
    /// Additions and removals are dated by their arrival at this node, so the thief cannot backdate
    /// them. The restored versions of a name become newer than any version that the thief has
    /// published. If `time` turns out to be too early or too late, call this method again.
    ///
    /// With `removes_later`, the pins that the revoked key added after `time` are removed, but
    /// remain restorable. All members then delete that key's entries, which frees their space.
    ///
    /// The handle needs the [authority](Self::authority). Only removals within the
    /// [undo period](crate::Apps::undo_period) are undone. The call does not wait for the files:
    /// [`Diagnostics::health`](kad_dht::diagnostics::Diagnostics::health) reports any that are
    /// lost.
    ///
    /// # Errors
    /// [`PinError::NotRevoked`], [`PinError::UnknownTime`], [`PinError::OtherOwner`] without the
    /// authority, [`PinError::TooMany`], or [`PinError::Node`] if the store fails.
    ///
    /// # Cancel safety
    /// After dropping the future, some of the pins may be restored. The call can be repeated.
    pub async fn recover(
        self,
        member: &MemberName,
        time: UnixTime,
        removes_later: bool,
    ) -> Result<Recovered, PinError> {
        let node = self.node;
        self.refresh().await?;

        if node.members().revoked_keys(member).is_empty() {
            return Err(PinError::NotRevoked(member.clone()));
        }
        let Some(authority) = self.authority.map(Keypair::node_id) else {
            return Err(PinError::OtherOwner(member.clone()));
        };
        let known_since = node.shared().known_since().await?;
        let is_known = known_since.is_some_and(|since| since <= time);
        if !is_known || time.as_secs() > node.now().as_secs() {
            return Err(PinError::UnknownTime);
        }

        let owner = NameOrId::from(member.clone());
        let history = move |meta: &Meta<'_>| History::read(meta, &owner, time.as_secs());
        let History {
            then: mut past_pins,
            now: mut current_pins,
            later_removed,
        } = node.internals().read_meta(history).await?;

        // Choose which of the past pins to sign again. Each past pin is also taken out of
        // `current_pins`, which leaves only the pins that were added after `time`.
        let pins = past_pins.len() as u64;
        let mut restored = 0;
        let mut to_sign = BTreeSet::new();
        for row in past_pins.keys() {
            let present = current_pins.remove(row).unwrap_or_default();
            restored += u64::from(present.is_empty());

            // Sign the pin again if it was removed, or if only revoked keys have signed it. A
            // version signed by a valid key outranks all of the thief's versions.
            if present.iter().all(|pin| self.is_by_revoked_key(pin)) {
                to_sign.insert(*row);
            }
        }

        // Collect the later pins that may be the thief's. They include pins signed by the
        // authority, which a previous call restored if its `time` was too late. A pin that the
        // member's new key has signed is left alone.
        let is_by_authority = |pin: &PinRow| pin.author == Some(authority);
        let mut later_pins = Vec::new();
        for ([_, file], mut pins) in current_pins {
            if pins
                .iter()
                .all(|pin| self.is_by_revoked_key(pin) || is_by_authority(pin))
            {
                // Prefer the authority's addition, which needs special handling below.
                pins.sort_by_key(is_by_authority);
                later_pins.extend(pins.pop().map(|pin| (file, pin)));
            }
        }

        // The authority's key is valid, so a new signature is not enough to outrank a version that
        // the authority restored by mistake. The past version needs a higher number too.
        for (file, pin) in later_pins.iter().filter(|(_, pin)| is_by_authority(pin)) {
            to_sign.extend(self.supersede(*file, pin, &mut past_pins).await?);
        }
        past_pins.retain(|row, _| to_sign.contains(row));
        self.add_again(past_pins.into_values().collect()).await?;

        // Describe the later pins now, before they are removed.
        let reader = node.clone();
        let rows = later_pins.clone();
        let described = node.internals().read_meta(move |meta| {
            let describe = |(file, pin)| list::describe(meta, &reader, file, pin);
            rows.into_iter().map(describe).collect()
        });
        let describe_removal = |removal| list::describe_removal(node, removal);
        let recovered = Recovered {
            pins,
            restored,
            later: described.await?,
            later_removed: later_removed.into_values().map(describe_removal).collect(),
            is_beyond_undo_period: time + node.files_state().undo_period < node.now(),
        };

        if removes_later {
            // Purging deletes everything that the revoked keys have signed, so only the authority's
            // pins are left to remove. An isolated member must not purge, because that would also
            // delete pins that it has not seen and so has not signed again.
            if node.shared().is_current() {
                later_pins.retain(|(_, pin)| is_by_authority(pin));
                Box::pin(self.purge_revoked_keys(member)).await?;
            }
            self.remove_all(later_pins).await?;
        }

        Ok(recovered)
    }

    /// Deletes the entries of the revoked keys of a member on all members. The pins that should stay
    /// must have been signed again.
    async fn purge_revoked_keys(self, member: &MemberName) -> Result<(), PinError> {
        let Some(authority) = self.authority else {
            return Err(PinError::OtherOwner(member.clone()));
        };
        let node = self.node;
        let keys = node.members().revoked_keys(member);

        // The purge also deletes the removals that the revoked keys have signed. Where they removed
        // another key's addition, repeat the removal as the authority so that it stays in effect.
        let reader = node.internals().reader().clone();
        let removers = keys.clone();
        let find = move || additions::of_others_removed_by(&reader, &removers);
        let ids = node
            .internals()
            .environment()
            .blocking(find)
            .await?
            .map_err(NodeError::from)?;

        let author = Author::of_authority(authority, member.clone(), node.rules());
        for page in ids.chunks(PINS_PER_COMMIT) {
            let page = page.to_vec();
            let author = author.clone();
            self.edit_and_share(Queue::Removals, move |editor| {
                editor.remove_ids(&author, &page)
            })
            .await?;
        }

        Ok(purge::announce(node, &author, &keys).await?)
    }

    /// Makes a version in `pins` outrank `pin`, if `pin` is the current version of its name.
    ///
    /// Renumbers the newest version of that name in `pins` to follow `pin`, and returns its
    /// `[tag, file]` key.
    async fn supersede(
        self,
        file: Key,
        pin: &PinRow,
        pins: &mut BTreeMap<[Key; 2], Addition>,
    ) -> Result<Option<[Key; 2]>, NodeError> {
        let Some(name) = pin.name() else {
            return Ok(None);
        };
        let current = self.current_addition(&name).await?;
        if current.is_none_or(|current| current.file != file) {
            return Ok(None);
        }

        let tag = pin.tag();
        let versions = pins.iter_mut().filter(|([other, _], _)| *other == tag);
        let newest = versions.max_by_key(|(_, addition)| addition.pin.version);
        Ok(newest.map(|(row, addition)| {
            addition.pin.version = pin.version.map(|version| version.saturating_add(1));
            *row
        }))
    }

    /// Returns the addition that created the current version of a qualified name.
    async fn current_addition(self, name: &Name) -> Result<Option<Addition>, NodeError> {
        let Some((file, pin)) = self.names().versions(name).await?.into_iter().next() else {
            return Ok(None);
        };
        let all = self
            .node
            .internals()
            .read_meta(move |meta| additions::of_pin(meta, file, &pin));
        Ok(all.await?.pop().map(|(_, addition)| addition))
    }

    /// Deletes this node's expired records and the chunks of removed pins, which ends their undo
    /// period. Other nodes keep their replicas.
    ///
    /// A member also deletes the chunks of a removed file that was stored less than 24 hours ago,
    /// although their TTL has not ended. It does so only if a quorum confirms that no file stored
    /// with a TTL is still live, because that file could share the chunks. In other networks, a
    /// chunk that was stored with peers is always kept until its TTL ends.
    ///
    /// # Errors
    /// [`PinError::MayLackPins`] unless `is_forced`; nothing was deleted. [`PinError::Node`] if the
    /// store fails.
    ///
    /// # Cancel safety
    /// After dropping the future, the node may delete the rest in the background.
    pub async fn collect_garbage(self, is_forced: bool) -> Result<Collected, PinError> {
        let node = self.node;
        let storage = node.internals().storage();
        if !is_forced {
            self.refresh().await?;
            self.wait_for_new_pins().await?;
            if !storage.may_delete().await? {
                return Err(PinError::MayLackPins);
            }
        }

        let before = storage.stats().counted_bytes;
        let (removed, _) = self.removals(PinFilter::All, None, usize::MAX).await?;
        let mut pins = Vec::new();
        for removal in removed {
            let mut pin = list::describe_removal(node, removal);
            if let PinState::Removed { until, .. } = &mut pin.state {
                *until = node.now();
            }
            pins.push(pin);
        }

        // Only a member may delete chunks before their TTL ends. In other networks, the peer that
        // sent a record relies on its TTL.
        let ending = if node.is_member() && !Box::pin(node.files().may_have_running_ttl()).await {
            Ending::Early
        } else {
            Ending::Removed
        };

        // Forget the removals, release the leases that were kept for them, and then delete the
        // expired records.
        let forget = move |store: &mut Store| {
            store.update_meta(|meta| removals::forget_page(meta, u64::MAX, ending))
        };
        let mut is_done = false;
        while !is_done {
            is_done = storage.shrink(forget).await?;
        }
        pinner::release_removed(node).await?;
        let now = node.now();
        let mut deleted = PAGE_SIZE;
        while deleted == PAGE_SIZE {
            deleted = storage
                .shrink(move |store| store.expire(now, PAGE_SIZE))
                .await?;
        }

        let freed_bytes = before.saturating_sub(storage.stats().counted_bytes);
        Ok(Collected { freed_bytes, pins })
    }

    /// Like [`wait_for_file`](Self::wait_for_file), but retries to give the other members time to
    /// serve the restored files again.
    ///
    /// If no member has a file, its pins are removed again. A pinned file whose chunks cannot be
    /// listed would keep every member from deleting expired records.
    pub(super) async fn wait_for_restored(
        self,
        pins: &[(Key, PinRow)],
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), PinError> {
        let is_member = self.node.is_member();
        let deadline = Instant::now() + RESTORE_TIMEOUT;
        let mut result = Ok(());

        for file in BTreeSet::from_iter(pins.iter().map(|(file, _)| *file)) {
            let mut verified = self.wait_for_file(file, progress).await;
            while is_member && is_unavailable(&verified) && Instant::now() < deadline {
                sleep(RESTORE_INTERVAL).await;
                verified = self.wait_for_file(file, progress).await;
            }

            let is_gone = is_member && is_unavailable(&verified);
            result = result.and(match verified {
                Err(PinError::Get(error)) if is_gone => {
                    let of_file = pins.iter().filter(|(other, _)| *other == file);
                    self.remove_all(of_file.cloned().collect()).await?;
                    Err(PinError::Get(error))
                }
                // Report `Incomplete`, because the pin is kept and the node keeps trying.
                Err(PinError::Get(error)) => Err(PinError::Incomplete(error)),
                verified => verified,
            });
        }
        result
    }

    async fn add_again(self, additions: Vec<Addition>) -> Result<(), PinError> {
        for page in additions.chunks(PINS_PER_COMMIT) {
            let page = page.to_vec();
            let edited = self.edit_and_share(Queue::Writes, move |editor| {
                page.into_iter()
                    .try_for_each(|added| editor.add_again(added))
            });
            edited.await?;
        }
        Ok(())
    }

    fn is_by_revoked_key(self, pin: &PinRow) -> bool {
        let members = self.node.members();
        pin.author.is_some_and(|author| members.is_revoked(author))
    }
}

fn is_unavailable(verified: &Result<(), PinError>) -> bool {
    let is_missing = matches!(verified, Err(PinError::Get(_) | PinError::Incomplete(_)));
    is_missing && !super::is_too_large(verified)
}

/// One owner's pins at a past time and now, keyed by `[tag, file]`.
struct History {
    /// The latest addition of each pin that existed at the given time.
    then: BTreeMap<[Key; 2], Addition>,
    /// The additions of each present pin.
    now: BTreeMap<[Key; 2], Vec<PinRow>>,
    /// The latest removal of each pin that was both added and removed after the given time.
    later_removed: BTreeMap<[Key; 2], Removal>,
}

impl History {
    /// Reconstructs the pins of `owner` at `time`, a Unix time in seconds. Changes made during that
    /// second count as already applied.
    fn read(meta: &Meta<'_>, owner: &NameOrId, time: u64) -> Result<Self, StoreError> {
        let row = |addition: &Addition| [addition.pin.tag(), addition.file];
        let mut all = additions::of_owner(meta, owner, usize::MAX)?;
        let mut now = BTreeMap::<_, Vec<_>>::new();
        for addition in &all {
            now.entry(row(addition))
                .or_default()
                .push(addition.pin.clone());
        }

        // An addition existed at `time` if it had arrived by then, and either still exists or was
        // removed later. Sorting makes the latest addition of each pin win in the map.
        let mut removed = removals::find(meta, |removal| {
            removal.removed > time && removal.addition.pin.owner.as_ref() == Some(owner)
        })?;
        all.extend(removed.iter().map(|removal| removal.addition.clone()));
        all.retain(|addition| addition.arrived <= time);
        all.sort_by_key(|addition| (addition.arrived, addition.pin.version));
        let then = BTreeMap::from_iter(all.into_iter().map(|addition| (row(&addition), addition)));

        removed.sort_by_key(|removal| removal.removed);
        let later_removed = removed
            .into_iter()
            .map(|removal| (row(&removal.addition), removal))
            .filter(|(row, _)| !then.contains_key(row) && !now.contains_key(row))
            .collect();
        Ok(Self {
            then,
            now,
            later_removed,
        })
    }
}
