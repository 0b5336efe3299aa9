//! `run`: a node that runs until a signal stops it.

mod announce;
mod arguments;
mod custom;
mod dht_gateway;
mod listeners;
mod parent;
mod reload;
mod shutdown;
mod systemd;

use std::os::unix::process::CommandExt as _;
use std::sync::Arc;
use std::time::Duration;
use std::{env, process};

use futures::FutureExt as _;
use kad_core::ErrorChain;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use tokio::signal::unix::SignalKind;
use tokio::task::{self, JoinSet};
use tokio::time::{sleep, timeout};

use self::announce::announce;
pub(crate) use self::arguments::Args;
use self::arguments::Start;
use self::listeners::Listeners;
use self::shutdown::shut_down;
use crate::api::types::Code;
use crate::api::{Api, ApiOptions, STANDALONE_HINT, serve};
use crate::cli::config::Settings;
use crate::cli::data_directory::DataDirectory;
use crate::cli::external_store::{self, ExternalStore};
use crate::cli::failure::Failure;
use crate::cli::key::client_key;
use crate::cli::log::Log;
use crate::cli::output::{CommandResult, Output};
use crate::cli::saved_settings::{self, SavedSettings};
use crate::cli::signals::{Signals, catch_signal};
use crate::cli::{daemon, member, own_node};
use crate::local_store::Backend;
use crate::{AppNode, JoinError, SpawnError};

/// Open files for four listeners with 2,048 connections each, the store and tunnels. macOS allows
/// no more.
const OPEN_FILES: u16 = 10_240;

/// The time for the response to `admin leave`, `member init` or `member join`, before the node
/// begins to stop.
const RESPONSE_DELAY: Duration = Duration::from_millis(200);

/// How long a stopped node waits for the reader of its standard output.
const PRINT_TIMEOUT: Duration = Duration::from_secs(2);

/// Why the node stops.
#[derive(PartialEq)]
enum Stop {
    Signal,
    Left,
    Restart,
    DuplicateKey,
}

pub(crate) async fn execute(args: Args) -> CommandResult {
    let mut start = args.start()?;
    let log = Log::for_daemon(start.settings.log_format, &start.settings.log)?;
    log_inherited(&start);
    start.settings.apply_membership();
    let settings = &start.settings;
    let application = custom::Application::of(settings)?;

    let mut signals = Signals::for_daemon()?;
    args.parent.map(parent::stop_with).transpose()?;
    let hangup = catch_signal(SignalKind::hangup())?;

    // Catch SIGXFSZ, so that exceeding the file size limit fails the write instead of killing the
    // process.
    let _too_large = catch_signal(SignalKind::from_raw(libc::SIGXFSZ))?;
    if let Err(error) = raise_file_limit() {
        tracing::warn!(%error, "the limit on open files could not be raised");
    }

    // Bind the listeners before opening the store. A port conflict is then reported immediately,
    // and CLI commands can connect and wait while the store opens.
    let data = start.data.as_ref();
    let starting = systemd::StartGuard::new();
    let (socket, socket_guard) = data.map(DataDirectory::listen).transpose()?.unzip();
    let dht_gateway = dht_gateway::configure(settings, data)?;
    let listeners = Listeners::bind(settings, data)?;
    let backend = signals.interruptible(custom::open_backend(data)).await?;
    let is_store_shared = match &backend {
        Some(backend) => !backend.is_exclusive(),
        None => ExternalStore::of(settings).is_some(),
    };
    let spawning = Box::pin(spawn(&args, &start, backend));
    let node = signals.interruptible(spawning).await?;
    drop(starting);

    if node.diagnostics().network_kind() == crate::NetworkKind::Open
        && !settings.requires_network_secret
    {
        tracing::warn!(
            "the network is open, so any stranger may overwrite or delete key-value pairs; use signed \
             records ('kad-node record put'), admit only members ('kad-node member init NAME'), or \
             embed the node with a validator"
        );
    }

    let options = api_options(&args, settings, data).dht_gateway(dht_gateway);
    let api = Api::new(node.clone(), options);
    let mut tasks = JoinSet::new();
    if let Some(socket) = socket {
        tasks.spawn(serve(socket, api.router()));
    }
    let addresses = listeners.serve(&api, settings, &mut tasks);
    tasks.spawn(systemd::report_running(node.clone().into()));
    tasks.spawn(watch_joining(node.clone()));
    tasks.spawn(reload::on_hangup(
        node.clone(),
        settings.deny.clone(),
        settings.network_secret_file.clone(),
        hangup,
    ));
    let application = application.map(|it| tasks.spawn(it.run(node.clone().into())));
    let first_lines = tokio::spawn(print(announce(&node, settings, data, addresses)));

    let stop = async {
        tokio::select! {
            _ = signals.recv() => Stop::Signal,
            () = api.left() => Stop::Left,
            () = api.membership_saved() => Stop::Restart,
            // Keep running if the store is shared: this node has taken the store over, so the other
            // process with this key is about to stop.
            () = node.diagnostics().refused_as_duplicate(), if !is_store_shared => Stop::DuplicateKey,
        }
    };
    let stop = wait_for_stop(&node, &mut tasks, stop).await?;
    if let Some(application) = application {
        application.abort();
    }

    if stop == Stop::DuplicateKey {
        node.shutdown().await?;
        return Err(duplicate_key(&node));
    }

    if stop == Stop::Restart {
        tracing::info!("restarting as a member");
        sleep(RESPONSE_DELAY).await;
        tasks.shutdown().await;
        node.shutdown().await?;
        drop((socket_guard, log));
        return Err(restart());
    }

    systemd::report_stopping();
    let has_left = stop == Stop::Left;
    tracing::info!("stopping; a second signal ends the process immediately");
    if has_left {
        // Keep the control socket open, because `admin leave` treats its closing as the signal that
        // the data directory has been released.
        sleep(RESPONSE_DELAY).await;
    } else {
        tasks.shutdown().await;
    }

    let last_lines = signals
        .interruptible(shut_down(
            &node,
            has_left,
            args.temporary,
            data,
            external_store::describe(settings),
        ))
        .await?;
    drop(socket_guard);

    let status = last_lines.status;
    let printed = timeout(PRINT_TIMEOUT, first_lines.then(|_| print(last_lines))).await;
    if printed.is_err() {
        tracing::warn!("standard output is blocked, so its last lines are lost");
    }
    Ok(Output::default().with_status(status))
}

fn duplicate_key(node: &AppNode) -> Failure {
    let failure = Failure::usage("another running process uses the key of this node");
    failure
        .with_hint("to move the node here, stop that process first")
        .with_hint(if node.is_member() {
            "a second machine needs a join file of its own, from 'kad-node member add NAME'"
        } else {
            "a second node needs a new data directory, and no --identity of another node"
        })
}

/// Runs the same command again in this process, whose id a service manager watches. Returns only if
/// that fails.
fn restart() -> Failure {
    let error = match env::current_exe() {
        Ok(program) => process::Command::new(program)
            .args(env::args_os().skip(1))
            .exec(),
        Err(error) => error,
    };
    Failure::new(
        Code::Internal,
        format!("the node cannot restart itself: {error}"),
    )
    .with_hint("start it again")
}

/// Logs only the names of the keys, because an edited file may have a password in a URL.
fn log_inherited(start: &Start) {
    let keys = start.inherited.names().collect::<Vec<_>>().join(", ");
    if let Some(data) = &start.data
        && !keys.is_empty()
    {
        tracing::info!(
            "{} sets {keys}; flags override these settings, and --reset KEY removes one",
            saved_settings::path(data).display()
        );
    }
}

/// Starts the node, and then saves its settings. A start that fails saves nothing.
async fn spawn(
    args: &Args,
    start: &Start,
    backend: Option<Arc<dyn Backend>>,
) -> Result<AppNode, Failure> {
    let settings = &start.settings;
    let data = start.data.as_ref();

    let saved_key = match data {
        Some(data) => saved_settings::read_standalone_key(data)?,
        None => None,
    };
    let is_new_key = saved_key.is_none();
    let standalone_key = saved_key.map_or_else(|| client_key(None), Ok)?;

    let mut builder = args.builder(settings)?;
    if !daemon::has_peer_rule() {
        builder = builder.standalone_by_default(standalone_key.clone());
    }

    let store = external_store::describe(settings);
    if let Some(backend) = backend {
        builder = builder.store(backend);
    } else if let Some(store) = ExternalStore::of(settings) {
        builder = builder.store(store.open(settings.object_retention).await?);
    } else if let Some(data) = data {
        let remedy = "give --store, or run the daemon that has the custom storage backend";
        external_store::check_not_used_by(&data.path, remedy)?;
    }
    if let Some(data) = data {
        builder = builder.data(&data.path);
    } else if store.is_none() {
        tracing::info!("there is no data directory: identity, records and contacts are not saved");
    }

    let node = own_node::spawn(builder)
        .await
        .map_err(|error| match error {
            // The hints for a `SpawnError` refer to the data directory, so they would be misleading
            // for an external store.
            SpawnError::Store(error) if store.is_some() => Failure::from(error),
            error => error.into(),
        })?;

    if let Some(data) = data {
        if let (Some(file), Some(_)) = (&settings.membership, &settings.join) {
            let saved = member::files::save(file, data);
            if let Err(error) = saved {
                // Only warn, because the node must be able to start on a full disk.
                tracing::warn!("{error}; give --join again at the next start");
            }
        }
        if node.diagnostics().is_standalone() && is_new_key {
            saved_settings::save_standalone_key(&standalone_key, data);
        }
        SavedSettings::save(&node, settings, &start.changes, start.saved.as_ref(), data);
        if store.is_some() {
            external_store::mark_used_by(&data.path);
        }
    }
    Ok(node)
}

fn api_options(args: &Args, settings: &Settings, data: Option<&DataDirectory>) -> ApiOptions {
    ApiOptions {
        data: data.map(|data| data.path.clone()),
        external_store: external_store::describe(settings),
        mode: args.mode_policy(settings),
        external_address: settings.external_address.clone(),
        ..ApiOptions::default()
    }
}

pub(crate) fn raise_file_limit() -> nix::Result<()> {
    let (soft, hard) = getrlimit(Resource::RLIMIT_NOFILE)?;
    setrlimit(
        Resource::RLIMIT_NOFILE,
        soft.max(OPEN_FILES.into()).min(hard),
        hard,
    )
}

/// The output of a daemon only describes it, so a failure does not stop it.
async fn print(output: Output) {
    if let Err(error) = output.write().await {
        tracing::warn!(%error, "standard output cannot be written");
    }
}

/// Waits for `stop`. If the node stops before, or one of the daemon's `tasks` panics, the command
/// fails, so that a service manager restarts it.
async fn wait_for_stop<T>(
    node: &AppNode,
    tasks: &mut JoinSet<()>,
    stop: impl Future<Output = T>,
) -> Result<T, Failure> {
    let cause = tokio::select! {
        reason = stop => return Ok(reason),
        () = node.stopped() => node.failure().map(|error| ErrorChain(&error).to_string()),
        Some(panic) = first_panic(tasks) => Some(panic.to_string()),
    };
    let cause = cause.map(|cause| format!(": {cause}")).unwrap_or_default();
    // This saves what can be saved.
    let _ = node.shutdown().await;
    Err(Failure::new(
        Code::Internal,
        format!("the node has stopped unexpectedly{cause}"),
    )
    .with_hint("see its log, and restart it"))
}

/// `None` once all tasks have ended without a panic.
async fn first_panic(tasks: &mut JoinSet<()>) -> Option<task::JoinError> {
    while let Some(ended) = tasks.join_next().await {
        if let Err(panic) = ended {
            return Some(panic);
        }
    }
    None
}

/// Logs once if there is no node to join. The node logs everything else itself.
async fn watch_joining(node: AppNode) {
    if node.diagnostics().is_standalone() {
        tracing::info!("{STANDALONE_HINT}");
        return;
    }
    let joined = node.joined().await;
    if joined == Err(JoinError::NoBootstrapNodes) {
        tracing::info!("no other node is known yet: waiting for connections");
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, SocketAddr};

    use crate::net::Mdns;

    use super::*;
    use crate::Node;

    async fn start() -> AppNode {
        let builder = Node::builder()
            .listen(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))
            .port_mapping(false)
            .mdns(Mdns::Off);
        crate::Apps::new().spawn(builder).await.unwrap()
    }

    /// The failure of a daemon that gets no signal for a minute.
    async fn failure_of(node: &AppNode, mut tasks: JoinSet<()>) -> Failure {
        let signal = tokio::time::sleep(Duration::from_secs(60));
        wait_for_stop(node, &mut tasks, signal).await.unwrap_err()
    }

    #[tokio::test]
    async fn an_unexpected_stop_fails_the_process() {
        let node = start().await;
        let signal = std::future::ready(());
        wait_for_stop(&node, &mut JoinSet::new(), signal)
            .await
            .unwrap();

        node.shutdown().await.unwrap();
        let failure = failure_of(&node, JoinSet::new()).await;
        assert_eq!(failure.status, crate::cli::failure::EXIT_FAILURE);
    }

    #[tokio::test]
    async fn a_panic_of_a_task_fails_the_process() {
        let node = start().await;
        let mut tasks = JoinSet::new();
        tasks.spawn(async {});
        tasks.spawn(async { panic!("on purpose") });

        let failure = failure_of(&node, tasks).await;
        assert_eq!(failure.status, crate::cli::failure::EXIT_FAILURE);
        assert!(format!("{failure:?}").contains("on purpose"), "{failure:?}");
    }
}
