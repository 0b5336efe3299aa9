//! Files and directories that only their owner can read.

use std::fs::{self, File, OpenOptions};
use std::io;
#[cfg(unix)]
use std::os::unix::fs::{DirBuilderExt as _, OpenOptionsExt as _, PermissionsExt as _};
use std::path::Path;

/// Opens a file and sets its mode to 0600.
pub fn open(options: &mut OpenOptions, path: &Path) -> io::Result<File> {
    #[cfg(unix)]
    options.mode(0o600);
    let file = options.open(path)?;
    restrict(path)?;
    Ok(file)
}

/// Sets the mode of an existing file to 0600.
#[cfg_attr(not(unix), expect(unused_variables, reason = "only Unix has modes"))]
pub fn restrict(path: &Path) -> io::Result<()> {
    #[cfg(unix)]
    if is_exposed(path) {
        let mode = if path.is_dir() { 0o700 } else { 0o600 };
        fs::set_permissions(path, fs::Permissions::from_mode(mode))?;
    }
    Ok(())
}

/// Whether other users of this machine may read or write a file or directory.
#[cfg(unix)]
pub fn is_exposed(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & 0o077 != 0)
}

/// Always false, as only Unix has modes.
#[cfg(not(unix))]
pub fn is_exposed(_: &Path) -> bool {
    false
}

/// Whether other users of this machine may list or change a directory. Entering it shows no names.
#[cfg(unix)]
pub fn is_listable(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|metadata| metadata.permissions().mode() & 0o066 != 0)
}

/// Always false, as only Unix has modes.
#[cfg(not(unix))]
pub fn is_listable(_: &Path) -> bool {
    false
}

/// Creates a directory with mode 0700, and its parents with the default mode. An existing directory
/// keeps its mode, as it may be shared on purpose.
pub fn create_dir(path: &Path) -> io::Result<()> {
    if let Some(parent) = path
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty())
    {
        fs::create_dir_all(parent)?;
    }
    let builder = &mut fs::DirBuilder::new();
    #[cfg(unix)]
    builder.mode(0o700);
    match builder.create(path) {
        Err(error) if !path.is_dir() => Err(error),
        _ => Ok(()),
    }
}
