//! Reports the paths of a tunnel while it lasts, and at its end.

use std::cell::RefCell;
use std::time::Instant;

use serde::Serialize;
use serde_json::{Value, json};

use crate::api::types::{Tunnel, TunnelPath};
use crate::cli::format::millis;
use crate::cli::output::notice;

/// Paths in the report; further paths are only counted.
const MAX_LISTED: usize = 256;

/// Records the states of a tunnel and its bytes.
pub(crate) struct PathLog {
    started_at: Instant,
    state: RefCell<Tunnel>,
    report: RefCell<Report>,
}

/// Times are counted from the attempt to connect.
#[derive(Default, Serialize)]
struct Report {
    sent: u64,
    received: u64,
    paths: Vec<Value>,
    paths_unlisted: usize,
    connected_ms: f64,
    first_byte_ms: Option<f64>,
    direct_ms: Option<f64>,
}

impl PathLog {
    pub(crate) fn new() -> Self {
        Self {
            started_at: Instant::now(),
            state: RefCell::default(),
            report: RefCell::default(),
        }
    }

    pub(crate) fn connected(&self) {
        self.report.borrow_mut().connected_ms = self.now();
    }

    pub(crate) fn sent(&self, length: usize) {
        self.report.borrow_mut().sent += length as u64;
    }

    pub(crate) fn received(&self, length: usize) {
        let mut report = self.report.borrow_mut();
        report.received += length as u64;
        report.first_byte_ms.get_or_insert_with(|| self.now());
    }

    pub(crate) fn update(&self, state: Tunnel, shows_paths: bool) {
        // A peer that stops after its last byte takes the path with it.
        let path = state
            .path
            .clone()
            .filter(|path| path.kind.is_some() || !state.ended);
        let before = self.state.replace(state).path;
        if let Some(line) = path.and_then(|path| {
            self.report
                .borrow_mut()
                .record(before.as_ref(), &path, self.now())
        }) && shows_paths
        {
            notice(&line);
        }
    }

    pub(crate) fn has_ended(&self) -> bool {
        self.state.borrow().ended
    }

    pub(crate) fn error(&self) -> Option<String> {
        self.state.borrow().error.clone()
    }

    /// The final report.
    pub(crate) fn json(&self) -> Value {
        let mut report = json!(*self.report.borrow());
        let state = self.state.borrow();
        report["peer"] = json!(state.peer);
        report["found_ms"] = json!(state.found_ms);
        report["elapsed_ms"] = json!(self.now());
        report
    }

    fn now(&self) -> f64 {
        millis(self.started_at.elapsed())
    }
}

impl Report {
    /// Records a path. Returns a line of text if it differs from the path before.
    fn record(
        &mut self,
        before: Option<&TunnelPath>,
        path: &TunnelPath,
        now: f64,
    ) -> Option<String> {
        if let Some(before) = before
            && (&before.kind, &before.remote, &before.relay)
                == (&path.kind, &path.remote, &path.relay)
        {
            // A new reason why no direct path was found is printed too.
            return (path.relay.is_some() && before.reason != path.reason)
                .then(|| path.reason.clone());
        }
        let is_first = self.paths.is_empty();
        let at = if is_first { self.connected_ms } else { now };
        let mut listed = json!(path);
        listed["at_ms"] = at.into();
        if self.paths.len() < MAX_LISTED {
            self.paths.push(listed);
        } else {
            self.paths_unlisted += 1;
        }
        let Some((kind, remote)) = path.description.as_ref().zip(path.remote.as_ref()) else {
            return Some("the path is lost; looking for another one".to_owned());
        };
        if path.relay.is_none() {
            self.direct_ms.get_or_insert(at);
        }
        Some(match (&path.relay, is_first) {
            (Some(relay), true) => format!("connected through relay {relay} after {at:.0} ms"),
            (Some(relay), false) => format!("through relay {relay} now"),
            (None, true) => format!("connected: {remote}, {kind}, after {at:.0} ms"),
            (None, false) => format!(
                "direct now: {remote}, {kind}, {:.0} ms",
                path.rtt_ms.unwrap_or_default()
            ),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn path(kind: &str, relay: Option<&str>, reason: &str) -> TunnelPath {
        TunnelPath {
            kind: Some(kind.to_owned()),
            description: Some(kind.to_owned()),
            remote: Some("203.0.113.1:4001".to_owned()),
            relay: relay.map(str::to_owned),
            rtt_ms: Some(41.0),
            reason: reason.to_owned(),
        }
    }

    #[test]
    fn each_change_of_path_is_reported_once_and_the_list_is_bounded() {
        let mut report = Report {
            connected_ms: 92.0,
            ..Report::default()
        };
        let mut before = None;
        let relayed = |reason| path("relayed", Some("server"), reason);
        for (path, line) in [
            (
                relayed(""),
                Some("connected through relay server after 92 ms"),
            ),
            (relayed(""), None),
            (relayed("symmetric NATs"), Some("symmetric NATs")),
            (
                path("punched", None, ""),
                Some("direct now: 203.0.113.1:4001, punched, 41 ms"),
            ),
            (
                TunnelPath::default(),
                Some("the path is lost; looking for another one"),
            ),
            (relayed(""), Some("through relay server now")),
        ] {
            assert_eq!(
                report.record(before.as_ref(), &path, 400.0).as_deref(),
                line
            );
            before = Some(path);
        }
        assert_eq!((report.direct_ms, report.paths.len()), (Some(400.0), 4));
        for _ in 0..MAX_LISTED {
            report.record(None, &relayed(""), 500.0);
        }
        assert_eq!((report.paths.len(), report.paths_unlisted), (MAX_LISTED, 4));
    }
}
