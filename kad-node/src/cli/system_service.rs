//! The node that the Debian package runs for the whole machine. Root and the group `kad-node`
//! control it.

use std::path::Path;

use nix::unistd::{Uid, User};

use crate::cli::failure::Failure;

/// The data directory in `packaging/kad-node.service`. Its group may enter it, but not list or
/// change it.
pub(crate) const DIRECTORY: &str = "/var/lib/kad-node";

const CONFIG: &str = "/etc/kad-node.toml";

pub(crate) const START_COMMAND: &str = "sudo systemctl start kad-node";

pub(crate) const ACCESS_HINT: &str = "join the group of the service with 'sudo adduser $USER kad-node' and log in again, or use \
     sudo";

/// Whether the service is installed, and has run. A purge leaves the directory, but not the config
/// file.
pub(crate) fn exists() -> bool {
    Path::new(CONFIG).exists() && Path::new(DIRECTORY).exists()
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
                "make it a member with 'kad-node network join {}'",
                file.display()
            ),
            None => format!(
                "commands use it without 'run'; '{START_COMMAND}' starts it, and {CONFIG} has its \
                 settings"
            ),
        })
        .with_hint("for a second node, give another directory with --data")
}
