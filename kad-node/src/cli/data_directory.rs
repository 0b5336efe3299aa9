//! The data directory of a node, and the Unix socket of its API.

use std::fs::{self, DirBuilder, File, Permissions, TryLockError};
use std::io::{self, ErrorKind};
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::{
    DirBuilderExt as _, MetadataExt as _, OpenOptionsExt as _, PermissionsExt as _,
};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use std::{env, fmt};

use etcetera::BaseStrategy as _;
use kad_store::{RedbBackend, StoreError};
use nix::unistd::{Uid, User};
use tokio::net::{UnixListener, UnixSocket, UnixStream};
use tokio::time::sleep;

use crate::SpawnError;
use crate::api::types::Code;
use crate::cli::external_store::RECORDS_FILE;
use crate::cli::failure::Failure;
use crate::cli::{daemon, system_service};
use crate::unstable::atomic_file::{self, Existing};

const SOCKET: &str = "api.sock";

/// The daemon locks this file while it owns the socket.
const SOCKET_LOCK: &str = "api.lock";

/// The longest path of a socket on Linux, in bytes (unix(7)).
const MAX_SOCKET_PATH: usize = 107;

/// Connections that wait to be accepted. Further connections are refused.
pub(crate) const BACKLOG: u32 = 4096;

/// How long a command waits for a daemon that was started just before it. A daemon opens its socket
/// before its store, so this time does not depend on the amount of data.
const START_TIMEOUT: Duration = Duration::from_secs(1);

/// The pause between two attempts to connect.
const RETRY_DELAY: Duration = Duration::from_millis(20);

#[derive(Debug, Clone)]
pub(crate) struct DataDirectory {
    pub(crate) path: PathBuf,
    /// Whether no flag, variable or config key names the directory.
    pub(crate) is_default: bool,
}

/// Removes the socket of a daemon when it is dropped.
pub(crate) struct SocketGuard {
    path: PathBuf,
    _lock: File,
}

impl DataDirectory {
    /// The directory of the flag, of `KAD_DATA`, of the config file, or else the default. An empty
    /// `KAD_DATA`, or a user without a home, has no default.
    pub(crate) fn choose(flag: Option<&Path>, configured: Option<&Path>) -> Option<Self> {
        let variable = env::var_os("KAD_DATA");
        let named = flag
            .or_else(|| {
                variable
                    .as_ref()
                    .filter(|path| !path.is_empty())
                    .map(Path::new)
            })
            .or(configured);
        let path = match named {
            Some(path) => path.to_owned(),
            None if variable.is_some() => return None,
            None => default_path()?,
        };
        Some(Self {
            path,
            is_default: named.is_none(),
        })
    }

    /// Whether this is the directory of the system service.
    pub(crate) fn is_system(&self) -> bool {
        self.path == system_service::directory() && system_service::exists()
    }

    /// Whether this process must create no file here, because the directory's owner could not read
    /// that file. Users other than root may have a shared directory, such as the volume of a container.
    pub(crate) fn is_reserved(&self) -> bool {
        let user = Uid::effective();
        let is_foreign = self.owner().is_some_and(|owner| owner != user);
        is_foreign && (user.is_root() || self.is_system())
    }

    /// The answer to a command that would write to a [reserved](Self::is_reserved) directory.
    pub(crate) fn refuse_foreign(&self) -> Failure {
        let owner = self.owner().unwrap_or_else(Uid::effective);
        // sudo takes a number in this form.
        let name = match User::from_uid(owner) {
            Ok(Some(user)) => user.name,
            _ => format!("\\#{owner}"),
        };
        Failure::usage(format!(
            "{self} belongs to the user {name}, who could not use the files that root creates there"
        ))
        .with_hint(format!(
            "run the command with 'sudo -u {name}', or give another directory"
        ))
        .with_hint("in a container, run as that user, or give the directory to root with 'chown'")
    }

    /// The owner of the directory. A default directory that does not exist yet belongs to the owner
    /// of the home directory, which `sudo` may pass on to root.
    fn owner(&self) -> Option<Uid> {
        let levels = if self.is_default { usize::MAX } else { 1 };
        let mut paths = self.path.ancestors().take(levels);
        let existing = paths.find_map(|path| fs::metadata(path).ok())?;
        Some(Uid::from_raw(existing.uid()))
    }

    fn is_owned_by(&self, user: Uid) -> bool {
        fs::metadata(&self.path).is_ok_and(|directory| directory.uid() == user.as_raw())
    }

    /// Replaces a file that all users of the socket may read.
    pub(crate) fn write_for_commands(&self, path: &Path, text: &str) -> io::Result<()> {
        if !self.is_system() {
            return atomic_file::write(path, text.as_bytes(), Existing::Replace);
        }
        atomic_file::write(path, text.as_bytes(), Existing::ReplaceContent)?;
        fs::set_permissions(path, Permissions::from_mode(0o640))
    }

    /// The failure to read a file of [`Self::write_for_commands`].
    pub(crate) fn unreadable(&self, path: &Path, error: io::Error) -> Failure {
        let is_forbidden = error.kind() == ErrorKind::PermissionDenied;
        let failure = Failure::unreadable(path.display(), error);
        if !is_forbidden {
            failure
        } else if self.is_reserved() {
            failure.with_hint(system_service::access_hint())
        } else {
            failure.with_hint("run the command as the user of the node")
        }
    }

    pub(crate) fn socket(&self) -> PathBuf {
        self.path.join(SOCKET)
    }

    /// The command that starts a node in this directory.
    pub(crate) fn run_command(&self) -> String {
        if self.is_system() {
            system_service::start_command()
        } else if self.is_default {
            format!("{} run", daemon::name())
        } else {
            format!("{} run --data {self}", daemon::name())
        }
    }

    /// Creates the directory, and opens a socket that only this user can connect to, and the group
    /// of the system service. Refuses the directory of an incompatible release, before the caller
    /// writes its other files.
    pub(crate) fn listen(&self) -> Result<(UnixListener, SocketGuard), SpawnError> {
        let failed = |source| SpawnError::Data {
            path: self.path.clone(),
            source,
        };
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&self.path)
            .map_err(failed)?;
        let lock_path = self.path.join(SOCKET_LOCK);
        let had_lock = lock_path.exists();
        let lock = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(&lock_path)
            .map_err(failed)?;
        lock.try_lock().map_err(|error| match error {
            TryLockError::WouldBlock => SpawnError::InUse {
                path: self.path.clone(),
            },
            TryLockError::Error(error) => failed(error),
        })?;
        let guard = SocketGuard {
            path: self.socket(),
            _lock: lock,
        };
        let listener = self.bind().map_err(failed)?;
        self.check_store().inspect_err(|_| {
            if !had_lock {
                // An empty file that stays does no harm.
                let _ = fs::remove_file(&lock_path);
            }
        })?;
        Ok((listener, guard))
    }

    /// Fails if the store in the directory belongs to an incompatible release, or lacks one half.
    pub(crate) fn check_store(&self) -> Result<(), StoreError> {
        RedbBackend::precheck(&self.path.join(RECORDS_FILE))
    }

    fn bind(&self) -> io::Result<UnixListener> {
        let socket = UnixSocket::new_stream()?;
        let (path, _directory) = self.short_socket_path()?;
        // A killed node leaves its socket. If the removal fails, so does the next step.
        let _ = fs::remove_file(&path);
        socket.bind(&path)?;
        let mode = if self.is_system() { 0o660 } else { 0o600 };
        fs::set_permissions(&path, Permissions::from_mode(mode))?;
        socket.listen(BACKLOG)
    }

    /// Connects to the running node, and checks which user runs it.
    pub(crate) async fn connect(&self) -> Result<UnixStream, Failure> {
        let deadline = Instant::now() + START_TIMEOUT;
        let stream = loop {
            match self.try_connect().await {
                Err(error) if is_stopped(&error) && Instant::now() < deadline => {
                    sleep(RETRY_DELAY).await;
                }
                connected => break connected.map_err(|error| self.unreachable(&error))?,
            }
        };
        let daemon = Uid::from_raw(
            stream
                .peer_cred()
                .map_err(|error| self.unreachable(&error))?
                .uid(),
        );
        if !self.is_trusted(daemon, Uid::effective()) {
            let message = format!("the socket in {self} belongs to another user (uid {daemon})");
            return Err(Failure::new(Code::Forbidden, message).with_hint(
                "run the command as that user, or give your own directory with --data",
            ));
        }
        Ok(stream)
    }

    /// Waits until the socket accepts no connection.
    pub(crate) async fn released(&self) {
        while self.try_connect().await.is_ok() {
            sleep(RETRY_DELAY).await;
        }
    }

    async fn try_connect(&self) -> io::Result<UnixStream> {
        let (path, _directory) = self.short_socket_path()?;
        UnixStream::connect(path).await
    }

    /// A daemon sees all data and secrets of a command. Root may name the directory of a service
    /// user, and only root can create the directory of the system service.
    fn is_trusted(&self, daemon: Uid, user: Uid) -> bool {
        let is_chosen_by_root = self.is_system() || user.is_root() && !self.is_default;
        daemon == user || is_chosen_by_root && self.is_owned_by(daemon)
    }

    /// A path that fits into the address of a socket. It is valid while the returned directory is
    /// open.
    fn short_socket_path(&self) -> io::Result<(PathBuf, Option<File>)> {
        if self.socket().as_os_str().len() <= MAX_SOCKET_PATH || !cfg!(target_os = "linux") {
            return Ok((self.socket(), None));
        }
        let directory = File::open(&self.path)?;
        Ok((
            format!("/proc/self/fd/{}/{SOCKET}", directory.as_raw_fd()).into(),
            Some(directory),
        ))
    }

    fn unreachable(&self, error: &io::Error) -> Failure {
        if is_stopped(error) {
            let failure = Failure::new(Code::NotRunning, format!("no node is running in {self}"));
            let failure = failure.with_hint(format!("start it with '{}'", self.run_command()));
            if self.is_system() {
                return failure.with_hint(format!(
                    "'sudo journalctl -u {}' shows why it has stopped",
                    daemon::name()
                ));
            }
            if self.is_default && system_service::exists() {
                return failure.with_hint(format!(
                    "or use the system service with 'export KAD_DATA={}'",
                    system_service::directory().display()
                ));
            }
            return failure;
        }
        let access_hint = system_service::access_hint();
        let (code, hint) = match error.kind() {
            ErrorKind::PermissionDenied if self.is_system() => {
                (Code::Forbidden, access_hint.as_str())
            }
            ErrorKind::PermissionDenied => {
                (Code::Forbidden, "run the command as the user of the node")
            }
            ErrorKind::WouldBlock => (Code::Unavailable, "try again, or restart the node"),
            _ => (
                Code::LocalFile,
                "give the data directory of a node with --data",
            ),
        };
        Failure::new(
            code,
            format!("cannot connect to {}: {error}", self.socket().display()),
        )
        .with_hint(hint)
    }
}

/// The directory with the name of the program, in the data directory of the user.
pub(crate) fn user_path() -> Option<PathBuf> {
    Some(
        etcetera::choose_base_strategy()
            .ok()?
            .data_dir()
            .join(daemon::name()),
    )
}

/// A user's own node stays the default while it is stopped, so that no data goes to another network
/// by accident.
fn default_path() -> Option<PathBuf> {
    let own = user_path()?;
    let uses_service = system_service::exists()
        && system_service::is_in_home(&own)
        && !own.join(SOCKET_LOCK).exists();
    Some(if uses_service {
        system_service::directory()
    } else {
        own
    })
}

fn is_stopped(error: &io::Error) -> bool {
    matches!(
        error.kind(),
        ErrorKind::NotFound | ErrorKind::ConnectionRefused
    )
}

impl fmt::Display for DataDirectory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.path.display().fmt(f)
    }
}

impl Drop for SocketGuard {
    fn drop(&mut self) {
        // The next start replaces a socket that stays.
        let _ = fs::remove_file(&self.path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn another_user_is_trusted_only_by_root_and_only_as_owner_of_a_named_directory() {
        let path = tempfile::tempdir().unwrap();
        if Uid::effective().is_root() {
            std::os::unix::fs::chown(&path, Some(1000), None).unwrap();
        }
        let owner = fs::metadata(&path).unwrap().uid();
        let [root, owner, other] = [0, owner, owner + 1].map(Uid::from_raw);
        let [named, default] = [false, true].map(|is_default| DataDirectory {
            path: path.path().to_owned(),
            is_default,
        });
        assert!(default.is_trusted(owner, owner) && named.is_trusted(owner, root));
        assert!(!default.is_trusted(owner, root) && !named.is_trusted(other, root));
        assert!(!named.is_trusted(owner, other) && !named.is_trusted(other, owner));
    }
}
