//! Malicious peers cost a node only some time and a limited amount of memory.
//!
//! The daemons are real processes. The attackers run in the test, as nodes of the network or as
//! plain QUIC clients. Tests that measure memory and time run one at a time; `--nocapture` shows
//! their figures.
#![allow(clippy::print_stdout, reason = "--nocapture shows the figures")]

pub(crate) mod attackers;
mod floods;
mod frames;
mod honest;
mod liars;
mod slow;
mod stores;

use std::time::Duration;

use self::honest::Honest;
use crate::command::process::{Daemon, noise, run, run_with_input, text};

/// Limit on the growth of a daemon's memory after the warm-up.
const GROWTH_LIMIT_KIB: u64 = 64 * 1024;

/// Honest requests during an attack that a 99th percentile needs.
const MIN_SAMPLES: usize = 100;

/// Measures a daemon under attack. Only one test does so at a time.
struct Measurement {
    daemon: Daemon,
    honest: Honest,
    resident: u64,
    quiet: Duration,
    _alone: tokio::sync::MutexGuard<'static, ()>,
}

impl Measurement {
    /// Starts a daemon, and an honest peer that sends requests at a constant rate.
    async fn begin() -> Self {
        static ALONE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
        let alone = ALONE.lock().await;
        // The default depends on the memory of the machine, and attackers on loopback do not count
        // as one host.
        let config = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&config, "[limits]\nconnections = 128").unwrap();
        let daemon = Daemon::start(&["--config", config.path().to_str().unwrap()]);
        let honest = Honest::start(attackers::target(&daemon));
        Self {
            daemon,
            honest,
            resident: 0,
            quiet: Duration::ZERO,
            _alone: alone,
        }
    }

    /// Ends the warm-up: memory and latency at this time are the baseline.
    async fn measure(&mut self) {
        self.quiet = self.honest.quiet().await;
        self.resident = self.daemon.kib("VmRSS");
    }

    /// Whether there were enough honest requests. On a fast machine, an attack must be repeated for
    /// that.
    fn has_enough_samples(&self) -> bool {
        self.honest.asked() >= 2 * MIN_SAMPLES
    }

    /// Checks that all honest requests were answered in time, that peak memory has stayed within
    /// its limit, and that a file of 1 MB can be stored and fetched.
    async fn verify(self, attack: &str) {
        self.verify_allowing_busy(attack, 0).await;
    }

    /// Checks as [`verify`](Self::verify) does, but `busy` percent of the honest requests may have
    /// been refused as Busy.
    async fn verify_allowing_busy(mut self, attack: &str, busy: usize) {
        let under = self.honest.so_far().await;
        let peak = self.daemon.kib("VmHWM");
        let after = self.daemon.kib("VmRSS");
        let growth = peak.saturating_sub(self.resident);
        println!(
            "{attack}: honest p99 {:?} quiet, {under} under attack; resident {} KiB before, peak \
             +{growth} KiB, {after} KiB after",
            self.quiet, self.resident
        );
        assert!(growth <= GROWTH_LIMIT_KIB, "{growth} KiB more");
        let bound = (5 * self.quiet).max(honest::FLOOR);
        assert!(under.p99 <= bound, "{under}, more than {bound:?}");
        assert_eq!(under.failed, 0, "honest requests failed: {under}");
        assert!(100 * under.busy <= busy * under.count, "{under}");
        assert!(under.count >= MIN_SAMPLES, "{under}: too few requests");
        let at = format!("--bootstrap={}", self.daemon.address);
        let transfer = tokio::task::spawn_blocking(move || {
            let content = noise(1, 1_000_000);
            let put = run_with_input(&["file", "put", "--json", "--quorum=1", &at, "-"], &content);
            assert!(put.status.success(), "{put:?}");
            let got = run(&["file", "get", &at, &text(&put.last_json()["key"])]);
            assert!(got.stdout == content, "{}", got.stderr);
        });
        transfer.await.unwrap();
    }
}
