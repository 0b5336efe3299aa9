//! Reports readiness to systemd, and feeds its watchdog (`sd_notify(3)`). Without `NOTIFY_SOCKET`,
//! nothing is sent.

use std::ffi::OsStr;
#[cfg(target_os = "linux")]
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;
use std::{env, io, process, thread};

use tokio::time::sleep;

use crate::Node;

/// The longest pause between two reports.
const MAX_INTERVAL: Duration = Duration::from_secs(10);

/// Reports in each period of the watchdog, so that a late report does not end the process.
const REPORTS_PER_PERIOD: u32 = 4;

/// Asks for another minute. The watchdog is already active if the node restarts itself as a member.
const STARTING: &str = "EXTEND_TIMEOUT_USEC=60000000\nWATCHDOG=1";

/// Keeps the timeouts of systemd from ending the start, whose duration grows with the store, until
/// this guard is dropped.
pub(super) struct StartGuard {
    _stop: mpsc::SyncSender<()>,
}

impl StartGuard {
    /// The reports come from a thread, as the check of the store blocks the caller while the
    /// database recovers from a crash.
    pub(super) fn new() -> Self {
        let (stop, stopped) = mpsc::sync_channel(0);
        let is_supervised = notify(STARTING);
        if is_supervised {
            thread::spawn(move || {
                while stopped.recv_timeout(interval()) == Err(RecvTimeoutError::Timeout) {
                    notify(STARTING);
                }
            });
        }
        Self { _stop: stop }
    }
}

/// Reports that the node has started, and then feeds the watchdog each time the driver has answered.
/// Unlike `/readyz`, neither depends on peers: a boot must not wait for other machines, and a restart
/// does not repair a network.
pub(super) async fn report_running(node: Node) {
    notify("READY=1");
    while node.peers().contacts().await.is_ok() {
        let is_sent = notify("WATCHDOG=1");
        if !is_sent {
            return;
        }
        sleep(interval()).await;
    }
}

pub(super) fn report_stopping() {
    notify("STOPPING=1");
}

fn interval() -> Duration {
    let period = env::var("WATCHDOG_USEC")
        .ok()
        .and_then(|text| text.parse().ok());
    period
        .filter(|micros| *micros > 0)
        .map_or(MAX_INTERVAL, |micros| {
            MAX_INTERVAL.min(Duration::from_micros(micros) / REPORTS_PER_PERIOD)
        })
}

/// Returns whether systemd supervises this process. The child of another service inherits the
/// variables.
fn notify(state: &str) -> bool {
    let is_inherited = env::var("WATCHDOG_PID").is_ok_and(|id| id.parse() != Ok(process::id()));
    let Some(socket) = env::var_os("NOTIFY_SOCKET").filter(|_| !is_inherited) else {
        return false;
    };
    if let Err(error) = send(&socket, state) {
        tracing::warn!(%error, "systemd could not be notified");
    }
    true
}

fn send(name: &OsStr, state: &str) -> io::Result<usize> {
    let address = match name.as_encoded_bytes() {
        #[cfg(target_os = "linux")]
        [b'@', name @ ..] => SocketAddr::from_abstract_name(name)?,
        _ => SocketAddr::from_pathname(name)?,
    };
    let socket = UnixDatagram::unbound()?;
    socket.set_nonblocking(true)?;
    socket.send_to_addr(state.as_bytes(), &address)
}
