//! Files, directories, pins and names.

use serde::{Deserialize, Serialize};

use super::{Replicas, Timestamp, Ttl};

/// The parameters for storing a file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PutFileQuery {
    /// The label of the pin, at most 255 characters. Default: empty.
    #[cfg_attr(test, param(max_length = 255))]
    pub(crate) label: Option<String>,
    /// A name of this node that points to the file once the file has its replicas.
    #[cfg_attr(
        test,
        param(
            pattern = "^[A-Za-z0-9][A-Za-z0-9._-]{0,62}(@[0-9a-fA-F]{64}|@[a-z0-9][a-z0-9_-]{0,62})?$"
        )
    )]
    pub(crate) name: Option<String>,
    /// Unpins all but this number of the name's last versions, 1 to 1000. The last version with all
    /// replicas stays too. It applies only to this request. Default: all versions stay.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub(crate) keep: Option<u16>,
    /// Whether an empty body may replace a version with content. Default false.
    pub(crate) allow_empty: bool,
    /// Whether to encrypt the file with a new secret. Default false.
    pub(crate) encrypt: bool,
    /// `DATA+PARITY` chunks, or `none`. Other parity gives the file another key. Default: the
    /// parity of the node.
    #[cfg_attr(
        test,
        param(
            pattern = "^(none|([1-9][0-9]?|1[01][0-9]|12[0-8])[+]([1-9][0-9]?|1[01][0-9]|12[0-8]))$"
        )
    )]
    pub(crate) parity: Option<String>,
    /// Makes the file expire after this time. Default: the file is pinned until it is removed.
    pub(crate) ttl: Option<Ttl>,
    /// The nodes that must acknowledge, 1 to 32. Default: a majority of the replica set.
    #[cfg_attr(test, param(minimum = 1, maximum = 32))]
    pub(crate) quorum: Option<u8>,
    /// Whether this member keeps a full copy. Default false. A node that is not a member always
    /// keeps one.
    pub(crate) local: bool,
}

/// A file that has its replicas.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct StoredFile {
    /// The key.
    pub(crate) key: String,
    /// The secret of an encrypted file. The node does not keep it.
    pub(crate) secret: Option<String>,
    /// `KEY`, or `KEY#SECRET` for an encrypted file.
    pub(crate) reference: String,
    /// The size.
    pub(crate) bytes: u64,
    /// The number of data chunks.
    pub(crate) chunks: u64,
    /// The number of parity chunks.
    pub(crate) parity: u64,
    /// The bytes of all replicas across the network.
    pub(crate) stored_bytes: u64,
    /// Its replicas.
    #[serde(flatten)]
    pub(crate) replicas: Replicas,
    /// Whether it stays until its pin is removed.
    pub(crate) pinned: bool,
    /// The label of its pin.
    pub(crate) label: Option<String>,
    /// When it expires, unless it is pinned.
    pub(crate) expires: Option<Timestamp>,
    /// The name that now points to it, with its owner.
    pub(crate) name: Option<String>,
    /// The version of that name.
    pub(crate) version: Option<u64>,
    /// The versions that `keep` has unpinned, the newest first.
    pub(crate) dropped: Vec<NameVersion>,
}

/// The parameters for listing a directory.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ListingQuery {
    /// `next` of the previous page.
    pub(crate) after: Option<String>,
    /// The most items of the page, 1 to 1000. Default 100.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub(crate) limit: Option<u16>,
}

/// A page of the entries of a directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Listing {
    /// The key of the tree. Request further pages by this key, as a name may change.
    pub(crate) key: String,
    /// The entries, sorted by name.
    pub(crate) entries: Vec<Entry>,
    /// The position of the next page; null after the last page.
    pub(crate) next: Option<String>,
}

/// An entry of a directory.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Entry {
    /// The name. Bytes that are not UTF-8 are replaced.
    pub(crate) name: String,
    /// The exact name, percent-encoded for a URL.
    pub(crate) encoded_name: String,
    /// What it is.
    pub(crate) kind: EntryKind,
    /// The size of a file, or of the target of a link.
    pub(crate) bytes: u64,
    /// The Unix permission bits.
    pub(crate) mode: u32,
    /// The time of its last modification, in seconds since 1970.
    pub(crate) modified_unix: i64,
}

/// What an entry of a directory is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum EntryKind {
    /// A regular file.
    File,
    /// A directory.
    Directory,
    /// A symbolic link, which the node never follows.
    Link,
}

/// The parameters for listing pins, with at most one of `key`, `label` and `name`.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct PinsQuery {
    /// Only the pins of this key.
    #[cfg_attr(test, param(pattern = "^[0-9a-fA-F]{64}$"))]
    pub(crate) key: Option<String>,
    /// Only the files with this label.
    pub(crate) label: Option<String>,
    /// Only the versions of this name.
    #[cfg_attr(
        test,
        param(
            pattern = "^[A-Za-z0-9][A-Za-z0-9._-]{0,62}(@[0-9a-fA-F]{64}|@[a-z0-9][a-z0-9_-]{0,62})?$"
        )
    )]
    pub(crate) name: Option<String>,
    /// Whether to list the removed pins that can be restored, instead of the present pins. Default false.
    pub(crate) removed: bool,
    /// `next` of the previous page.
    #[cfg_attr(test, param(pattern = "^[0-9a-fA-F]{128}$"))]
    pub(crate) after: Option<String>,
    /// The most items of the page, 1 to 1000. Default 100.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub(crate) limit: Option<u16>,
}

/// The parameters for pinning a file.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct AddPinQuery {
    /// The label, at most 255 characters. Default: a label that the file has, or empty.
    #[cfg_attr(test, param(max_length = 255))]
    pub(crate) label: Option<String>,
    /// Whether to answer with 202 before the download, instead of 200 after it. Default false.
    pub(crate) background: bool,
    /// Whether this member keeps a full copy. Default false. A node that is not a member always
    /// keeps one.
    pub(crate) local: bool,
}

/// The parameters for removing pins.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct RemovePinQuery {
    /// Removes only the pin with this label. Default: all of this node's pins of the key.
    #[cfg_attr(test, param(max_length = 255))]
    pub(crate) label: Option<String>,
}

/// Selects pinned files by at most one of `key`, `label` and `name`. Default: all files.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct SelectionQuery {
    /// The file with this key.
    #[cfg_attr(test, param(pattern = "^[0-9a-fA-F]{64}$"))]
    pub(crate) key: Option<String>,
    /// The files with this label.
    pub(crate) label: Option<String>,
    /// The versions of this name.
    #[cfg_attr(
        test,
        param(
            pattern = "^[A-Za-z0-9][A-Za-z0-9._-]{0,62}(@[0-9a-fA-F]{64}|@[a-z0-9][a-z0-9_-]{0,62})?$"
        )
    )]
    pub(crate) name: Option<String>,
}

/// The parameters for collecting garbage.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct CollectQuery {
    /// Whether to delete although this member may not know all pins. Default false.
    pub(crate) force: bool,
}

/// The parameters for following a name.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct FollowQuery {
    /// The versions of another node's name that stay pinned on this node, 1 to 1000, until the name
    /// is followed again. Default: all versions stay.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub(crate) keep: Option<u16>,
    /// Whether to answer with 202 before the download, instead of 200 after it. Default false.
    pub(crate) background: bool,
    /// Whether this member keeps a full copy. Default false. A node that is not a member always
    /// keeps one.
    pub(crate) local: bool,
}

/// The parameters for pointing a name to a pinned file.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub(crate) struct PublishQuery {
    /// The key of the file.
    #[cfg_attr(test, param(pattern = "^[0-9a-fA-F]{64}$"))]
    pub(crate) key: String,
}

/// The parameters for unpinning old versions.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams), into_params(parameter_in = Query))]
#[serde(deny_unknown_fields)]
pub(crate) struct PruneQuery {
    /// The key of a version that the caller knows to be complete, with all its replicas.
    #[cfg_attr(test, param(pattern = "^[0-9a-fA-F]{64}$"))]
    pub(crate) key: String,
    /// The versions that stay, 1 to 1000, counted back from that version. Newer versions stay too.
    #[cfg_attr(test, param(minimum = 1, maximum = 1000))]
    pub(crate) keep: u16,
}

/// The versions that were unpinned.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Pruned {
    /// The versions, the newest first.
    pub(crate) dropped: Vec<NameVersion>,
}

/// A page of pins.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Pins {
    /// The pins, sorted by the first 16 bytes of their labels. Removed pins are sorted by key.
    pub(crate) pins: Vec<Pin>,
    /// The position of the next page; null after the last page.
    pub(crate) next: Option<String>,
}

/// A file that the node keeps until it is removed. A file has one pin for each of its labels and
/// names.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Pin {
    /// The key.
    pub(crate) key: String,
    /// What is pinned.
    pub(crate) kind: PinKind,
    /// The label of a file, or the name of a version. May be empty.
    pub(crate) label: String,
    /// The member that owns the pin of a file. Outside a network of members, a version has the id of the
    /// node that publishes its name.
    pub(crate) owner: Option<String>,
    /// Whether the pin has no owner, or this node is its owner.
    pub(crate) own: bool,
    /// The version of a name.
    pub(crate) version: Option<u64>,
    /// When the pin was added.
    pub(crate) since: Timestamp,
    /// Whether the node has all of it.
    pub(crate) state: PinState,
    /// The size of a file, once it is known.
    pub(crate) bytes: Option<u64>,
    /// The progress of a running download.
    pub(crate) pinned_bytes: Option<u64>,
    /// Why the last download failed.
    pub(crate) error: Option<String>,
    /// When this node learned of the removal of a removed pin.
    pub(crate) removed: Option<Timestamp>,
    /// Until when this node can restore a removed pin.
    pub(crate) restorable_until: Option<Timestamp>,
}

/// What a pin keeps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum PinKind {
    /// A file or a directory.
    File,
    /// A version of a name.
    Version,
}

/// The progress of a pin.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub(crate) enum PinState {
    /// The download has not begun.
    Queued,
    /// The download is running.
    Pinning,
    /// The node has all of it.
    Pinned,
    /// The last download has failed, and the node will retry.
    Failed,
    /// The pin was removed, and can be restored.
    Removed,
}

/// The replicas of pinned files.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct PinReplicas {
    /// The files by key, except for files of which the node has not listed any chunk yet.
    pub(crate) files: Vec<FileReplicas>,
}

/// The replicas of all chunks of a pinned file, on the nodes that answer and on this node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct FileReplicas {
    /// The key of the file.
    pub(crate) key: String,
    /// The replicas of the chunk with the fewest, up to `replication_factor`.
    pub(crate) replicas: usize,
    /// The replicas that this chunk should have.
    pub(crate) replication_factor: usize,
    /// The chunks without a replica. With any, the file is unreadable unless its parity restores
    /// them.
    pub(crate) missing_chunks: u64,
    /// Whether a chunk has fewer than two replicas, or fewer than it should.
    pub(crate) under_replicated: bool,
}

/// The progress or the result of a verification.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Verified {
    /// The chunks whose replicas were read.
    pub(crate) chunks: u64,
    /// The replicas that were damaged.
    pub(crate) damaged: u64,
    /// The replicas that were made in place of damaged and missing replicas.
    pub(crate) restored: u64,
    /// The good replicas of each file after the repair. Empty in a report of progress.
    pub(crate) files: Vec<FileReplicas>,
}

/// The result of removing pins.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Unpinned {
    /// The number of removed pins.
    pub(crate) pins: u64,
    /// Until when this node can restore the pins of files. The space of chunks without another pin
    /// returns then.
    pub(crate) restorable_until: Option<Timestamp>,
}

/// The result of collecting garbage.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Collected {
    /// The bytes that no longer count towards the limit of the store.
    pub(crate) freed_bytes: u64,
    /// The removed pins that this node can no longer restore.
    pub(crate) pins: Vec<Pin>,
}

/// A version of a name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct NameVersion {
    /// The name with its owner: `docs@MEMBER` or `docs@OWNER_ID`.
    pub(crate) name: String,
    /// The version, from 1.
    pub(crate) version: u64,
    /// The key of its file.
    pub(crate) key: String,
}
