//! Opens a store in PostgreSQL and S3. Only this module depends on the features `postgres` and
//! `s3`.

use std::fmt;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use kad_store::Backend;
#[cfg(feature = "s3")]
use kad_store::objects::{Bucket, DEFAULT_RETENTION, ObjectBackend, Sweep};
#[cfg(feature = "postgres")]
use kad_store::postgres::{PostgresBackend, PostgresConfig};
use serde::Serialize;

use crate::cli::config::Settings;
use crate::cli::daemon;
use crate::cli::failure::Failure;

/// The embedded store in a data directory.
pub(crate) const RECORDS_FILE: &str = "records.redb";

/// The empty file in the data directory of a node with an external store.
const MARKER_FILE: &str = "external-store";

/// The time to open the database, and the time to open the bucket.
#[cfg(feature = "postgres")]
const OPEN_TIMEOUT: Duration = Duration::from_secs(15);

/// The URLs of a store. They may contain a password until the store has been opened, which refuses
/// such URLs.
#[derive(Clone, Copy)]
pub(crate) struct ExternalStore<'a> {
    pub(crate) database: &'a str,
    pub(crate) bucket: Option<&'a str>,
}

/// The result of a sweep.
#[derive(Serialize)]
pub(crate) struct Orphans {
    pub(crate) objects: u64,
    pub(crate) orphans: u64,
    pub(crate) orphan_bytes: u64,
    pub(crate) deleted: bool,
}

impl<'a> ExternalStore<'a> {
    pub(crate) fn of(settings: &'a Settings) -> Option<Self> {
        Some(Self {
            database: settings.store_url.as_deref()?,
            bucket: settings.object_store.as_deref(),
        })
    }

    /// Fails if the settings of a daemon name only a part of what an external store needs.
    pub(crate) fn check(settings: &Settings) -> Result<(), Failure> {
        let (message, hint) = match (&settings.store_url, &settings.object_store) {
            (_, Some(_)) if !cfg!(feature = "s3") => return Err(unsupported("S3")),
            (Some(_), _) if !cfg!(feature = "postgres") => return Err(unsupported("PostgreSQL")),
            (None, Some(_)) => (
                "--object-store needs a database",
                "give its URL with --store",
            ),
            (Some(_), _) if settings.identity.is_none() && settings.membership.is_none() => (
                "--store needs --identity or --join, because a store belongs to one node id",
                "make a key file with 'kad-node admin key new', or give the file 'key' of a data \
                 directory",
            ),
            (Some(_), _) if settings.max_storage.is_none() => (
                "--store needs --max-storage, because the node cannot measure the free space of a \
                 database",
                "give a size such as --max-storage 500GB",
            ),
            _ => return Ok(()),
        };
        Err(Failure::usage(message).with_hint(hint))
    }

    /// Opens the store, and creates it if it is missing. `retention` applies to its objects.
    pub(crate) async fn open(
        self,
        retention: Option<Duration>,
    ) -> Result<Arc<dyn Backend>, Failure> {
        match (self.bucket, retention) {
            #[cfg(feature = "s3")]
            (Some(bucket), retention) => {
                let backend = with_bucket(connect(self.database).await?, bucket).await?;
                Ok(Arc::new(kad_store::Blocking::new(
                    backend.retention(retention.unwrap_or(DEFAULT_RETENTION)),
                )))
            }
            #[cfg(not(feature = "s3"))]
            (Some(_), _) => Err(unsupported("S3")),
            #[cfg(feature = "postgres")]
            (None, _) => Ok(Arc::new(kad_store::Blocking::new(
                connect(self.database).await?,
            ))),
            #[cfg(not(feature = "postgres"))]
            (None, _) => Err(unsupported("PostgreSQL")),
        }
    }
}

impl fmt::Display for ExternalStore<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.database)?;
        self.bucket
            .iter()
            .try_for_each(|bucket| write!(f, " and {bucket}"))
    }
}

/// The name of the store for messages, unless the node uses the embedded store.
pub(crate) fn describe(settings: &Settings) -> Option<String> {
    match daemon::custom_backend() {
        Some(_) => Some(format!("the backend of {}", daemon::name())),
        None => ExternalStore::of(settings).map(|store| store.to_string()),
    }
}

/// Fails if the node of this directory uses an external store, so that its embedded store is empty
/// or stale. `remedy` says how the command can reach the external store.
pub(crate) fn check_not_used_by(data: &Path, remedy: &str) -> Result<(), Failure> {
    let marker = data.join(MARKER_FILE);
    if !marker.exists() {
        return Ok(());
    }

    let failure = Failure::usage("the records and pins of this node are in an external store");
    Err(failure.with_hint(remedy).with_hint(format!(
        "to use the embedded store instead, fill it with 'kad-node admin store copy', and delete {}",
        marker.display()
    )))
}

/// Records that the node of this directory uses an external store.
pub(crate) fn mark_used_by(data: &Path) {
    let has_embedded_store = data.join(RECORDS_FILE).exists();
    if has_embedded_store && daemon::custom_backend().is_some() {
        tracing::warn!("the records and pins in {RECORDS_FILE} are not used with a custom backend");
    } else if has_embedded_store {
        tracing::warn!(
            "the records and pins in {RECORDS_FILE} are not used with --store; 'kad-node admin store \
             copy' moves them"
        );
    }
    let marker = data.join(MARKER_FILE);
    if marker.exists() {
        return;
    }
    if let Err(error) = std::fs::write(marker, "") {
        tracing::warn!(%error, "the data directory could not record that its store is external");
    }
}

/// Counts the orphans that are older than `min_age`, and deletes them if `deletes` is set.
#[cfg(feature = "s3")]
pub(crate) async fn sweep(
    database: &str,
    bucket: &str,
    min_age: Duration,
    deletes: bool,
) -> Result<Orphans, Failure> {
    let database = connect(database).await?;
    let version = opening(kad_store::AsyncBackend::version(&database)).await?;
    if version == 0 {
        return Err(Failure::usage("the database contains no store")
            .with_hint("check the schema in its URL"));
    }
    let action = if deletes { Sweep::Delete } else { Sweep::Count };
    let swept = with_bucket(database, bucket)
        .await?
        .sweep(action, min_age)
        .await?;
    Ok(Orphans {
        objects: swept.objects,
        orphans: swept.orphans,
        orphan_bytes: swept.orphan_bytes,
        deleted: deletes,
    })
}

#[cfg(not(feature = "s3"))]
pub(crate) async fn sweep(_: &str, _: &str, _: Duration, _: bool) -> Result<Orphans, Failure> {
    Err(unsupported("S3"))
}

#[cfg(feature = "postgres")]
async fn connect(url: &str) -> Result<PostgresBackend, Failure> {
    let config = PostgresConfig::from_url(url).map_err(Failure::usage)?;
    opening(PostgresBackend::open(config)).await
}

#[cfg(feature = "s3")]
async fn with_bucket(
    database: PostgresBackend,
    url: &str,
) -> Result<ObjectBackend<PostgresBackend>, Failure> {
    opening(ObjectBackend::open(
        database,
        Bucket::from_url(url).map_err(Failure::usage)?,
    ))
    .await
}

#[cfg(feature = "postgres")]
async fn opening<T>(
    step: impl Future<Output = Result<T, kad_store::StoreError>>,
) -> Result<T, Failure> {
    let reason = match tokio::time::timeout(OPEN_TIMEOUT, step).await {
        Ok(Ok(opened)) => return Ok(opened),
        Ok(Err(kad_store::StoreError::Backend(cause))) => kad_core::ErrorChain(&*cause).to_string(),
        Ok(Err(error)) => kad_core::ErrorChain(&error).to_string(),
        Err(_) => format!("no answer within {} s", OPEN_TIMEOUT.as_secs()),
    };
    Err(Failure::new(
        crate::api::types::Code::Unavailable,
        format!("the store cannot be opened: {reason}"),
    ))
}

fn unsupported(engine: &str) -> Failure {
    Failure::usage(format!("this binary was built without {engine}"))
        .with_hint("build it with 'cargo build --release --features postgres,s3'")
}
