//! Names, which point to the newest version of a file.
//!
//! A name is stored as the pins of its versions, and points to the newest of them (see
//! `tables/names.rs`). Members share their pins, so they need nothing else to resolve each other's
//! names. Other nodes publish and follow names through signed records (see `records.rs`).
//!
//! The `naming` lock serializes changes to this node's names, so that concurrent puts cannot choose
//! the same version number.

use futures::future::select_all;
use futures::stream::{self, BoxStream, StreamExt as _};
use kad_core::{Key, QueryError};
use kad_dht::NodeError;
use kad_dht::unstable::PutOptions;
use tokio::io::AsyncRead;

use super::secrets::check_secret;
use super::{PinError, Pins, Queue, Unpinned, is_too_large};
use crate::AppNode;
use crate::files::tables::additions::FOLLOWED;
use crate::files::tables::{FILES, PinRow, REPLICATED, names as table, set_replicated};
use crate::files::{Name, Progress, PutFileOptions, StoredFile};
use crate::members::shared_set::Collection;
use crate::members::{NameOrId, ResolveError};

/// The greatest value of `keep`. Without `keep`, only space limits the versions of a name.
pub const MAX_KEEP: u16 = 1000;

/// The signed record of a name contains this prefix, followed by the file's key in hexadecimal.
pub(super) const PREFIX: &str = "kad:";

/// The names of a node, as returned by [`AppNode::names`](crate::AppNode::names).
///
/// Each name has an owner, and only the owner can change it. A name given without an owner refers
/// to this node's own name. If this node has no such name, a read falls back to another owner's
/// name, provided that the node knows exactly one match.
///
/// In a network of [members](crate::members), the owner is a member: `docs@home`. The name never
/// expires, even if its owner is gone. A version signed by a valid key counts as newer than any
/// version signed by a revoked key.
///
/// In other networks, the owner is a node id, and the name is a signed record with the value
/// `kad:KEY`. It never contains the secret of an encrypted file. Its owner republishes it, and it
/// expires 3.5 to 7 days after its owner has stopped.
///
/// ```
/// # mod kad_node { pub use {kad_apps::*, kad_dht::*}; }
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let builder = kad_node::Node::builder().listen("127.0.0.1:0".parse()?);
/// let node = kad_node::Apps::new().spawn(builder).await?;
/// let name = "notes".parse()?;
/// node.names().put(&name, &b"first"[..], Default::default(), |_| ()).await?;
/// let (second, _) = node.names().put(&name, &b"second"[..], Default::default(), |_| ()).await?;
///
/// let version = node.names().resolve(&name).await?;
/// assert_eq!((version.version, version.key), (2, second.key));
/// # node.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Names<'a> {
    pub(super) pins: Pins<'a>,
    allows_empty: bool,
}

impl Copy for Names<'_> {}

/// A version of a name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Version {
    /// The name with its owner.
    pub name: Name,
    /// The version number, from 1.
    pub version: u64,
    /// The key of the file.
    pub key: Key,
}

impl AppNode {
    /// Publishes, resolves and follows names.
    #[must_use]
    pub fn names(&self) -> Names<'_> {
        self.pins().names()
    }
}

impl<'a> Names<'a> {
    pub(super) const fn new(pins: Pins<'a>) -> Self {
        Self {
            pins,
            allows_empty: false,
        }
    }

    /// Whether a member keeps full copies of the versions that this handle stores or follows; see
    /// [`Pins::local`].
    #[must_use]
    pub const fn local(self, is_local: bool) -> Self {
        Self {
            pins: self.pins.local(is_local),
            ..self
        }
    }

    /// Sets whether an empty file may replace a non-empty version. Defaults to false, because empty
    /// input often means that the program producing it has failed.
    #[must_use]
    pub const fn allow_empty(self, allows_empty: bool) -> Self {
        Self {
            allows_empty,
            ..self
        }
    }

    /// Stores and pins a file, and points one of this node's names to it once the file is
    /// replicated. Storing the current file again does not create a new version. All versions stay
    /// pinned until they are [pruned](Self::prune).
    ///
    /// If the current version is encrypted, [`PutFileOptions::secret`] must be its secret, so that
    /// one saved secret reads all versions. Only [`publish`](Self::publish) changes the secret of a
    /// name.
    ///
    /// # Errors
    /// [`PinError`]. The name is unchanged, except after [`PinError::Unconfirmed`] and
    /// [`PinError::NotShared`].
    ///
    /// # Cancel safety
    /// After dropping the future, or after a crash, the name points to the old or the new version,
    /// which is pinned.
    pub async fn put(
        self,
        name: &Name,
        mut reader: impl AsyncRead + Unpin + Send,
        options: PutFileOptions,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<(StoredFile, Version), PinError> {
        Box::pin(self.put_version(name, &mut reader, options, &mut progress)).await
    }

    async fn put_version(
        self,
        name: &Name,
        reader: &mut (dyn AsyncRead + Unpin + Send),
        options: PutFileOptions,
        progress: &mut (dyn FnMut(Progress) + Send),
    ) -> Result<(StoredFile, Version), PinError> {
        let pins = self.pins;
        let node = pins.node;
        let name = self.prepare_write(name).await?;
        check_secret(node, &name, options.secret.as_ref()).await?;

        let secret = options.secret.clone();
        let put = options.put;
        let tag = table::tag(&name);
        let mut upload = pins.upload(Some(tag), reader, options, progress).await?;

        let guard = node.files_state().naming.lock().await;

        // Check the secret again, because another put may have changed the name during the upload.
        check_secret(node, &name, secret.as_ref()).await?;
        if upload.stored.bytes == 0 && !self.allows_empty && self.has_content(&name).await? {
            return Err(PinError::Empty(name));
        }

        // Commit the pin together with an "unpublished" mark. If the node crashes before it writes
        // the name's record, the background task sees the mark and publishes the version.
        let version = self.next_version(name, upload.stored.key).await?;
        let pin = PinRow::version(&version.name, version.version, node.now());
        let mark = self.mark_unpublished(&version.name);
        let replicated = upload.stored.replicas.is_complete().then_some(version.key);
        let pinned = pins.pin_upload(&mut upload, pin, move |editor| {
            if replicated.is_some() {
                editor.meta(|meta| set_replicated(meta, tag, replicated))?;
            }
            mark(editor)
        });
        let entries = pinned.await?;

        let written = self.write_record(&version, put).await;
        written.map_err(|source| PinError::Unconfirmed {
            file: Box::new(upload.stored.reference()),
            source,
        })?;
        drop(guard);

        pins.confirm(entries, &upload).await?;
        Ok((upload.stored, version))
    }

    /// Points a name to a file that is already pinned, such as an older version or a file with a
    /// different secret. Otherwise like [`put`](Self::put).
    ///
    /// # Errors
    /// As for [`put`](Self::put), and [`PinError::NotPinned`].
    pub async fn publish(self, name: &Name, file: Key) -> Result<Version, PinError> {
        let node = self.pins.node;
        let name = self.prepare_write(name).await?;
        self.pins.wait_for_file(file, &mut |_| ()).await?;

        let _guard = node.files_state().naming.lock().await;
        let version = self.next_version(name, file).await?;
        let pin = PinRow::version(&version.name, version.version, node.now());
        let mark = self.mark_unpublished(&version.name);
        let edited = self.pins.edit_and_share(Queue::Writes, move |editor| {
            editor.add(file, pin, None)?;
            mark(editor)
        });
        edited.await?;

        let written = Box::pin(self.write_record(&version, PutOptions::default())).await;
        written.map_err(|source| PinError::Unconfirmed {
            file: Box::new(file.into()),
            source,
        })?;
        Ok(version)
    }

    /// Unpins the versions of this node's name that are older than `newest`, except for the last
    /// `keep - 1` of them. Returns the unpinned versions, the newest first. They can be
    /// [restored](Pins::restore).
    ///
    /// One more version may be kept, so that losing a single machine cannot destroy every good
    /// version: the latest version that this node has [put](Self::put) with [all its
    /// replicas](kad_dht::ReplicaCount::is_complete), or else the oldest version. Call this method
    /// only if the content of `newest` is complete.
    ///
    /// # Errors
    /// [`PinError::Keep`], [`PinError::NotOwner`], [`PinError::NotPinned`] if `newest` is not a
    /// version of the name, or [`PinError::Node`] if the store fails.
    ///
    /// # Cancel safety
    /// If the future is dropped, some of the versions may have been unpinned.
    pub async fn prune(
        self,
        name: &Name,
        newest: Key,
        keep: u16,
    ) -> Result<Vec<Version>, PinError> {
        check_keep(Some(keep))?;
        let name = self.own_name(name)?;

        let _guard = self.pins.node.files_state().naming.lock().await;
        let versions = self.versions(&name).await?;
        let position = versions.iter().position(|(file, _)| *file == newest);
        let kept = position.ok_or(PinError::NotPinned)? + usize::from(keep);

        // Always keep the latest fully replicated version, or else the oldest version.
        let tag = table::tag(&name);
        let rows = self
            .pins
            .node
            .internals()
            .read_meta(move |meta| REPLICATED.list_all(meta, &[tag]));
        let rows = rows.await?;
        let replicated = versions
            .iter()
            .find(|(file, _)| rows.contains(&([tag, *file], ())));
        let safest = replicated
            .or_else(|| versions.last())
            .map(|(file, _)| *file);

        let older = versions.into_iter().skip(kept);
        let older = Vec::from_iter(older.filter(|(file, _)| Some(*file) != safest));
        let dropped = older
            .iter()
            .map(|(file, pin)| version_of(&name, *file, pin));
        let dropped = Vec::from_iter(dropped);
        self.pins.remove_all(older).await?;
        Ok(dropped)
    }

    /// Returns the version that a name points to. For a followed name outside a network of members,
    /// this is the latest version that this node has fully downloaded, even if the name's record
    /// has expired.
    ///
    /// A name that this node knows is resolved locally. A member asks the other members only if the
    /// name is unknown, or if its pins are not synchronized with any of them. No quorum confirms
    /// the result, so a node that is cut off may return an earlier version.
    ///
    /// # Errors
    /// [`PinError::UnknownName`], [`PinError::UnknownSharedName`], [`PinError::Ambiguous`],
    /// [`PinError::Owner`], [`PinError::NotAName`] or [`PinError::Node`].
    pub async fn resolve(self, name: &Name) -> Result<Version, PinError> {
        let node = self.pins.node;
        if !node.members().is_isolated()
            && let Some(version) = self.current(name).await?
        {
            return Ok(version);
        }

        if !node.is_member() {
            return Ok(Box::pin(self.read_record(name)).await?.0);
        }

        // This member's list may be out of date, so synchronize it and look again.
        Box::pin(self.pins.refresh()).await?;
        match self.current(name).await? {
            Some(version) => Ok(version),
            None if node.members().is_isolated() => {
                Err(NodeError::Query(QueryError::NoContacts).into())
            }
            None => Err(PinError::UnknownSharedName(name.clone())),
        }
    }

    /// Mirrors a name, and waits until its current version is pinned. From then on the node watches
    /// the name, and pins each new version completely before it serves that version.
    ///
    /// The versions that the node has fetched stay pinned. With `keep`, only the last `keep`
    /// versions stay, until the name is followed again with another number or without a number.
    ///
    /// A member adds no pins, as the owner's pins keep the versions. It keeps full copies of them if
    /// the handle is [local](Self::local).
    ///
    /// # Errors
    /// As for [`resolve`](Self::resolve) and [`Pins::add`], and [`PinError::NotAMirror`].
    ///
    /// # Cancel safety
    /// If the future is dropped after the name was found, the download continues in the background.
    pub async fn follow(
        self,
        name: &Name,
        keep: Option<u16>,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<Version, PinError> {
        let was_pinned = self.is_pinned(name).await?;
        let version = self.follow_in_background(name, keep).await?;
        let verified = self.pins.wait_for_file(version.key, &mut progress).await;

        if self.pins.node.is_member() {
            if is_too_large(&verified) {
                // Stop keeping full copies, because later versions would not fit either.
                self.set_followed(&version.name, Some(false)).await?;
            }
        } else if verified.is_ok() {
            self.settle(&version.name).await?;
        } else if !was_pinned && verified.as_ref().is_err_and(PinError::is_final) {
            self.stop_mirroring(&version).await?;
        }
        verified.map(|()| version)
    }

    /// Like [`follow`](Self::follow), but returns before the download.
    ///
    /// # Errors
    /// As for [`resolve`](Self::resolve), and [`PinError::NotAMirror`]; the name is not followed
    /// then.
    pub async fn follow_in_background(
        self,
        name: &Name,
        keep: Option<u16>,
    ) -> Result<Version, PinError> {
        check_keep(keep)?;
        let node = self.pins.node;
        if keep.is_some() && (node.is_member() || self.is_own(&self.select(name).await?)) {
            return Err(PinError::NotAMirror(name.clone()));
        }

        if !node.is_member() {
            return Box::pin(self.mirror(&self.select(name).await?, keep)).await;
        }

        self.pins.refresh().await?;
        let version = self.resolve(name).await?;
        let is_local = self.pins.is_local || self.followed(&version.name).await? == Some(true);
        self.set_followed(&version.name, Some(is_local)).await?;
        self.pins.request_copy(version.key).await?;
        Ok(version)
    }

    /// Streams the current version of a name, as soon as there is one, and then each change. `None`
    /// means that the name was removed or has expired. Versions published in quick succession may
    /// be skipped.
    ///
    /// Among members, a name given without an owner yields no version while it is ambiguous. In
    /// other networks, it refers to this node's own name.
    ///
    /// # Errors
    /// [`PinError::Owner`]. The errors of the stream are those of a [`Watch`](kad_dht::Watch).
    pub fn watch(
        self,
        name: &Name,
    ) -> Result<BoxStream<'static, Result<Option<Version>, NodeError>>, PinError> {
        let node = self.pins.node;
        if !node.is_member() {
            return self.watch_record(name);
        }

        let collections = [
            Collection::Additions,
            Collection::Removals,
            Collection::Revocations,
        ];
        let changes = collections.map(|collection| node.shared().changes(collection));
        let state = (node.clone(), name.clone(), changes, None);
        let versions = stream::try_unfold(state, |(node, name, mut changes, known)| async move {
            loop {
                let current = match node.names().current(&name).await {
                    Ok(current) => current,
                    Err(PinError::Node(error)) => return Err(error),
                    Err(_) => None,
                };
                if current != known {
                    return Ok(Some((current.clone(), (node, name, changes, current))));
                }

                let changed = changes
                    .each_mut()
                    .map(|changes| Box::pin(changes.changed()));
                tokio::select! {
                    _ = select_all(changed) => {}
                    () = node.stopped() => return Err(NodeError::Stopped),
                }
            }
        });
        Ok(versions.boxed())
    }

    /// Whether this node owns or follows a name. Asks no peer.
    ///
    /// # Errors
    /// [`NodeError::Store`].
    pub async fn is_pinned(self, name: &Name) -> Result<bool, NodeError> {
        let name = match self.select(name).await {
            Ok(name) => name,
            Err(PinError::Node(error)) => return Err(error),
            Err(_) => return Ok(false),
        };

        if !self.pins.node.is_member() {
            return Ok(self.row(&name).await?.is_some());
        }
        if self.is_own(&name) {
            return Ok(!self.versions(&name).await?.is_empty());
        }
        Ok(self.followed(&name).await?.is_some())
    }

    /// Unpins all versions of a name, and stops following it. A name without an owner is this node's
    /// own name. The versions can be [restored](Pins::restore).
    ///
    /// Among members, the versions of another member stay pinned. In other networks, the record of this
    /// node's name is deleted, and its followers keep their versions.
    ///
    /// # Errors
    /// [`PinError::NotPinned`], [`PinError::OtherOwner`], or [`PinError::Node`] if the store fails.
    ///
    /// # Cancel safety
    /// After dropping the future, the record of a name may expire instead of being deleted, and
    /// versions may remain until the call is repeated.
    pub async fn remove(self, name: &Name) -> Result<Unpinned, PinError> {
        self.pins.refresh().await?;
        let name = self.qualify(name)?;

        let _guard = self.pins.node.files_state().naming.lock().await;
        let versions = self.versions(&name).await?;
        if versions.is_empty() {
            return Err(PinError::NotPinned);
        }

        // Another member's name cannot be removed, but this node can stop following it.
        if let Err(error) = self.pins.check_owner(name.owner()) {
            self.followed(&name).await?.ok_or(error)?;
            self.set_followed(&name, None).await?;
            return Ok(Unpinned::default());
        }

        if !self.pins.node.is_member() {
            Box::pin(self.withdraw(&name)).await?;
        }
        self.pins.remove_all(versions).await
    }

    /// Returns the name with its owner in the form that pins use: a member name if there is one,
    /// and otherwise a node id. The owner defaults to this node.
    pub(super) fn qualify(self, name: &Name) -> Result<Name, PinError> {
        let node = self.pins.node;
        let members = node.members();
        let owner = match name.owner() {
            None => members.name_or_id(node.id()),
            Some(NameOrId::Id(id)) => members.name_or_id(*id),
            Some(NameOrId::Name(member)) if node.is_member() => member.clone().into(),
            Some(NameOrId::Name(member)) => {
                return Err(ResolveError::NoMembers(member.clone()).into());
            }
        };
        Ok(name.with_owner(owner))
    }

    /// Whether this node owns `name`, which must already be qualified with its owner.
    pub(super) fn is_own(self, name: &Name) -> bool {
        let node = self.pins.node;
        name.owner() == Some(&node.members().name_or_id(node.id()))
    }

    /// The name with its owner, which must be this node.
    fn own_name(self, name: &Name) -> Result<Name, PinError> {
        let name = self.qualify(name)?;
        if !self.is_own(&name) {
            return Err(PinError::NotOwner(name));
        }
        Ok(name)
    }

    /// Like [`own_name`](Self::own_name), but also prepares for a new version. A member
    /// synchronizes its pins, in case it has lost earlier versions. Any other node checks that a
    /// new name would not overwrite an unrelated signed record.
    async fn prepare_write(self, name: &Name) -> Result<Name, PinError> {
        let name = self.own_name(name)?;
        if self.pins.node.is_member() {
            self.pins.refresh().await?;
        } else if self.row(&name).await?.is_none()
            && let Err(error @ PinError::NotAName(_)) = self.read_record(&name).await
        {
            return Err(error);
        }
        Ok(name)
    }

    /// Qualifies a name for reading. If no owner is given, prefers this node's own name, and then
    /// the only known name that matches.
    async fn select(self, name: &Name) -> Result<Name, PinError> {
        let exact = self.qualify(name)?;
        if name.owner().is_some() {
            return Ok(exact);
        }

        let name = name.clone();
        let node = self.pins.node;
        let known = node
            .internals()
            .read_meta(move |meta| table::with_spelling(meta, &name));
        let mut known = known.await?;

        if known.contains(&exact) {
            return Ok(exact);
        }
        if known.len() > 1 {
            known.sort_by_cached_key(Name::to_string);
            return Err(PinError::Ambiguous(known));
        }
        Ok(known.pop().unwrap_or(exact))
    }

    /// Returns the current version according to the local pins. A mirror skips versions that it has
    /// never fully downloaded.
    async fn current(self, name: &Name) -> Result<Option<Version>, PinError> {
        let name = self.select(name).await?;
        let node = self.pins.node.clone();
        let is_mirrored = !node.is_member() && !self.is_own(&name);
        let current = self.pins.node.internals().read_meta(move |meta| {
            for (file, pin) in table::versions(meta, &name, &|id| node.members().is_revoked(id))? {
                if !is_mirrored || table::was_complete(meta, file)? {
                    return Ok(Some(version_of(&name, file, &pin)));
                }
            }
            Ok(None)
        });
        Ok(current.await?)
    }

    /// Returns the file and the pin of each version of a qualified name, newest first.
    pub(super) async fn versions(self, name: &Name) -> Result<Vec<(Key, PinRow)>, NodeError> {
        let name = name.clone();
        let node = self.pins.node.clone();
        let is_revoked = move |id| node.members().is_revoked(id);
        let versions = self
            .pins
            .node
            .internals()
            .read_meta(move |meta| table::versions(meta, &name, &is_revoked));
        versions.await
    }

    /// Whether a file is the current version of a name, or a newer version that a mirror is still
    /// downloading.
    pub(super) async fn needs(self, name: &Name, file: Key) -> Result<bool, PinError> {
        let newest = self.versions(name).await?.first().map(|(file, _)| *file);
        let current = self.current(name).await?.map(|version| version.key);
        Ok(newest == Some(file) || current == Some(file))
    }

    /// Whether a name has a current version that is not known to be empty.
    async fn has_content(self, name: &Name) -> Result<bool, PinError> {
        let Some(Version { key, .. }) = self.current(name).await? else {
            return Ok(false);
        };
        let file = self
            .pins
            .node
            .internals()
            .read_meta(move |meta| FILES.get(meta, [key]));
        Ok(file.await?.is_some_and(|file| file.bytes != Some(0)))
    }

    async fn next_version(self, name: Name, key: Key) -> Result<Version, NodeError> {
        let version = self.next_version_number(&name, Some(key)).await?;
        Ok(Version { name, version, key })
    }

    /// The number of the next version of this node's name, or of its deletion.
    pub(super) async fn next_version_number(
        self,
        name: &Name,
        file: Option<Key>,
    ) -> Result<u64, NodeError> {
        let published = Box::pin(self.published(name)).await?;
        let name = name.clone();
        let node = self.pins.node.clone();
        let is_revoked = move |id| node.members().is_revoked(id);
        let version = self.pins.node.internals().read_meta(move |meta| {
            table::next_version_number(meta, &name, file, published, &is_revoked)
        });
        version.await
    }

    /// Whether this member keeps full copies of a name; `None` unless it follows the name.
    async fn followed(self, name: &Name) -> Result<Option<bool>, NodeError> {
        let tag = table::tag(name);
        let node = self.pins.node;
        node.internals()
            .read_meta(move |meta| FOLLOWED.get(meta, [tag]))
            .await
    }

    async fn set_followed(self, name: &Name, is_local: Option<bool>) -> Result<(), NodeError> {
        let tag = table::tag(name);
        let updated = self
            .pins
            .node
            .internals()
            .storage()
            .update_meta(move |meta| {
                match is_local {
                    Some(is_local) => FOLLOWED.insert(meta, [tag], &is_local),
                    None => FOLLOWED.remove(meta, [tag]),
                }
                Ok(())
            });
        updated.await
    }
}

impl Version {
    /// The version as the value of a signed record: `kad:KEY`.
    #[must_use]
    pub fn value(&self) -> String {
        format!("{PREFIX}{}", self.key)
    }
}

pub(super) fn version_of(name: &Name, key: Key, pin: &PinRow) -> Version {
    Version {
        name: name.clone(),
        version: pin.version.unwrap_or_default(),
        key,
    }
}

fn check_keep(keep: Option<u16>) -> Result<(), PinError> {
    if keep.is_some_and(|keep| !(1..=MAX_KEEP).contains(&keep)) {
        return Err(PinError::Keep);
    }
    Ok(())
}
