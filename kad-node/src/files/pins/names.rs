//! Names: signed records that point to the latest version of a file.

use futures::stream::{BoxStream, StreamExt as _, TryStreamExt as _};
use kad_core::{Key, QueryError, UnixTime};
use kad_net::WireAddress;
use kad_net::quic::QuicAddress;
use kad_store::{Meta, StoreError};
use tokio::io::AsyncRead;

use super::secrets::check_secret;
use super::{PinError, Pins, Unpinned};
use crate::files::tables::names::{self as table, NAMES, NameRow, VersionRow};
use crate::files::tables::{INCOMPLETE, attach};
use crate::files::{Name, Progress, PutFileOptions, Reference, StoredFile};
use crate::{Change, MutableOptions, Node, NodeError, PutOptions, WatchOptions};

/// The greatest value of `keep`. Without `keep`, only space limits the versions of a name.
pub const MAX_KEEP: u16 = 1000;

/// The value of the record is this prefix and the key in hexadecimal.
const PREFIX: &str = "kad:";

/// The names of a node, as returned by [`Node::names`].
///
/// A name is a mutable record with the value `kad:KEY`. It never contains the secret of an
/// encrypted file. Its owner renews it, and it expires 3.5 to 7 days after its owner has stopped.
///
/// In a network of [members](crate::members), a name belongs to the network instead: it never
/// expires, any member changes it, and an owner after its `@` is ignored. Of two concurrent
/// versions the higher or later one wins, and both stay pinned.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// let node = kad_node::Node::builder().listen("127.0.0.1:0".parse()?).spawn().await?;
/// let name = "notes".parse()?;
/// node.names().put(&name, None, &b"first"[..], Default::default(), |_| ()).await?;
/// let (second, _) = node.names().put(&name, None, &b"second"[..], Default::default(), |_| ()).await?;
///
/// let version = node.names().resolve(&name).await?;
/// assert_eq!((version.seq, version.key), (2, second.key));
/// # node.shutdown().await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct Names<'a, A = QuicAddress> {
    node: &'a Node<A>,
    is_local: bool,
}

impl<A: Clone> Copy for Names<'_, A> {}

/// A version of a name.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Version {
    /// The name with its owner, if it has one.
    pub name: Name,
    /// The sequence number, from 1.
    pub seq: u64,
    /// The key of the file.
    pub key: Key,
}

impl<A: WireAddress> Node<A> {
    /// Publishes, resolves and follows names.
    #[must_use]
    pub fn names(&self) -> Names<'_, A> {
        Names {
            node: self,
            is_local: false,
        }
    }
}

impl<'a, A: WireAddress> Names<'a, A> {
    /// Whether a member keeps full copies of the versions that this handle stores or follows; see
    /// [`Pins::local`].
    #[must_use]
    pub const fn local(self, is_local: bool) -> Self {
        Self { is_local, ..self }
    }

    /// The pins of a member, of which its names consist.
    fn shared(self) -> Option<Pins<'a, A>> {
        self.node
            .is_member()
            .then(|| self.node.pins().local(self.is_local))
    }

    /// Stores and pins a file, and points a name of this node to it once the file has its copies.
    /// The file of the current version makes no new version.
    ///
    /// All versions stay pinned. With `keep`, this call unpins all but the last `keep` versions;
    /// the number does not apply to later calls.
    ///
    /// If the current version is encrypted, [`PutFileOptions::secret`] must be its secret, so that
    /// one saved secret reads all versions. Only [`publish`](Self::publish) changes the secret of a
    /// name.
    ///
    /// # Errors
    /// [`PinError`]. The name is unchanged, except after [`PinError::Unconfirmed`].
    ///
    /// # Cancel safety
    /// After dropping the future, or after a crash, the name points to the old or the new version,
    /// which is pinned.
    pub async fn put(
        self,
        name: &Name,
        keep: Option<u16>,
        mut reader: impl AsyncRead + Unpin + Send,
        options: PutFileOptions,
        mut progress: impl FnMut(Progress) + Send,
    ) -> Result<(StoredFile<A>, Version), PinError> {
        self.check_publishing(name, keep).await?;
        check_secret(self.node, name, options.secret.as_ref()).await?;
        if let Some(pins) = self.shared() {
            return Box::pin(pins.put_version(name, keep, &mut reader, options, &mut progress))
                .await;
        }
        let put = options.put;
        let (stored, lease) = self
            .node
            .files()
            .put_leased(reader, options, progress)
            .await?;
        let key = stored.key;
        let id = lease.id;
        let bytes = stored.bytes;
        let check = lease.loss_check();
        let pin_upload = move |meta: &mut Meta<'_>| {
            check(meta).and_then(|()| attach(meta, key, id, Some(bytes)))
        };
        let version = self
            .point(name, keep, stored.reference(), put, pin_upload)
            .await?;
        Ok((stored, version))
    }

    /// Like [`put`](Self::put), for a file that this node has pinned: an older version, or a file
    /// with another secret.
    ///
    /// # Errors
    /// As for [`put`](Self::put), and [`PinError::NotPinned`].
    pub async fn publish(
        self,
        name: &Name,
        keep: Option<u16>,
        file: Key,
    ) -> Result<Version, PinError> {
        self.check_publishing(name, keep).await?;
        if let Some(pins) = self.shared() {
            return pins.publish_version(name, keep, file).await;
        }
        self.node.pins().complete(file, |_| ()).await?;
        self.point(name, keep, file.into(), PutOptions::default(), |_| Ok(()))
            .await
    }

    async fn check_publishing(self, name: &Name, keep: Option<u16>) -> Result<(), PinError> {
        check_keep(keep)?;
        if self.node.is_member() {
            return Ok(());
        }
        if !name.belongs_to(self.node.id()) {
            return Err(PinError::NotOwner(name.clone()));
        }
        if !self.is_pinned(name).await?
            && let Err(error @ PinError::NotAName(_)) = self.read(name).await
        {
            return Err(error);
        }
        Ok(())
    }

    /// Proposes a version in the same update as `prepare`, writes the record, and promotes the
    /// version.
    async fn point(
        self,
        name: &Name,
        keep: Option<u16>,
        file: Reference,
        options: PutOptions,
        prepare: impl FnOnce(&mut Meta<'_>) -> Result<(), StoreError> + Send + 'static,
    ) -> Result<Version, PinError> {
        let node = self.node;
        let key = name.key(self.node.id());
        let _guard = node.files_state().naming.lock().await;
        if self
            .row(name)
            .await?
            .is_some_and(|row| row.proposed.is_some())
        {
            self.settle(name).await?;
        }
        let value = format!("{PREFIX}{}", file.key);
        let ttl = node.rules().max_lifetime;
        let seq = match node.read_mutable(key).await {
            Ok(Some(Change::Written(current))) if current.value == value => current.seq,
            Ok(Some(current)) => current.seq().saturating_add(1),
            Ok(None) | Err(NodeError::Query(QueryError::NoContacts)) => self.next_seq(name).await?,
            Err(error) => return Err(error.into()),
        };
        let version = VersionRow {
            file: file.key,
            seq,
            expires: (node.now() + ttl).as_secs(),
        };
        let qualified = name.qualified(node.id());
        let proposed = node.storage().update_meta(move |meta| {
            prepare(meta)?;
            table::propose(meta, key, row_or_new(meta, key, qualified)?, version)
        });
        proposed.await?;

        let options = MutableOptions {
            put: options.pin(true).ttl(ttl),
            seq: Some(seq),
            expected: None,
        };
        let write = || node.put_mutable(node.keypair(), name.salt().as_bytes(), &value, options);
        let published = async {
            if let Err(error) = write().await {
                tracing::debug!(%name, %error, "a name could not be written; retrying");
                tokio::time::sleep(2 * node.config().tuning.rewrite_interval).await;
                write().await?;
            }
            self.promote(key, keep).await
        };
        published.await.map_err(|source| PinError::Unconfirmed {
            file: Box::new(file),
            source,
        })?;
        Ok(self.version(name, version))
    }

    /// The number after the latest version in this node's table.
    async fn next_seq(self, name: &Name) -> Result<u64, NodeError> {
        let row = self.row(name).await?;
        let latest = row.and_then(|row| row.latest().map(|version| version.seq));
        Ok(latest.unwrap_or(0).saturating_add(1))
    }

    /// Makes the pins of this node's own name agree with its record: after an interrupted write, or
    /// after the store was restored from a backup. The caller holds the lock for naming.
    async fn settle(self, name: &Name) -> Result<(), NodeError> {
        let key = name.key(self.node.id());
        let storage = self.node.storage();
        // A cancelled write has then passed the driver and the store.
        self.node.stats().await?;
        storage.update_meta(|_| Ok(())).await?;
        let found = match self.read(name).await {
            Ok(found) => found,
            Err(PinError::Node(error))
                if !matches!(error, NodeError::Query(QueryError::NoContacts)) =>
            {
                return Err(error);
            }
            Err(_) => return Ok(()),
        };
        let settled = storage.update_meta(move |meta| {
            let Some(row) = NAMES.get(meta, [key])? else {
                return Ok(());
            };
            let current = row
                .current
                .filter(|current| !replaces(found, *current, meta.now()));
            if row.proposed.is_some() || current.is_none() {
                table::propose(meta, key, row, current.unwrap_or(found))?;
            }
            table::promote(meta, key, None)
        });
        settled.await
    }

    /// The version that a name points to. For a followed name this is the latest version that this
    /// node has completely, which needs no peer and outlasts the record.
    ///
    /// # Errors
    /// [`PinError::UnknownName`], [`PinError::NotAName`] or [`PinError::Node`].
    pub async fn resolve(self, name: &Name) -> Result<Version, PinError> {
        if let Some(pins) = self.shared() {
            return pins.resolve(name).await;
        }
        // Only the record says whether a proposed version of this node's own name was published.
        let is_settled = |row: &NameRow| row.proposed.is_none() || !name.belongs_to(self.node.id());
        let row = self.row(name).await?.filter(is_settled);
        match row.and_then(|row| row.current) {
            Some(current) => Ok(self.version(name, current)),
            None => Ok(self.version(name, self.read(name).await?)),
        }
    }

    /// Mirrors a name, and waits until its current version is pinned. From then on the node watches
    /// the name, and pins each new version completely before it serves that version.
    ///
    /// The versions that the node has fetched stay pinned. With `keep`, only the last `keep`
    /// versions stay, until the name is followed again with another number or without a number.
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
        progress: impl FnMut(Progress) + Send,
    ) -> Result<Version, PinError> {
        let was_pinned = self.is_pinned(name).await?;
        let version = self.follow_in_background(name, keep).await?;
        if let Some(pins) = self.shared() {
            return pins.verify_version(version, progress).await;
        }
        if let Err(error) = self.node.pins().complete(version.key, progress).await {
            if !was_pinned && error.is_final() {
                self.unpin(name).await?;
            }
            return Err(error);
        }
        self.promote(name.key(self.node.id()), None).await?;
        Ok(version)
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
        if keep.is_some() && (self.node.is_member() || name.belongs_to(self.node.id())) {
            return Err(PinError::NotAMirror(name.clone()));
        }
        if let Some(pins) = self.shared() {
            return pins.follow_versions(name).await;
        }
        let key = name.key(self.node.id());
        let qualified = name.qualified(self.node.id());
        let found = self.read(name).await?;
        let proposed = self.node.storage().update_meta(move |meta| {
            let mut row = row_or_new(meta, key, qualified)?;
            row.follower_keep = keep;
            let version = row
                .latest()
                .copied()
                .filter(|latest| !replaces(found, *latest, meta.now()))
                .unwrap_or(found);
            table::propose(meta, key, row, version).map(|()| version)
        });
        let version = proposed.await?;
        self.node.files_state().on_pin_changed(version.file);
        Ok(self.version(name, version))
    }

    /// The current version of a name, once it has one, and then its changes; `None` means that the
    /// name was removed, or has expired. Versions that follow each other quickly may be skipped. Errors are those
    /// of [`Node::watch`].
    #[must_use]
    pub fn watch(self, name: &Name) -> BoxStream<'static, Result<Option<Version>, NodeError>> {
        if let Some(pins) = self.shared() {
            return pins.watch_versions(name);
        }
        let name = name.qualified(self.node.id());
        let changes = self
            .node
            .watch(name.key(self.node.id()), WatchOptions::default());
        let version = move |change: Change| match change {
            Change::Written(record) => Some(Version {
                name: name.clone(),
                seq: record.seq,
                key: file_of(&record.value)?,
            }),
            Change::Deleted { .. } | Change::Expired { .. } => None,
        };
        changes.map_ok(version).boxed()
    }

    /// Whether this node publishes or follows a name.
    ///
    /// # Errors
    /// [`NodeError::Store`].
    pub async fn is_pinned(self, name: &Name) -> Result<bool, NodeError> {
        match self.shared() {
            Some(pins) => Ok(pins.current_version(name).await?.is_some()),
            None => Ok(self.row(name).await?.is_some()),
        }
    }

    /// Unpins all versions of a name, and stops following it. A name of this node is deleted; its
    /// followers keep their versions.
    ///
    /// # Errors
    /// [`PinError::NotPinned`], or [`PinError::Node`] if the store fails.
    ///
    /// # Cancel safety
    /// After dropping the future, a name of this node may expire instead of being deleted.
    pub async fn remove(self, name: &Name) -> Result<Unpinned, PinError> {
        if let Some(pins) = self.shared() {
            return pins.remove_versions(name).await;
        }
        let node = self.node;
        if !name.belongs_to(node.id()) || !self.is_pinned(name).await? {
            return self.unpin(name).await;
        }
        let _guard = node.files_state().naming.lock().await;
        // Without a number, the deletion would have the clock as its version, and so would all later
        // versions of the name.
        let published = self.read(name).await.map_or(0, |version| version.seq);
        let seq = self.next_seq(name).await?.max(published.saturating_add(1));
        node.pins().stop_renewing_record(name).await?;
        let unpinned = self.unpin(name).await?;
        let deleted = node.delete_mutable(
            node.keypair(),
            name.salt().as_bytes(),
            MutableOptions::default().seq(seq),
        );
        if let Err(error) = deleted.await {
            tracing::warn!(%name, %error, "a removed name could not be deleted at other nodes, and will expire there");
        }
        Ok(unpinned)
    }

    /// Pins the newest version of a name, unless an earlier version is being downloaded: a name
    /// that changes faster than its files arrive would never get a version.
    pub(super) async fn update(self, name: &Name) -> Result<(), PinError> {
        if name.belongs_to(self.node.id()) {
            let _guard = self.node.files_state().naming.lock().await;
            return Ok(self.settle(name).await?);
        }
        let key = name.key(self.node.id());
        let found = self.read(name).await?;
        let proposed = self.node.storage().update_meta(move |meta| {
            table::promote(meta, key, None)?;
            let Some(row) = NAMES.get(meta, [key])? else {
                return Ok(false);
            };
            let attempts = row
                .proposed
                .map(|version| INCOMPLETE.get(meta, [version.file]))
                .transpose()?;
            let is_downloading = attempts
                .flatten()
                .is_some_and(|attempts| attempts.error.is_none());
            if is_downloading
                || row
                    .latest()
                    .is_some_and(|latest| !replaces(found, *latest, meta.now()))
            {
                return Ok(false);
            }
            table::propose(meta, key, row, found).map(|()| true)
        });
        if proposed.await? {
            self.node.files_state().on_pin_changed(found.file);
        }
        Ok(())
    }

    pub(super) async fn promote(self, key: Key, keep: Option<u16>) -> Result<(), NodeError> {
        self.node
            .storage()
            .update_meta(move |meta| table::promote(meta, key, keep))
            .await?;
        self.node.files_state().on_pin_changed(key);
        Ok(())
    }

    async fn unpin(self, name: &Name) -> Result<Unpinned, PinError> {
        let key = name.key(self.node.id());
        let name = name.qualified(self.node.id());
        let leases = self
            .node
            .storage()
            .shrink(move |store| store.update_meta(|meta| table::remove(meta, key, &name)));
        self.node.pins().release(key, leases.await?).await
    }

    /// Reads the record of a name from its holders.
    async fn read(self, name: &Name) -> Result<VersionRow, PinError> {
        let Some(Change::Written(record)) =
            self.node.read_mutable(name.key(self.node.id())).await?
        else {
            return Err(PinError::UnknownName(name.clone()));
        };
        Ok(VersionRow {
            file: file_of(&record.value).ok_or_else(|| PinError::NotAName(name.clone()))?,
            seq: record.seq,
            expires: record.expires.as_secs(),
        })
    }

    async fn row(self, name: &Name) -> Result<Option<NameRow>, NodeError> {
        let key = name.key(self.node.id());
        self.node
            .read_meta(move |meta| NAMES.get(meta, [key]))
            .await
    }

    fn version(self, name: &Name, row: VersionRow) -> Version {
        Version {
            name: name.qualified(self.node.id()),
            seq: row.seq,
            key: row.file,
        }
    }
}

impl Version {
    /// The version as the value of a signed record: `kad:KEY`.
    #[must_use]
    pub fn value(&self) -> String {
        format!("{PREFIX}{}", self.key)
    }
}

/// The file to which the value of a record points.
fn file_of(value: &[u8]) -> Option<Key> {
    str::from_utf8(value)
        .ok()?
        .strip_prefix(PREFIX)?
        .trim_end()
        .parse()
        .ok()
}

fn check_keep(keep: Option<u16>) -> Result<(), PinError> {
    keep.is_none_or(|keep| (1..=MAX_KEEP).contains(&keep))
        .then_some(())
        .ok_or(PinError::Keep)
}

fn row_or_new(meta: &Meta<'_>, key: Key, name: Name) -> Result<NameRow, StoreError> {
    Ok(NAMES
        .get(meta, [key])?
        .unwrap_or_else(|| NameRow::new(name)))
}

/// Whether a follower changes to a version that it has found. A holder cannot roll a name back, but
/// a name whose deletion has expired begins again at version 1.
fn replaces(found: VersionRow, known: VersionRow, now: UnixTime) -> bool {
    found.seq > known.seq || found.file != known.file && known.expires <= now.as_secs()
}
