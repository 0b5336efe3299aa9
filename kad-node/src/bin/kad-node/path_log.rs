//! Reports the paths of a connection while it lasts, and at its end.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kad_core::NodeId;
use kad_net::quic::{Connection, PathKind, PathReport};
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::format::millis;
use crate::output::notice;

/// Paths in the report; further ones are only counted.
const MAX_LISTED: usize = 256;

/// Describes a change of path. `connected` is the time that it took to connect, for the first path.
fn describe(path: &PathReport, connected: Option<Duration>) -> String {
    let Some(kind) = path.kind else {
        return "the path is lost; looking for another one".to_owned();
    };
    let relay = match (path.relay, path.remote) {
        (Some(relay), _) => format!("relay {relay}"),
        (None, Some(remote)) => format!("relay {remote}"),
        (None, None) => "a relay".to_owned(),
    };
    let at = path
        .remote
        .map_or_else(String::new, |remote| format!("{remote}, "));
    let rtt = path
        .rtt
        .map_or_else(String::new, |rtt| format!(", {} ms", rtt.as_millis()));
    match (kind, connected.map(|after| after.as_millis())) {
        (PathKind::Relayed, Some(after)) => format!("connected through {relay} after {after} ms"),
        (PathKind::Relayed, None) => format!("through {relay} now"),
        (kind, Some(after)) => format!("connected: {at}{kind}, after {after} ms"),
        (kind, None) => format!("direct now: {at}{kind}{rtt}"),
    }
}

fn path_json((at, path): &(Duration, PathReport)) -> Value {
    json!({
        "at_ms": millis(*at),
        "kind": path.kind.map(kind_name),
        "remote": path.remote.map(|remote| remote.to_string()),
        "relay": path.relay.map(|relay| relay.to_string()),
        "rtt_ms": path.rtt.map(millis),
        "reason": &*path.reason,
    })
}

fn kind_name(kind: PathKind) -> &'static str {
    match kind {
        PathKind::Lan => "lan",
        PathKind::DirectV6 => "direct_v6",
        PathKind::DirectV4 => "direct_v4",
        PathKind::Mapped => "mapped",
        PathKind::Punched => "punched",
        PathKind::Relayed => "relayed",
        _ => "other",
    }
}

/// Statistics of a connection. Times are counted from the attempt to connect.
#[derive(Debug, Default)]
struct Stats {
    /// When the addresses of the peer were found, at the connecting end.
    found: Option<Duration>,
    paths: Vec<(Duration, PathReport)>,
    /// The path in use.
    last: Option<PathReport>,
    unlisted: usize,
    connected: Option<Duration>,
    direct: Option<Duration>,
    first_byte: Option<Duration>,
    sent: u64,
    received: u64,
}

/// Records the paths of a connection, and of those that replace it, and prints them to standard error.
#[derive(Debug)]
pub(crate) struct PathLog {
    started_at: Instant,
    stats: Arc<Mutex<Stats>>,
    /// The task that follows the current connection. Dropping the set aborts it.
    follower: Mutex<JoinSet<()>>,
}

impl PathLog {
    /// A log without a connection. `started_at` is the start of the attempt to connect.
    pub(crate) fn new(started_at: Instant) -> Self {
        Self {
            started_at,
            stats: Arc::default(),
            follower: Mutex::default(),
        }
    }

    /// A log that follows a connection. `found` is the time that it took to find the addresses of the peer.
    pub(crate) fn follow(connection: &Connection, started_at: Instant, found: Option<Duration>) -> Self {
        let log = Self::new(started_at);
        log.lock().found = found;
        log.switch_to(connection);
        log
    }

    /// Follows this connection instead of the previous one.
    pub(crate) fn switch_to(&self, connection: &Connection) {
        let mut follower = lock(&self.follower);
        *follower = JoinSet::new();
        // The first path of the new connection counts as a change, even with the same addresses.
        self.lock().last = None;
        follower.spawn(follow(connection.path(), self.stats.clone(), self.started_at));
    }

    pub(crate) fn sent(&self, length: usize) {
        self.lock().sent += length as u64;
    }

    pub(crate) fn received(&self, length: usize) {
        let mut stats = self.lock();
        stats.received += length as u64;
        stats.first_byte.get_or_insert_with(|| self.started_at.elapsed());
    }

    pub(crate) fn has_received(&self) -> bool {
        self.lock().received > 0
    }

    /// The final report.
    pub(crate) fn json(&self, peer: NodeId) -> Value {
        let stats = self.lock();
        let paths: Vec<_> = stats.paths.iter().map(path_json).collect();
        json!({
            "peer": peer.to_string(),
            "sent": stats.sent,
            "received": stats.received,
            "paths": paths,
            "paths_unlisted": stats.unlisted,
            "found_ms": stats.found.map(millis),
            "connected_ms": stats.connected.map(millis),
            "first_byte_ms": stats.first_byte.map(millis),
            "direct_ms": stats.direct.map(millis),
            "elapsed_ms": millis(self.started_at.elapsed()),
        })
    }

    fn lock(&self) -> MutexGuard<'_, Stats> {
        lock(&self.stats)
    }
}

async fn follow(mut updates: watch::Receiver<PathReport>, stats: Arc<Mutex<Stats>>, started_at: Instant) {
    loop {
        let path = updates.borrow_and_update().clone();
        if let Some(line) = record_path(&mut lock(&stats), path, started_at.elapsed()) {
            notice(&line);
        }
        if updates.changed().await.is_err() {
            return;
        }
    }
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing panics while it is locked.
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records a path. Returns a line of text if it differs from the last one.
fn record_path(stats: &mut Stats, path: PathReport, at: Duration) -> Option<String> {
    let same =
        |last: &&mut PathReport| (last.kind, last.remote, last.relay) == (path.kind, path.remote, path.relay);
    if let Some(last) = stats.last.as_mut().filter(same) {
        // A new reason why no direct path was found is printed too.
        let is_new = path.kind == Some(PathKind::Relayed) && last.reason != path.reason;
        last.reason = path.reason.clone();
        return is_new.then(|| path.reason.to_string());
    }
    if path.kind.is_none() && stats.connected.is_none() {
        return None; // The connection has had no path yet.
    }
    let first = stats.connected.is_none().then_some(at);
    stats.connected.get_or_insert(at);
    if path.kind.is_some_and(|kind| kind != PathKind::Relayed) {
        stats.direct.get_or_insert(at);
    }
    let line = describe(&path, first);
    stats.last = Some(path.clone());
    match stats.paths.len() < MAX_LISTED {
        true => stats.paths.push((at, path)),
        false => stats.unlisted += 1,
    }
    Some(line)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use kad_core::{Contact, Keypair, NetworkId, Parameters};
    use kad_net::nat::candidates::{Candidate, CandidateKind};
    use kad_net::peer_record::PeerRecord;
    use kad_net::quic::{Listener, Protocol, QuicConfig, QuicLimits, QuicTransport};
    use kad_net::{Transport as _, WireAddress as _};

    use super::*;

    /// A report for the tests to modify. Other crates cannot construct one, so it is taken from a connection.
    async fn template() -> PathReport {
        let (one, other) = (node(1), node(2));
        let listener = other.listen(Protocol::new("test").unwrap()).unwrap();
        let [ours, _theirs] = connected(&one, &listener, &other).await;
        ours.path().borrow().clone()
    }

    fn path(template: &PathReport, kind: PathKind, remote: &str, relay: Option<u8>) -> PathReport {
        let mut path = template.clone();
        path.kind = Some(kind);
        path.remote = Some(remote.parse().unwrap());
        path.relay = relay.map(|n| Keypair::from_secret(&[n; 32]).node_id());
        path.rtt = Some(Duration::from_millis(41));
        path.reason = "a test".into();
        path
    }

    #[tokio::test]
    async fn each_change_of_path_is_reported_once() {
        let (mut stats, template) = (Stats::default(), template().await);
        let relayed = path(&template, PathKind::Relayed, "203.0.113.1:4001", Some(1));
        let relay = relayed.relay.unwrap();
        let punched = path(&template, PathKind::Punched, "203.0.113.11:4001", None);
        let mut lost = punched.clone();
        lost.kind = None;
        let mut line =
            |path: &PathReport, millis| record_path(&mut stats, path.clone(), Duration::from_millis(millis));
        assert_eq!(line(&lost, 1), None);
        assert_eq!(
            line(&relayed, 92).unwrap(),
            format!("connected through relay {relay} after 92 ms")
        );
        assert_eq!(line(&relayed, 100), None);
        let mut still_relayed = relayed.clone();
        still_relayed.reason = "relayed: the NATs do not let it".into();
        assert_eq!(
            line(&still_relayed, 200).unwrap(),
            "relayed: the NATs do not let it"
        );
        assert_eq!(line(&still_relayed, 300), None);
        assert_eq!(
            line(&punched, 400).unwrap(),
            "direct now: 203.0.113.11:4001, punched, 41 ms"
        );
        assert!(line(&lost, 500).unwrap().contains("looking for another one"));
        assert_eq!(line(&relayed, 600).unwrap(), format!("through relay {relay} now"));
        assert_eq!(stats.connected, Some(Duration::from_millis(92)));
        assert_eq!(stats.direct, Some(Duration::from_millis(400)));
        assert_eq!(stats.paths.len(), 4);
    }

    #[tokio::test]
    async fn a_connection_without_a_relay_reports_its_kind_of_path() {
        let mut stats = Stats::default();
        let direct = path(&template().await, PathKind::Lan, "192.168.1.7:4001", None);
        assert_eq!(
            record_path(&mut stats, direct, Duration::from_millis(7)).unwrap(),
            "connected: 192.168.1.7:4001, in the same network, after 7 ms"
        );
        assert_eq!(stats.direct, stats.connected);
    }

    fn node(n: u8) -> QuicTransport {
        let network = NetworkId::new("test", &Parameters::default());
        let listen = vec![SocketAddr::from(([127, 0, 0, 1], 0))];
        let limits = QuicLimits {
            path_linger: Duration::from_millis(20),
            ..QuicLimits::default()
        };
        let keypair = Keypair::from_secret(&[n; 32]);
        QuicTransport::bind(QuicConfig {
            limits,
            ..QuicConfig::new(keypair, network, listen)
        })
        .unwrap()
    }

    /// Both ends of a connection.
    async fn connected(one: &QuicTransport, listener: &Listener, to: &QuicTransport) -> [Connection; 2] {
        let Contact { id, address } = to.local();
        let peer_record = PeerRecord {
            candidates: vec![Candidate {
                address: address.sockets()[0],
                kind: CandidateKind::Verified,
            }],
            ..PeerRecord::default()
        };
        let connecting = one.connect(id, &peer_record, listener.protocol().clone());
        let (ours, theirs) = tokio::join!(connecting, listener.accept());
        [ours.unwrap(), theirs.unwrap()]
    }

    /// The kinds of the recorded paths, once there are `count`.
    async fn kinds(path_log: &PathLog, count: usize) -> Vec<Option<PathKind>> {
        let listed = async {
            loop {
                let kinds: Vec<_> = path_log.lock().paths.iter().map(|(_, path)| path.kind).collect();
                if kinds.len() >= count {
                    return kinds;
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let listed = tokio::time::timeout(Duration::from_secs(60), listed).await;
        listed.unwrap_or_else(|_| panic!("{:?}", path_log.lock().paths))
    }

    #[tokio::test]
    async fn a_path_log_follows_the_connection_that_replaces_another() {
        let (one, other) = (node(1), node(2));
        let listener = other.listen(Protocol::new("test").unwrap()).unwrap();
        let [first, theirs] = connected(&one, &listener, &other).await;
        let path_log = PathLog::follow(&first, Instant::now(), None);
        assert_eq!(kinds(&path_log, 1).await, [Some(PathKind::DirectV4)]);
        // The channel closes once the connection has ended.
        let mut path = first.path();
        drop((first, theirs));
        while path.changed().await.is_ok() {}

        let [second, _theirs] = connected(&one, &listener, &other).await;
        path_log.switch_to(&second);
        // The log may have recorded that the first connection lost its path.
        let before = path_log.lock().paths.len();
        // The second connection has another path between the same addresses.
        assert_eq!(
            kinds(&path_log, before + 1).await[before],
            Some(PathKind::DirectV4)
        );
        other.close().await;
        assert_eq!(
            kinds(&path_log, before + 2).await[before + 1],
            None,
            "the second connection is followed"
        );
    }

    #[tokio::test]
    async fn further_changes_of_path_are_only_counted() {
        let (mut stats, template) = (Stats::default(), template().await);
        for n in 0..1000_u32 {
            let remote = format!("203.0.113.{}:4001", n % 2);
            record_path(
                &mut stats,
                path(&template, PathKind::Punched, &remote, None),
                Duration::ZERO,
            );
        }
        assert_eq!(
            (stats.paths.len(), stats.unlisted),
            (MAX_LISTED, 1000 - MAX_LISTED)
        );
    }
}
