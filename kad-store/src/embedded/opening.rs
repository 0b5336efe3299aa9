//! Finds the database at the path of a store. Creates, migrates or salvages it if necessary.

use std::path::{Path, PathBuf};

use parking_lot::Mutex;

use super::database::{Database, Tree};
use super::from_10::OldDatabase;
use super::header::{Fields, Header};
use super::marker::{self, Expected};
use super::rows::{COMMITS, Rows, Section};
use super::salvage::{self, Lost};
use super::staging::{self, Staging};
use super::{RedbConfig, catch_panic, is_absent, remove_if_present, with_suffix};
use crate::{StoreError, format};

/// The damaged databases that may lie beside a store. After so many, the disk is likely to damage the
/// next database too, and the store fails until the operator removes them.
const MAX_SET_ASIDE: usize = 3;

/// Serializes the creations in this process, so that all but one of them find a locked store.
static CREATING: Mutex<()> = Mutex::new(());

/// An open database with its locked header.
pub(super) struct Opened {
    pub(super) database: Database,
    pub(super) header: Header,
    pub(super) fields: Fields,
    /// What a migration or a salvage could not copy.
    pub(super) lost: Lost,
}

/// Checks the formats and both halves of a store, and changes no row.
pub(super) fn check(path: &Path) -> Result<(), StoreError> {
    staging::resume(path)?;
    if is_absent(path) {
        marker::check_unused(path)
    } else if path.is_file() {
        let old = OldDatabase::open(path)?;
        check_rows(&old, old.id, path)
    } else {
        let header = Header::open(path)?;
        let fields = header.read()?;
        let database = open_database(path, fields, &RedbConfig::default())?;
        check_rows(&database.snapshot(), fields.id, path)?;
        // The next opening need not read the journal again.
        database.close()
    }
}

pub(super) fn open(path: &Path, config: &RedbConfig) -> Result<Opened, StoreError> {
    let _creating = (!path.is_dir()).then(|| CREATING.lock());
    staging::resume(path)?;
    let (mut header, mut lost) = if path.is_dir() {
        (Header::open(path)?, Lost::default())
    } else {
        create_or_migrate(path)?
    };
    let mut fields = header.read()?;

    let open = |fields: Fields| {
        let database = open_database(path, fields, config)?;
        if config.check_on_open {
            database.verify()?;
        }
        check_rows(&database.snapshot(), fields.id, path)?;
        Ok(database)
    };
    let database = match open(fields) {
        Err(damage @ StoreError::Corrupt { .. }) if !config.check_on_open => {
            (header, lost) = salvage_closed(path, header, config)?.ok_or(damage)?;
            open(fields)?
        }
        database => database?,
    };

    fields.commits = database.snapshot().number(COMMITS)?;
    staging::clean_up(path);
    Ok(Opened {
        database,
        header,
        fields,
        lost,
    })
}

/// Opens the database, unless it has lost commits.
pub(super) fn open_database(
    path: &Path,
    fields: Fields,
    config: &RedbConfig,
) -> Result<Database, StoreError> {
    let database = Database::open(path, fields.commits, config.cache_bytes)?;
    check_commits(&database, fields)?;
    Ok(database)
}

fn check_commits(database: &Database, fields: Fields) -> Result<(), StoreError> {
    let found = catch_panic(|| database.snapshot().number(COMMITS))?;
    if found < fields.commits {
        let expected = fields.commits;
        let what = format!("its database has only {found} of its {expected} commits");
        return Err(StoreError::Corrupt { what });
    }
    Ok(())
}

/// Fails unless this release can read the rows, and the packs beside `path` belong to them.
fn check_rows(rows: &impl Rows, id: u64, path: &Path) -> Result<(), StoreError> {
    catch_panic(|| {
        let row_format = rows.get(Section::Meta, format::FORMAT_KEY.as_bytes())?;
        format::parse(row_format.as_deref(), format::FORMAT)?;

        // Bodies in a damaged part of the extents are still in packs.
        let has_packs = match catch_panic(|| rows.all(Section::Extents)?.next().transpose()) {
            Err(StoreError::Corrupt { .. }) => super::directory_of(path).exists(),
            first => first?.is_some(),
        };
        marker::check(path, Expected { id, has_packs })
    })
}

/// Installs the first database of this format: an empty one, or a copy of the file at `path`.
fn create_or_migrate(path: &Path) -> Result<(Header, Lost), StoreError> {
    // A refusal must leave no trace, so it comes before the directory.
    check(path)?;
    let staging = Staging::new(path)?;
    if path.is_dir() {
        // Another process has just installed a database.
        let path = path.to_owned();
        return Err(StoreError::Locked { path });
    }

    if is_absent(path) {
        let id = marker::random_id();
        staging.build(Fields { id, commits: 0 }, |_| Ok(()))?;
        return Ok((staging.install(None, None)?, Lost::default()));
    }

    tracing::info!(path = %path.display(), "migrating the store");
    let old = OldDatabase::open(path)?;
    let fields = Fields {
        id: old.id,
        commits: 0,
    };
    let lost = staging.build(fields, |database| salvage::copy(&old, database))?;
    drop(old);

    let aside = lost.has_unreadable_rows.then(|| name_for_damaged(path));
    let aside = aside.transpose()?;
    let header = staging.install(None, aside.as_deref())?;
    if let Some(aside) = aside {
        report_salvage(path, &aside);
    }
    Ok((header, lost))
}

/// Replaces a database that does not open by a copy without one tree; `None` if no such copy opens.
fn salvage_closed(
    path: &Path,
    header: Header,
    config: &RedbConfig,
) -> Result<Option<(Header, Lost)>, StoreError> {
    let fields = header.read()?;
    let aside = name_for_damaged(path)?;
    let staging = Staging::new(path)?;
    for tree in [Tree::Indexes, Tree::Entries, Tree::Bodies] {
        let copy = staging.scratch();
        remove_if_present(&copy)?;
        let opened = Database::open_without(path, tree, &copy, fields.commits, config.cache_bytes)
            .and_then(|database| check_commits(&database, fields).map(|()| database))
            .and_then(|database| {
                check_rows(&database.snapshot(), fields.id, path).map(|()| database)
            });
        let damaged = match opened {
            Err(StoreError::Corrupt { .. }) => continue,
            damaged => damaged?,
        };

        let lost = staging.build(fields, |database| {
            salvage::copy(&damaged.snapshot(), database)
        })?;
        drop(damaged);
        let header = staging.install(Some(header), Some(&aside))?;
        report_salvage(path, &aside);
        return Ok(Some((header, lost)));
    }
    Ok(None)
}

/// The name under which a damaged database is kept.
pub(super) fn name_for_damaged(path: &Path) -> Result<PathBuf, StoreError> {
    let name = |number| with_suffix(&staging::resolve(path), &format!(".damaged-{number}"));
    let free = (1..=MAX_SET_ASIDE).map(name).find(|name| !name.exists());
    free.ok_or_else(|| {
        StoreError::backend(format!(
            "{MAX_SET_ASIDE} damaged databases lie beside it already; replace the disk, or delete them"
        ))
    })
}

pub(super) fn report_salvage(path: &Path, aside: &Path) {
    tracing::error!(
        path = %path.display(),
        old = %aside.display(),
        "the database was damaged, and was rebuilt; check the disk, and then delete the old database"
    );
}
