//! The node that the Debian package runs for the whole machine. Root and the group `kad-node`
//! control it. The service of a custom daemon has that daemon's name.

use std::path::{Path, PathBuf};

use nix::unistd::{Uid, User};

use crate::cli::daemon;
use crate::cli::failure::Failure;

/// The data directory in `packaging/kad-node.service`. Its group may enter it, but not list or
/// change it.
pub(crate) fn directory() -> PathBuf {
    Path::new("/var/lib").join(daemon::name())
}

pub(crate) fn config_file() -> String {
    format!("/etc/{}.toml", daemon::name())
}

pub(crate) fn start_command() -> String {
    format!("sudo systemctl start {}", daemon::name())
}

pub(crate) fn access_hint() -> String {
    format!(
        "join the group of the service with 'sudo adduser $USER {}' and log in again, or use sudo",
        daemon::name()
    )
}

/// Whether the service is installed, and has run. A purge leaves the directory, but not the config
/// file.
pub(crate) fn exists() -> bool {
    Path::new(&config_file()).exists() && directory().exists()
}

/// Whether a path is in the home directory of the user's account. Tests and sandboxes point `HOME`
/// or `XDG_DATA_HOME` elsewhere, and must not reach the service.
pub(crate) fn is_in_home(path: &Path) -> bool {
    matches!(User::from_uid(Uid::effective()), Ok(Some(user)) if path.starts_with(&user.dir))
}

/// The answer to a `run` that would compete with the service, or leave files that the service
/// cannot read.
pub(crate) fn refuse_run(join_file: Option<&Path>) -> Failure {
    Failure::usage("the node of this machine is a system service")
        .with_hint(match join_file {
            Some(file) => format!(
                "make it a member with 'kad-node member join {}'",
                file.display()
            ),
            None => format!(
                "commands use it without 'run'; '{}' starts it, and {} has its settings",
                start_command(),
                config_file()
            ),
        })
        .with_hint("for a second node, give another directory with --data")
}
