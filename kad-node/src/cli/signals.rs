//! The signals that end a command.

use futures::future::{FutureExt as _, LocalBoxFuture, OptionFuture};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::cli::failure::Failure;

/// Catches a signal from now on, so that it no longer ends the process.
pub(crate) fn catch_signal(kind: SignalKind) -> Result<Signal, Failure> {
    signal(kind).map_err(|error| Failure::usage(format!("signals cannot be caught: {error}")))
}

/// Catches SIGINT (Ctrl-C), SIGTERM (`kill`, `timeout`, a shutdown) and SIGHUP (a closed terminal)
/// from its creation on.
pub(crate) struct Signals {
    interrupt: Signal,
    terminate: Signal,
    /// `None` for a daemon, which reloads files on SIGHUP, and under `nohup`.
    hangup: Option<Signal>,
}

impl Signals {
    /// For a command at a terminal.
    pub(crate) fn new() -> Result<Self, Failure> {
        let mut signals = Self::for_daemon()?;
        if !is_hangup_ignored() {
            signals.hangup = Some(catch_signal(SignalKind::hangup())?);
        }
        Ok(signals)
    }

    /// For a daemon, which SIGHUP does not end.
    pub(crate) fn for_daemon() -> Result<Self, Failure> {
        Ok(Self {
            interrupt: catch_signal(SignalKind::interrupt())?,
            terminate: catch_signal(SignalKind::terminate())?,
            hangup: None,
        })
    }

    /// Waits for the next signal, and returns it.
    ///
    /// # Cancel safety
    /// Dropping the future loses no signal.
    pub(crate) async fn recv(&mut self) -> SignalKind {
        let hangup = OptionFuture::from(self.hangup.as_mut().map(Signal::recv));
        tokio::select! {
            _ = self.interrupt.recv() => SignalKind::interrupt(),
            _ = self.terminate.recv() => SignalKind::terminate(),
            Some(_) = hangup => SignalKind::hangup(),
        }
    }

    /// Runs `work` to its end, unless a signal cancels it first.
    pub(crate) async fn interruptible<T>(
        &mut self,
        work: impl Future<Output = Result<T, Failure>>,
    ) -> Result<T, Failure> {
        tokio::select! {
            biased;
            signal = self.recv() => Err(Failure::interrupted_by(signal)),
            result = work => result,
        }
    }
}

/// Whether SIGHUP was ignored when the process started: `SigIgn` in proc_pid_status(5). Always
/// false on other systems than Linux.
fn is_hangup_ignored() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    // SIGHUP is number 1, the lowest bit.
    mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok())
        .is_some_and(|mask| mask & 1 == 1)
}

/// Runs `work` until it ends, or until SIGINT, SIGTERM or SIGHUP cancels it.
pub(crate) fn interruptible<'a, T: 'a>(
    work: impl Future<Output = Result<T, Failure>> + 'a,
) -> LocalBoxFuture<'a, Result<T, Failure>> {
    // The box keeps large futures off the stack.
    let work = work.boxed_local();
    async { Signals::new()?.interruptible(work).await }.boxed_local()
}
