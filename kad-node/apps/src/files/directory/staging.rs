//! Builds an extracted tree in a private staging directory, and moves it into the target when it is
//! complete.
//!
//! The staging directory is inside the target, because the target may be a mount point or have a
//! read-only parent.
//!
//! Every name is created exclusively, and before the first link exists. A link therefore cannot
//! replace a parent of another entry, even on a file system that ignores case. A link begins as a
//! regular file that contains its target, which also keeps the targets out of memory.

use std::fs::{self, File, Permissions, TryLockError};
use std::io::{self, Read};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, CWD, Mode, OFlags, Timespec, Timestamps, UTIME_OMIT};
use rustix::io::Errno;

use super::listing::Row;
use super::{EntryError, EntryKind, ExtractError};

/// Permissions and the sticky bit, without the set-id bits.
const RESTORED_MODE: u16 = 0o777 | STICKY_BIT;
const STICKY_BIT: u16 = 0o1000;

/// All permissions of the owner.
const OWNER_MODE: u16 = 0o700;

/// A tree under construction. It is removed when dropped, unless it was committed. All methods
/// block.
pub(super) struct Staging {
    directory: File,
    name: PathBuf,
    /// The bits that restored modes keep.
    allowed_mode: u16,
    /// The bits that the mode of the root keeps.
    root_mode: u16,
    target: Target,
}

impl Staging {
    /// Locks the target, and creates a staging directory for a root with these children.
    pub(super) fn create<'a>(
        path: &Path,
        children: impl Iterator<Item = &'a Path>,
    ) -> Result<Self, ExtractError> {
        let name = staging_name(children);
        let mut target = Target::lock(path)?;
        for child in fs::read_dir(path).map_err(unwritable(path))? {
            let child = child.map_err(unwritable(path))?.file_name();
            // The root of a new file system has `lost+found`.
            if child != name.as_os_str() && child != "lost+found" {
                return Err(ExtractError::NotEmpty(path.to_owned()));
            }
        }
        remove_tree(&path.join(&name)).map_err(unwritable(path))?;
        rustix::fs::mkdirat(&target.directory, &name, Mode::RWXU).map_err(unwritable(path))?;
        target.uncommitted.push(name.clone());
        let directory =
            open(&target.directory, &name, OFlags::DIRECTORY).map_err(unwritable(path))?;
        let allowed_mode = allowed_mode(&directory).map_err(unwritable(path))?;
        Ok(Self {
            allowed_mode,
            root_mode: allowed_mode & target.allowed_mode().map_err(unwritable(path))?,
            directory,
            name,
            target,
        })
    }

    pub(super) fn create_directory(&self, path: &Path) -> io::Result<()> {
        Ok(rustix::fs::mkdirat(&self.directory, path, Mode::RWXU)?)
    }

    /// Creates a file or the placeholder of a link, and removes it if `fill` fails.
    pub(super) fn create_file(
        &self,
        path: &Path,
        row: &Row,
        fill: impl FnOnce(&mut File) -> Result<(), EntryError>,
    ) -> Result<(), EntryError> {
        let mut file = open(
            &self.directory,
            path,
            OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL,
        )?;
        if let Err(error) = fill(&mut file) {
            rustix::fs::unlinkat(&self.directory, path, AtFlags::empty())
                .map_err(io::Error::from)?;
            return Err(error);
        }
        if row.kind == EntryKind::File {
            restore_attributes(&file, row, self.allowed_mode).map_err(EntryError::Attributes)?;
        }
        Ok(())
    }

    /// Replaces a placeholder with its link.
    pub(super) fn convert_to_link(&self, path: &Path, row: &Row) -> Result<(), EntryError> {
        let mut target = Vec::new();
        open(&self.directory, path, OFlags::RDONLY)?.read_to_end(&mut target)?;
        rustix::fs::unlinkat(&self.directory, path, AtFlags::empty()).map_err(io::Error::from)?;
        rustix::fs::symlinkat(target, &self.directory, path).map_err(io::Error::from)?;
        rustix::fs::utimensat(
            &self.directory,
            path,
            &times(row),
            AtFlags::SYMLINK_NOFOLLOW,
        )
        .map_err(|error| EntryError::Attributes(error.into()))
    }

    /// Restores the attributes of a complete directory that is not a child of the root.
    pub(super) fn finish_directory(&self, path: &Path, row: &Row) -> Result<(), EntryError> {
        open(&self.directory, path, OFlags::DIRECTORY)
            .and_then(|directory| restore_attributes(&directory, row, self.allowed_mode))
            .map_err(EntryError::Attributes)
    }

    /// Prepares the target for the children of the root.
    pub(super) fn begin_commit(&self, root: &Row) -> io::Result<()> {
        // Without this, a power failure could leave the final names with incomplete contents.
        sync(&self.target.directory)?;
        // A private root must protect its children from the moment they arrive.
        let writable_root = Row {
            mode: root.mode | OWNER_MODE,
            ..*root
        };
        self.target
            .restore_attributes(&writable_root, self.root_mode | OWNER_MODE)
    }

    /// Moves a child of the root into the target.
    pub(super) fn move_child(&mut self, name: &Path, row: &Row) -> Result<(), EntryError> {
        let is_directory = row.kind == EntryKind::Directory;
        let directory = is_directory
            .then(|| open(&self.directory, name, OFlags::DIRECTORY))
            .transpose()?;
        rustix::fs::renameat(&self.directory, name, &self.target.directory, name)
            .map_err(io::Error::from)?;
        self.target.uncommitted.push(name.to_owned());

        // A read-only directory cannot be moved, so its mode is restored afterwards.
        if let Some(directory) = directory {
            restore_attributes(&directory, row, self.allowed_mode)
                .map_err(EntryError::Attributes)?;
        }
        Ok(())
    }

    /// Removes the staging directory with any child that could not be moved, and waits for the disk.
    pub(super) fn commit(mut self, root: &Row) -> io::Result<()> {
        let target = &mut self.target;
        remove_tree(&target.path.join(&self.name))?;
        target.restore_attributes(root, self.root_mode)?;
        sync(&target.directory)?;
        target.uncommitted.clear();
        target.is_temporary = false;
        Ok(())
    }
}

/// The locked directory that receives the tree.
struct Target {
    path: PathBuf,
    directory: File,
    /// The children that are removed on drop.
    uncommitted: Vec<PathBuf>,
    /// Whether the directory itself is removed on drop.
    is_temporary: bool,
}

impl Target {
    fn lock(path: &Path) -> Result<Self, ExtractError> {
        // With a trailing slash, the system would follow a link.
        let path: PathBuf = path.components().collect();
        let existing = fs::symlink_metadata(&path).ok();
        if existing.as_ref().is_some_and(|metadata| !metadata.is_dir()) {
            return Err(ExtractError::NotEmpty(path));
        }
        fs::create_dir_all(&path).map_err(unwritable(&path))?;
        let directory = open(CWD, &path, OFlags::DIRECTORY).map_err(unwritable(&path))?;
        // Other errors are ignored, because some network file systems cannot lock a directory.
        if let Err(TryLockError::WouldBlock) = directory.try_lock() {
            return Err(ExtractError::Busy(path));
        }
        Ok(Self {
            path,
            directory,
            uncommitted: Vec::new(),
            is_temporary: existing.is_none(),
        })
    }

    /// The bits that the mode of the target may have: an existing target gains no permission.
    fn allowed_mode(&self) -> io::Result<u16> {
        if self.is_temporary {
            return Ok(RESTORED_MODE);
        }
        Ok(self.directory.metadata()?.permissions().mode() as u16 | STICKY_BIT)
    }

    /// The target keeps its attributes if the archive has none for it, if another user owns it, or if
    /// its file system has no modes.
    fn restore_attributes(&self, root: &Row, allowed_mode: u16) -> io::Result<()> {
        if root.is_implicit {
            return Ok(());
        }
        match restore_attributes(&self.directory, root, allowed_mode) {
            Err(error) if concerns_one_entry(&error) => Ok(()),
            result => result,
        }
    }

    fn roll_back(&self) -> io::Result<()> {
        // The staging directory is removed last, because it marks the target as incomplete.
        for name in self.uncommitted.iter().rev() {
            remove_tree(&self.path.join(name))?;
        }
        if self.is_temporary {
            fs::remove_dir(&self.path)?;
        }
        Ok(())
    }
}

impl Drop for Target {
    fn drop(&mut self) {
        if let Err(error) = self.roll_back() {
            tracing::warn!(path = ?self.path, %error, "cannot remove a partly extracted directory");
        }
    }
}

pub(super) fn unwritable<E: Into<io::Error>>(path: &Path) -> impl FnOnce(E) -> ExtractError {
    |error| ExtractError::Write {
        path: path.to_owned(),
        error: error.into(),
    }
}

/// Whether other entries may succeed: the disk is neither full nor failing, and the extraction was not
/// cancelled.
pub(super) fn concerns_one_entry(error: &io::Error) -> bool {
    let of_the_disk = [
        Errno::NOSPC,
        Errno::DQUOT,
        Errno::IO,
        Errno::ROFS,
        Errno::NODEV,
        Errno::NXIO,
        Errno::NOTCONN,
        Errno::STALE,
    ];
    Errno::from_io_error(error).is_some_and(|errno| !of_the_disk.contains(&errno))
}

/// A name that is the same in every attempt. No child has this name, because it would have to
/// contain its own hash.
fn staging_name<'a>(children: impl Iterator<Item = &'a Path>) -> PathBuf {
    let mut hasher = blake3::Hasher::new();
    for name in children {
        hasher.update(name.as_os_str().as_bytes());
    }
    format!("kad-incomplete-{}", &hasher.finalize().to_hex()[..32]).into()
}

/// Opens a path whose last component is not a link. A new file is private.
fn open(directory: impl AsFd, path: &Path, flags: OFlags) -> io::Result<File> {
    let flags = flags | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    Ok(rustix::fs::openat(directory, path, flags, Mode::RUSR | Mode::WUSR)?.into())
}

/// The restored bits that the umask allows in a new, empty directory. A process cannot read its umask
/// without changing it for all its threads.
fn allowed_mode(directory: &File) -> io::Result<u16> {
    let probe = Path::new("probe");
    rustix::fs::mkdirat(directory, probe, Mode::RWXU | Mode::RWXG | Mode::RWXO)?;
    let mode = open(directory, probe, OFlags::DIRECTORY)?
        .metadata()?
        .permissions()
        .mode();
    rustix::fs::unlinkat(directory, probe, AtFlags::REMOVEDIR)?;
    Ok((mode as u16 | STICKY_BIT) & RESTORED_MODE)
}

fn restore_attributes(file: &File, row: &Row, allowed_mode: u16) -> io::Result<()> {
    if !row.is_implicit {
        rustix::fs::futimens(file, &times(row))?;
    }
    file.set_permissions(Permissions::from_mode((row.mode & allowed_mode).into()))
}

fn times(row: &Row) -> Timestamps {
    Timestamps {
        last_access: Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
        last_modification: Timespec {
            tv_sec: row.modified,
            tv_nsec: row.nanoseconds as _,
        },
    }
}

/// Flushes the whole file system, which is much faster than flushing each file.
fn sync(directory: &File) -> io::Result<()> {
    #[cfg(target_os = "linux")]
    rustix::fs::syncfs(directory)?;
    #[cfg(not(target_os = "linux"))]
    rustix::fs::sync();
    directory.sync_all()
}

/// Removes a path if it exists, including read-only directories. Links are not followed.
pub(super) fn remove_tree(path: &Path) -> io::Result<()> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        Err(_) if !fs::symlink_metadata(path)?.is_dir() => fs::remove_file(path),
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            make_writable(path)?;
            fs::remove_dir_all(path)
        }
        result => result,
    }
}

fn make_writable(root: &Path) -> io::Result<()> {
    let mut pending = vec![root.to_owned()];
    while let Some(directory) = pending.pop() {
        fs::set_permissions(&directory, Permissions::from_mode(OWNER_MODE.into()))?;
        for child in fs::read_dir(directory)? {
            let child = child?;
            if child.file_type()?.is_dir() {
                pending.push(child.path());
            }
        }
    }
    Ok(())
}
