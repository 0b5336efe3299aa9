//! Undoes the removal of pins, recovers the pins of a stolen member, and ends the undo period early.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kad_core::{Key, UnixTime};
use kad_net::WireAddress;
use kad_store::{Meta, Store, StoreError};
use tokio::time::{Instant, sleep};

use super::{Pin, PinError, PinFilter, PinState, Pins, Queue, list, pinner};
use crate::files::Progress;
use crate::files::tables::leases::Ending;
use crate::files::tables::removals::{self, Addition};
use crate::files::tables::{PAGE_SIZE, PinRow, additions};
use crate::members::{MemberName, NameOrId};

/// The longest wait for the holders of restored files to serve them again, and the pause between two
/// checks. A holder needs a further round for each level of index nodes that it lacks.
const RESTORE_TIMEOUT: Duration = Duration::from_secs(30);
const RESTORE_INTERVAL: Duration = Duration::from_millis(500);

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
    /// The other pins that a revoked key of the member has added, as they were before this call.
    pub later: Vec<Pin>,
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

impl<A: WireAddress> Pins<'_, A> {
    /// Undoes the removal of this node's selected pins, and returns them. That is possible for the
    /// [undo period](crate::Builder::undo_period). A restored name is published or followed again.
    ///
    /// # Errors
    /// [`PinError::NotPinned`] if there are no such pins, [`PinError::OtherOwner`], and otherwise as
    /// for [`add`](Self::add). After [`PinError::Incomplete`] all pins are restored, but the holders of
    /// a file have deleted it or do not answer.
    ///
    /// # Cancel safety
    /// After dropping the future, some of the pins may be restored.
    pub async fn restore(self, filter: PinFilter) -> Result<Vec<Pin>, PinError> {
        self.refresh().await?;
        let (removed, _) = self.removals(filter, None, usize::MAX).await?;
        let additions = removed.into_iter().map(|removal| removal.addition);
        let mut pins = Vec::new();
        let mut refusal = PinError::NotPinned;
        for addition in additions {
            match self.check_owner(addition.pin.owner.as_ref()) {
                Ok(()) => pins.push(addition),
                Err(error) => refusal = error,
            }
        }
        if pins.is_empty() {
            return Err(refusal);
        }
        let mut names = BTreeMap::new();
        for Addition { pin, .. } in &pins {
            names.extend(pin.name().map(|name| (pin.tag(), name)));
        }
        let mut added = pins.clone();
        for name in names.values() {
            // An older version by a valid key would replace the current version by a revoked key.
            let current = self.names().versions(name).await?.into_iter().next();
            let inherited = current.filter(|(_, pin)| self.is_by_revoked_key(pin));
            added.extend(inherited.map(|(file, pin)| Addition {
                file,
                pin,
                bytes: None,
                arrived: 0,
            }));
        }
        self.add_again(added).await?;

        let files = Vec::from_iter(pins.iter().map(|addition| addition.file));
        let verified = self.wait_for_restored(&files, &mut |_| ()).await;
        for name in names.values() {
            Box::pin(self.names().resume(name)).await?;
        }
        verified?;
        let mut restored = Vec::new();
        for Addition { file, pin, .. } in pins {
            restored.push(self.get(file, &pin).await?);
        }
        Ok(restored)
    }

    /// After the theft and the revocation of a member, pins again all that the member had at `time`.
    /// Additions and removals count from their arrival at this node, so the thief's clock has no
    /// effect. The versions of that time become newer than any version of the thief. With
    /// `removes_later`, the pins that the revoked key has added since are removed, and can be restored.
    ///
    /// The handle needs the [authority](Self::authority), unless this node has inherited the member's
    /// name. Only removals within the [undo period](crate::Builder::undo_period) are undone. The call
    /// does not wait for the files: [`Node::health`](crate::Node::health) reports any that are lost.
    ///
    /// # Errors
    /// [`PinError::NotRevoked`], [`PinError::OtherOwner`], [`PinError::TooMany`], or
    /// [`PinError::Node`] if the store fails.
    ///
    /// # Cancel safety
    /// After dropping the future, some of the pins may be restored. The call can be repeated.
    pub async fn recover(
        self,
        member: &MemberName,
        time: UnixTime,
        removes_later: bool,
    ) -> Result<Recovered, PinError> {
        self.refresh().await?;
        let owner = NameOrId::from(member.clone());
        if !self.node.members().was_revoked(member) {
            return Err(PinError::NotRevoked(member.clone()));
        }
        if self.authority.is_none() {
            self.check_owner(Some(&owner))?;
        }
        let history = move |meta: &Meta<'_>| History::read(meta, &owner, time.as_secs());
        let History { then, mut now } = self.node.read_meta(history).await?;
        let mut recovered = Recovered {
            pins: then.len() as u64,
            restored: 0,
            later: Vec::new(),
        };
        let mut added = Vec::new();
        for (row, addition) in then {
            let present = now.remove(&row).unwrap_or_default();
            recovered.restored += u64::from(present.is_empty());
            // A pin is signed again, so that its version counts as that of a valid key.
            if present.iter().all(|pin| self.is_by_revoked_key(pin)) {
                added.push(addition);
            }
        }
        let mut later = Vec::new();
        for ([_, file], mut pins) in now {
            if pins.iter().all(|pin| self.is_by_revoked_key(pin)) {
                later.extend(pins.pop().map(|pin| (file, pin)));
            }
        }
        self.add_again(added).await?;

        let node = self.node.clone();
        let rows = later.clone();
        let described = self.node.read_meta(move |meta| {
            let describe = |(file, pin)| list::describe(meta, &node, file, pin);
            rows.into_iter().map(describe).collect()
        });
        recovered.later = described.await?;
        if removes_later {
            self.remove_all(later).await?;
        }
        Ok(recovered)
    }

    /// Deletes all that waits for deletion on this node: expired records, and the chunks of removed
    /// pins, whose undo period ends. Other nodes keep their copies.
    ///
    /// Among members, that includes the chunks of a file that was stored less than 24 hours ago,
    /// although their lifetime has not ended.
    ///
    /// # Errors
    /// [`PinError::MayLackPins`] unless `is_forced`; nothing was deleted. [`PinError::Node`] if the
    /// store fails.
    ///
    /// # Cancel safety
    /// After dropping the future, the node may delete the rest in the background.
    pub async fn collect_garbage(self, is_forced: bool) -> Result<Collected, PinError> {
        let node = self.node;
        let storage = node.storage();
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

        // Outside a network of members, a lifetime is a promise to the peer that has sent the record.
        let ending = if node.is_member() {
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

    /// Like [`wait_for_file`](Self::wait_for_file), and gives the other members time to serve the files again.
    pub(super) async fn wait_for_restored(
        self,
        files: &[Key],
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(), PinError> {
        let deadline = Instant::now() + RESTORE_TIMEOUT;
        let mut result = Ok(());
        for file in BTreeSet::from_iter(files) {
            let mut verified = self.wait_for_file(*file, progress).await;
            while self.node.is_member() && is_unavailable(&verified) && Instant::now() < deadline {
                sleep(RESTORE_INTERVAL).await;
                verified = self.wait_for_file(*file, progress).await;
            }
            result = result.and(verified);
        }
        result.map_err(|error| match error {
            // The pin stays.
            PinError::Get(error) => PinError::Incomplete(error),
            error => error,
        })
    }

    async fn add_again(self, additions: Vec<Addition>) -> Result<(), PinError> {
        for page in additions.chunks(PINS_PER_COMMIT) {
            let page = page.to_vec();
            let edited = self.edit_and_share(Queue::Writes, move |editor| {
                page.into_iter()
                    .try_for_each(|added| editor.add(added.file, added.pin, added.bytes))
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
        let removed = removals::find(meta, |removal| {
            removal.removed > time && removal.addition.pin.owner.as_ref() == Some(owner)
        })?;
        all.extend(removed.into_iter().map(|removal| removal.addition));
        all.retain(|addition| addition.arrived <= time);
        all.sort_by_key(|addition| (addition.arrived, addition.pin.seq));
        let then = all.into_iter().map(|addition| (row(&addition), addition));
        Ok(Self {
            then: then.collect(),
            now,
        })
    }
}
