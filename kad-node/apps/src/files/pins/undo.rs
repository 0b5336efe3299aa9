//! Undoes the removal of pins, recovers the pins of a stolen member, and ends the undo period early.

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

/// The longest wait for the holders of restored files to serve them again, and the pause between two
/// checks. A holder needs a further round for each level of index nodes that it lacks.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(30);
const RESTORE_INTERVAL: Duration = Duration::from_millis(500);

/// Removed files whose holders are asked at a time.
const PARALLEL_CHECKS: usize = 16;

/// Pins that are added in one commit.
const PINS_PER_COMMIT: usize = 256;

/// The result of [`Pins::recover`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovered {
    /// The number of pins that the member had at the given time. All of them exist now.
    pub pins: u64,
    /// Of these, the pins that had been removed.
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
    /// Undoes the removal of this node's selected pins, and returns them. That is possible for the
    /// [undo period](crate::Apps::undo_period). A restored name is published or followed again.
    ///
    /// What an earlier key of this member or the authority has removed may be a thief's version. It is
    /// restored only by [`PinFilter::Key`], or with the [authority](Self::authority).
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
            // An older version by a valid key would replace the current version by a revoked key.
            let current = self.current_addition(name).await?;
            added.extend(current.filter(|current| self.is_by_revoked_key(&current.pin)));
        }
        self.add_again(added).await?;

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

    /// Leaves out the removals of files that cannot be restored. The members may have collected their
    /// garbage or left, and repair does not spread a removed file.
    pub(super) async fn without_deleted(
        self,
        mut removals: Vec<Removal>,
    ) -> Result<Vec<Removal>, NodeError> {
        let node = self.node;
        // A member that does not answer may have any chunk.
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

    /// Whether no member has the root of a file, or one of a sample of its chunks. The keys are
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

    /// The removed additions that [`restore`](Self::restore) adds again; at least one.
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

    /// After the theft and the revocation of a member, pins again all that the member had at `time`.
    /// Additions and removals count from their arrival at this node, so the thief's clock has no
    /// effect. The versions of that time become newer than any version of the thief. With
    /// `removes_later`, the pins that the revoked key has added since are removed, and can be restored.
    /// All members then delete the entries of that key, which frees their space.
    /// A further call corrects a time that was too early or too late.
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
            mut then,
            mut now,
            later_removed,
        } = node.internals().read_meta(history).await?;

        let pins = then.len() as u64;
        let mut restored = 0;
        let mut added = BTreeSet::new();
        for row in then.keys() {
            let present = now.remove(row).unwrap_or_default();
            restored += u64::from(present.is_empty());
            // A pin is signed again, so that its version counts as that of a valid key.
            if present.iter().all(|pin| self.is_by_revoked_key(pin)) {
                added.insert(*row);
            }
        }
        // The authority has signed the pins that an earlier call with a later time has restored.
        let is_by_authority = |pin: &PinRow| pin.author == Some(authority);
        let mut later = Vec::new();
        for ([_, file], mut pins) in now {
            if pins
                .iter()
                .all(|pin| self.is_by_revoked_key(pin) || is_by_authority(pin))
            {
                pins.sort_by_key(is_by_authority);
                later.extend(pins.pop().map(|pin| (file, pin)));
            }
        }
        for (file, pin) in later.iter().filter(|(_, pin)| is_by_authority(pin)) {
            added.extend(self.supersede(*file, pin, &mut then).await?);
        }
        then.retain(|row, _| added.contains(row));
        self.add_again(then.into_values().collect()).await?;

        let (reader, rows) = (node.clone(), later.clone());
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
            // A member that is cut off would purge the pins that only the other members know.
            if node.shared().is_current() {
                later.retain(|(_, pin)| is_by_authority(pin));
                Box::pin(self.purge_revoked_keys(member)).await?;
            }
            self.remove_all(later).await?;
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

        // The additions of other keys that these keys have removed must stay removed.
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

    /// If a pin is the current version of its name, gives the newest version of that name in `pins` a
    /// higher number, and returns the key of its row.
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

    /// The addition of the current version of a name with its owner.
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

    /// Deletes all that waits for deletion on this node: expired records, and the chunks of removed
    /// pins, whose undo period ends. Other nodes keep their replicas.
    ///
    /// Among members, that includes the chunks of a file that was stored less than 24 hours ago,
    /// although their TTL has not ended. These chunks stay until then while any member's put with a TTL
    /// may have the same chunks, and if no quorum rules that out. In other networks, a chunk that was
    /// stored with peers always stays until its TTL ends.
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

        // Outside a network of members, a TTL is a promise to the peer that has sent the record.
        let ending = if node.is_member() && !Box::pin(node.files().may_have_running_ttl()).await {
            Ending::Early
        } else {
            Ending::Removed
        };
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

    /// Like [`wait_for_file`](Self::wait_for_file), and gives the other members time to serve the files
    /// again. Removes the pins of the files that no member has, as they would keep all members from
    /// deleting anything.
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
                // The pin stays.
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

/// The pins of one owner, by their tags and files.
struct History {
    /// The latest addition of each pin that existed at the given time.
    then: BTreeMap<[Key; 2], Addition>,
    /// The additions of each present pin.
    now: BTreeMap<[Key; 2], Vec<PinRow>>,
    /// The latest removal of each pin that was added since, and is not present.
    later_removed: BTreeMap<[Key; 2], Removal>,
}

impl History {
    /// `time` is a Unix time in seconds. The changes within that second count as earlier.
    fn read(meta: &Meta<'_>, owner: &NameOrId, time: u64) -> Result<Self, StoreError> {
        let row = |addition: &Addition| [addition.pin.tag(), addition.file];
        let mut all = additions::of_owner(meta, owner, usize::MAX)?;
        let mut now = BTreeMap::<_, Vec<_>>::new();
        for addition in &all {
            now.entry(row(addition))
                .or_default()
                .push(addition.pin.clone());
        }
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
