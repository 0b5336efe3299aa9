//! What a custom daemon adds to `run`: its backend, and the settings that its code excludes.

use std::sync::Arc;

use kad_core::ErrorChain;
use tokio::task::spawn_blocking;

use crate::api::MEMBER_FILE;
use crate::api::types::Code;
use crate::cli::config::Settings;
use crate::cli::daemon;
use crate::cli::data_directory::DataDirectory;
use crate::cli::failure::Failure;
use crate::local_store::Backend;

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
