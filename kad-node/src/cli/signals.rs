//! The signals that end a command.

use tokio::signal::unix::{Signal, SignalKind, signal};

use super::reply::Failure;

/// Catches a signal from now on, so that it no longer ends the process.
pub(crate) fn listen_to(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::usage(format!("signals cannot be caught: {error}")))
}

/// Catches SIGINT (Ctrl-C), SIGTERM (`kill`, `timeout`, a shutdown) and SIGHUP (a closed terminal).
pub(crate) struct Stop {
    interrupt: Signal,
    terminate: Signal,
    /// `None` for a daemon, which reloads files on SIGHUP, and under `nohup`.
    hangup: Option<Signal>,
}

impl Stop {
    /// For a command at a terminal.
    pub(crate) fn new() -> Result<Self, Failure> {
        let hangup = match is_hangup_ignored() {
            true => None,
            false => Some(listen_to(SignalKind::hangup())?),
        };
        Ok(Self {
            hangup,
            ..Self::of_daemon()?
        })
    }

    /// For a daemon, which SIGHUP does not end.
    pub(crate) fn of_daemon() -> Result<Self, Failure> {
        Ok(Self {
            interrupt: listen_to(SignalKind::interrupt())?,
            terminate: listen_to(SignalKind::terminate())?,
            hangup: None,
        })
    }

    /// Waits for the next signal, and returns it.
    ///
    /// # Cancel safety
    /// Dropping the future loses no signal.
    pub(crate) async fn signal(&mut self) -> SignalKind {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.interrupt.recv() => SignalKind::interrupt(),
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = hangup => SignalKind::hangup(),
        }
    }

    /// Waits for the next signal.
    pub(crate) async fn wait(&mut self) {
        self.signal().await;
    }
}

/// Whether SIGHUP was ignored when the process started: `SigIgn` in proc_pid_status(5). Always false on other systems
/// than Linux.
fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is number 1, the lowest bit.
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 == 1)
}
