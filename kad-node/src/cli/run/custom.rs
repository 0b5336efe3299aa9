//! What a custom daemon adds to `run`: its backend, its task, and the settings that its code excludes.

use std::sync::Arc;
use std::time::Duration;

use kad_core::ErrorChain;
use tokio::task::spawn_blocking;
use tokio::time::sleep;

use crate::Node;
use crate::api::MEMBER_FILE;
use crate::api::types::Code;
use crate::cli::config::Settings;
use crate::cli::daemon::{self, StartTask};
use crate::cli::data_directory::DataDirectory;
use crate::cli::failure::Failure;
use crate::local_store::Backend;

/// The first and the longest pause before the start hook is called again.
const FIRST_PAUSE: Duration = Duration::from_secs(1);
const MAX_PAUSE: Duration = Duration::from_secs(60);

/// Fails if a setting conflicts with the code of the daemon, so that neither is ignored.
pub(super) fn check(settings: &Settings) -> Result<(), Failure> {
    let name = daemon::name();
    if daemon::custom_backend().is_some() && settings.store_url.is_some() {
        let message = format!("{name} has a custom storage backend, and cannot use --store");
        return Err(Failure::usage(message)
            .with_hint("leave out --store, or remove the saved setting with --reset store_url"));
    }
    if !daemon::has_peer_rule() {
        return Ok(());
    }

    if settings.membership.is_some() {
        let message = format!("{name} has a custom rule for peers, and cannot be a member");
        return Err(Failure::usage(message).with_hint(format!(
            "leave out --join, or move {MEMBER_FILE} out of the data directory"
        )));
    }
    let has_network = settings.network.is_some()
        || settings.has_bootstrap()
        || settings.external_address.is_some()
        || !settings.listen.is_empty();
    if !has_network {
        let message = format!("{name} has a custom rule for peers, and cannot run standalone");
        return Err(Failure::usage(message).with_hint("give --listen, --bootstrap or --network"));
    }
    Ok(())
}

/// The task of the start hook, with its settings.
pub(super) struct Application(StartTask);

impl Application {
    /// `None` if the daemon has no start hook.
    pub(super) fn of(settings: &Settings) -> Result<Option<Self>, Failure> {
        let Some(hook) = daemon::start_hook() else {
            if settings.app.is_some() {
                let message = format!(
                    "{} has no application that reads the table [app]",
                    daemon::name()
                );
                return Err(Failure::usage(message)
                    .with_hint("remove the table, and the saved setting with --reset app"));
            }
            return Ok(None);
        };

        let task = hook(settings.app.clone().unwrap_or_default()).map_err(|error| {
            let cause = error.to_string().trim().replace('\n', " ");
            Failure::usage(format!("the table [app] is invalid: {cause}"))
                .with_hint("correct the table in the file of --config")
        })?;
        Ok(Some(Self(task)))
    }

    /// Runs the task until it succeeds. The node outlasts its failures, as they are usual while a network
    /// forms, and the peers need this node for their quorums.
    pub(super) async fn run(self, node: Node) {
        let mut pause = FIRST_PAUSE;
        while let Err(error) = self.0(node.clone()).await {
            tracing::warn!(error = %ErrorChain(&*error), "the application has failed, and starts again in {pause:?}");
            sleep(pause).await;
            pause = (2 * pause).min(MAX_PAUSE);
        }
    }
}

/// Opens the custom backend, if the daemon has one.
pub(super) async fn open_backend(
    data: Option<&DataDirectory>,
) -> Result<Option<Arc<dyn Backend>>, Failure> {
    let Some(open) = daemon::custom_backend() else {
        return Ok(None);
    };
    let Some(path) = data.map(|data| data.path.clone()) else {
        let message = format!("the store of {} needs a data directory", daemon::name());
        return Err(Failure::usage(message).with_hint("give a directory with --data"));
    };

    let opened = spawn_blocking(move || open(&path)).await;
    match opened.map_err(|panic| Failure::new(Code::Internal, panic))? {
        Ok(backend) => Ok(Some(backend)),
        Err(error) => Err(Failure::new(
            Code::Unavailable,
            format!("the store cannot be opened: {}", ErrorChain(&*error)),
        )),
    }
}
