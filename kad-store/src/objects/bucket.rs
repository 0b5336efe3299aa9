//! The requests to the object storage.

use std::collections::HashSet;
use std::error::Error as _;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use std::{fmt, iter};

use bytes::Bytes;
use futures::{Stream, StreamExt as _, future};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Setting};
use object_store::path::Path;
use object_store::{Error, ObjectMeta, ObjectStore, ObjectStoreExt as _, RetryConfig};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use super::rows::Id;
use crate::StoreError;

/// Concurrent reads, and concurrent writes. At 50 ms a request, 32 chunks of 256 KiB are 160 MB/s.
const MAX_REQUESTS: usize = 32;

/// A failed request is repeated this often, within this time. The store handles longer failures.
const MAX_RETRIES: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(3);

/// Missing objects that are remembered. A further missing object counts as a failure of the bucket.
const MAX_MISSING: usize = 16_384;

/// The object that distinguishes a lost object from a wrong bucket.
const MARKER: &str = "marker";

/// A location in object storage, which any number of stores may share.
///
/// Each store sends at most 32 reads and 32 writes at a time; further requests wait. `Debug` omits
/// the credentials.
pub struct Bucket {
    client: Arc<dyn ObjectStore>,
    prefix: Path,
    reads: Semaphore,
    writes: Semaphore,
    /// The objects that were not found, and still have rows.
    missing: Mutex<HashSet<Path>>,
}

/// An object in a listing.
pub(super) struct Listed {
    pub(super) name: Id,
    pub(super) bytes: u64,
    pub(super) written: SystemTime,
}

impl Bucket {
    /// The location `s3://BUCKET[/PREFIX]`. Sends no request.
    ///
    /// All other settings come from the environment: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`,
    /// `AWS_REGION`, `AWS_ENDPOINT`, and the further variables of [`AmazonS3Builder::from_env`]. A
    /// request times out after 30 s. If the process has no default provider for rustls, this
    /// function installs ring.
    ///
    /// # Errors
    /// [`StoreError::Backend`] if the URL has another form, or a variable is invalid. The message
    /// never repeats the URL.
    pub fn from_url(url: &str) -> Result<Self, StoreError> {
        let invalid = || {
            StoreError::backend(
                "the URL of the bucket is not s3://BUCKET/PREFIX; credentials belong in \
                 AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY",
            )
        };
        let location = url.strip_prefix("s3://").ok_or_else(invalid)?;
        let (name, prefix) = location.split_once('/').unwrap_or((location, ""));
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"-._/".contains(&byte);
        if name.is_empty() || !location.bytes().all(is_allowed) {
            return Err(invalid());
        }
        // An error means that the application has chosen a provider.
        #[allow(
            deprecated,
            reason = "since rustls 0.23.48, for lack of post-quantum algorithms"
        )]
        let _ = rustls::crypto::ring::default_provider().install_default();
        let client = AmazonS3Builder::from_env()
            .with_bucket_name(name)
            .with_retry(RetryConfig {
                max_retries: MAX_RETRIES,
                retry_timeout: RETRY_TIMEOUT,
                ..RetryConfig::default()
            })
            // Objects are deleted one by one, for which a plain DELETE is enough.
            .with_disable_bulk_delete(true);
        check_settings(&client).map_err(StoreError::backend)?;
        Ok(Self::new(
            Arc::new(client.build().map_err(describe)?),
            prefix,
        ))
    }

    /// The objects under `prefix` in a client of [`object_store`] that the caller has configured.
    #[must_use]
    pub fn new(client: Arc<dyn ObjectStore>, prefix: impl Into<Path>) -> Self {
        Self {
            client,
            prefix: prefix.into(),
            reads: Semaphore::new(MAX_REQUESTS),
            writes: Semaphore::new(MAX_REQUESTS),
            missing: Mutex::default(),
        }
    }

    pub(super) fn of_store(&self, store: Id) -> Self {
        Self::new(self.client.clone(), self.path(store))
    }

    pub(super) async fn write_marker(&self) -> Result<(), StoreError> {
        let content = "A store of Nautilus KAD needs this object.\n";
        self.client
            .put(&self.path(MARKER), content.into())
            .await
            .map(drop)
            .map_err(describe)
    }

    pub(super) async fn check_marker(&self) -> Result<(), StoreError> {
        let path = self.path(MARKER);
        match self.client.head(&path).await {
            Err(Error::NotFound { .. }) => Err(StoreError::backend(format!(
                "the bucket does not contain {path}; use the bucket and the prefix with which the \
                 store was created"
            ))),
            found => found.map(drop).map_err(describe),
        }
    }

    pub(super) async fn put(&self, name: Id, body: Bytes) -> Result<(), StoreError> {
        let _permit = self.writes.acquire().await;
        self.client
            .put(&self.path(name), body.into())
            .await
            .map(drop)
            .map_err(describe)
    }

    pub(super) async fn get(&self, name: Id) -> Result<Bytes, StoreError> {
        let _permit = self.reads.acquire().await;
        let path = self.path(name);
        match self.client.get(&path).await {
            Err(Error::NotFound { .. }) => {
                // A missing bucket is a failure of the store, and no damage to each of its records.
                self.check_marker().await?;
                let what = format!("the object {path} is missing");
                let mut missing = self.missing();
                if missing.len() >= MAX_MISSING && !missing.contains(&path) {
                    return Err(StoreError::backend(what));
                }
                missing.insert(path);
                Err(StoreError::Corrupt { what })
            }
            response => response.map_err(describe)?.bytes().await.map_err(describe),
        }
    }

    /// Whether a read has missed this object since the last call.
    pub(super) fn take_missing(&self, name: Id) -> bool {
        self.missing().remove(&self.path(name))
    }

    fn missing(&self) -> MutexGuard<'_, HashSet<Path>> {
        self.missing.lock()
    }

    /// Deletes an object, which may be missing.
    pub(super) async fn delete(&self, name: Id) -> Result<(), StoreError> {
        let _permit = self.writes.acquire().await;
        match self.client.delete(&self.path(name)).await {
            Err(Error::NotFound { .. }) => Ok(()),
            deleted => deleted.map_err(describe),
        }
    }

    /// The objects whose names a store can have written.
    pub(super) fn list(&self) -> impl Stream<Item = Result<Listed, StoreError>> + Unpin {
        let parse = move |object: ObjectMeta| {
            let name = Id::from_hex(object.location.filename()?)?;
            (object.location == self.path(name)).then(|| Listed {
                name,
                bytes: object.size,
                written: object.last_modified.into(),
            })
        };
        let objects = self.client.list(Some(&self.prefix));
        objects.filter_map(move |object| {
            future::ready(object.map(parse).map_err(describe).transpose())
        })
    }

    fn path(&self, name: impl fmt::Display) -> Path {
        self.prefix.clone().join(name.to_string())
    }
}

impl fmt::Debug for Bucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bucket")
            .field("prefix", &self.prefix)
            .finish_non_exhaustive()
    }
}

/// Refuses the settings with which the client would panic at its first request.
fn check_settings(client: &AmazonS3Builder) -> Result<(), String> {
    for setting in [
        Setting::AccessKeyId,
        Setting::Token,
        Setting::Region,
        Setting::Endpoint,
    ] {
        let (name, Some(value)) = (
            setting.as_ref().to_uppercase(),
            client.get_config_value(&setting),
        ) else {
            continue;
        };
        if !value.bytes().all(|byte| byte.is_ascii_graphic()) {
            return Err(format!(
                "{name} contains a space, a line break or another invalid character"
            ));
        }
        if setting == Setting::Endpoint
            && !value.starts_with("https://")
            && !value.starts_with("http://")
        {
            return Err(format!(
                "{name} must begin with https://, or with http:// if AWS_ALLOW_HTTP is true"
            ));
        }
    }
    Ok(())
}

/// Adds the root cause, such as an invalid certificate. Reduces the XML of a response to its code,
/// because S3 repeats the request there, with its session token.
fn describe(error: Error) -> StoreError {
    let text = error.to_string();
    let (summary, xml) = text.split_at(text.find('<').unwrap_or(text.len()));
    let detail = if xml.is_empty() {
        iter::successors(error.source(), |&cause| cause.source())
            .last()
            .map(ToString::to_string)
    } else {
        xml.split(['<', '>'])
            .skip_while(|part| *part != "Code")
            .nth(1)
            .map(str::to_owned)
    };
    let summary = summary.trim_end_matches([':', ' ']);
    StoreError::backend(
        match detail.filter(|detail| !summary.contains(detail.trim_end_matches([':', ' ']))) {
            Some(detail) => format!("S3: {summary}: {detail}"),
            None => format!("S3: {summary}"),
        },
    )
}
