//! Reports the paths of a connection while it lasts, and at its end.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use kad_core::NodeId;
use kad_net::quic::{Connection, PathKind, PathReport};
use serde_json::{Map, Value, json};
use tokio::sync::watch;
use tokio::task::JoinHandle;

use super::parse::millis;
use super::reply::notice;

/// Paths in the report; further ones are only counted.
const MAX_LISTED: usize = 256;

/// The path at some time.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Way {
    /// `None` if there was no path.
    kind: Option<PathKind>,
    remote: Option<SocketAddr>,
    relay: Option<NodeId>,
    rtt: Option<Duration>,
    why: Arc<str>,
}

impl From<&PathReport> for Way {
    fn from(report: &PathReport) -> Self {
        Self {
            kind: report.kind,
            remote: report.remote,
            relay: report.relay,
            rtt: report.rtt,
            why: report.why.clone(),
        }
    }
}

impl Way {
    fn is_direct(&self) -> bool {
        self.kind.is_some_and(|kind| kind != PathKind::Relayed)
    }

    /// A line of text. `connected`: for the first path, the time that it took.
    fn line(&self, connected: Option<Duration>) -> String {
        let Some(kind) = self.kind else {
            return "the path is lost; looking for another one".to_owned();
        };
        let whom = match (self.relay, self.remote) {
            (Some(relay), _) => format!("relay {relay}"),
            (None, Some(remote)) => format!("relay {remote}"),
            (None, None) => "a relay".to_owned(),
        };
        let at = self
            .remote
            .map_or_else(String::new, |remote| format!("{remote}, "));
        match (kind, connected) {
            (PathKind::Relayed, Some(after)) => {
                format!("connected through {whom} after {} ms", after.as_millis())
            }
            (PathKind::Relayed, None) => format!("through {whom} now"),
            (kind, Some(after)) => format!("connected: {at}{kind}, after {} ms", after.as_millis()),
            (kind, None) => {
                let rtt = self
                    .rtt
                    .map_or_else(String::new, |rtt| format!(", {} ms", rtt.as_millis()));
                format!("direct now: {at}{kind}{rtt}")
            }
        }
    }

    fn json(&self, at: Duration) -> Value {
        json!({
            "at_ms": millis(at),
            "kind": self.kind.map(name),
            "remote": self.remote.map(|remote| remote.to_string()),
            "relay": self.relay.map(|relay| relay.to_string()),
            "rtt_ms": self.rtt.map(millis),
            "why": &*self.why,
        })
    }
}

fn name(kind: PathKind) -> &'static str {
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

/// Figures of a connection. Times are counted from the attempt to connect.
#[derive(Debug, Default)]
struct Record {
    /// When the addresses of the peer were found, at the connecting end.
    found: Option<Duration>,
    ways: Vec<(Duration, Way)>,
    /// The path in use.
    last: Option<Way>,
    unlisted: usize,
    connected: Option<Duration>,
    direct: Option<Duration>,
    first_byte: Option<Duration>,
    sent: u64,
    received: u64,
}

/// Follows a connection, and the ones that replace it, until it is dropped.
#[derive(Debug)]
pub(crate) struct PathLog {
    began: Instant,
    record: Arc<Mutex<Record>>,
    follower: Mutex<JoinHandle<()>>,
}

impl PathLog {
    /// Records every path, and prints it to standard error. `began`: when the attempt to connect began.
    /// `found`: the time until the addresses of the peer were found.
    pub(crate) fn follow(connection: &Connection, began: Instant, found: Option<Duration>) -> Self {
        let record = Arc::new(Mutex::new(Record {
            found,
            ..Record::default()
        }));
        let follower = tokio::spawn(follow(connection.path(), record.clone(), began));
        Self {
            began,
            record,
            follower: Mutex::new(follower),
        }
    }

    /// A journal without a connection.
    #[cfg(test)]
    pub(crate) fn silent() -> Self {
        Self {
            began: Instant::now(),
            record: Arc::default(),
            follower: Mutex::new(tokio::spawn(async {})),
        }
    }

    /// Follows another connection to the same peer, after the last one has ended.
    pub(crate) fn turn_to(&self, connection: &Connection) {
        let mut follower = lock(&self.follower);
        follower.abort();
        // The first path of the new connection counts as another one, even with the same addresses.
        self.lock().last = None;
        let (record, path) = (self.record.clone(), connection.path());
        *follower = tokio::spawn(follow(path, record, self.began));
    }

    pub(crate) fn sent(&self, length: usize) {
        self.lock().sent += length as u64;
    }

    pub(crate) fn received(&self, length: usize) {
        let mut record = self.lock();
        record.received += length as u64;
        record.first_byte.get_or_insert_with(|| self.began.elapsed());
    }

    pub(crate) fn has_received(&self) -> bool {
        self.lock().received > 0
    }

    /// The fields of the final report.
    pub(crate) fn json(&self) -> Map<String, Value> {
        let record = self.lock();
        let paths: Vec<_> = record.ways.iter().map(|(at, way)| way.json(*at)).collect();
        let fields = json!({
            "sent": record.sent,
            "received": record.received,
            "paths": paths,
            "paths_unlisted": record.unlisted,
            "found_ms": record.found.map(millis),
            "connected_ms": record.connected.map(millis),
            "first_byte_ms": record.first_byte.map(millis),
            "direct_ms": record.direct.map(millis),
            "took_ms": millis(self.began.elapsed()),
        });
        match fields {
            Value::Object(fields) => fields,
            _ => Map::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, Record> {
        lock(&self.record)
    }
}

impl Drop for PathLog {
    fn drop(&mut self) {
        lock(&self.follower).abort();
    }
}

async fn follow(mut path: watch::Receiver<PathReport>, record: Arc<Mutex<Record>>, began: Instant) {
    loop {
        let way = Way::from(&*path.borrow_and_update());
        if let Some(line) = note(&mut lock(&record), way, began.elapsed()) {
            notice(&line);
        }
        if path.changed().await.is_err() {
            return;
        }
    }
}

fn lock<T>(of: &Mutex<T>) -> MutexGuard<'_, T> {
    // Nothing panics while it is locked.
    of.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Records a path. Returns a line of text if it differs from the last one.
fn note(record: &mut Record, way: Way, at: Duration) -> Option<String> {
    let same = |last: &&mut Way| (last.kind, last.remote, last.relay) == (way.kind, way.remote, way.relay);
    if let Some(last) = record.last.as_mut().filter(same) {
        // The reason why no direct path was found is worth a line.
        let news = way.kind == Some(PathKind::Relayed) && last.why != way.why;
        last.why = way.why.clone();
        return news.then(|| way.why.to_string());
    }
    if way.kind.is_none() && record.connected.is_none() {
        return None; // The connection has had no path yet.
    }
    let first = record.connected.is_none().then_some(at);
    record.connected.get_or_insert(at);
    if way.is_direct() {
        record.direct.get_or_insert(at);
    }
    let line = way.line(first);
    record.last = Some(way.clone());
    match record.ways.len() < MAX_LISTED {
        true => record.ways.push((at, way)),
        false => record.unlisted += 1,
    }
    Some(line)
}

#[cfg(test)]
mod tests {
    use kad_core::{Contact, Keypair, NetworkId, Parameters};
    use kad_net::nat::candidates::{Candidate, CandidateKind};
    use kad_net::peer_record::PeerRecord;
    use kad_net::quic::{Listener, Protocol, QuicConfig, QuicLimits, QuicTransport};
    use kad_net::{Transport as _, WireAddress as _};

    use super::*;

    fn way(kind: Option<PathKind>, remote: &str, relay: Option<u8>) -> Way {
        Way {
            kind,
            remote: Some(remote.parse().unwrap()),
            relay: relay.map(|n| kad_core::Keypair::from_secret(&[n; 32]).node_id()),
            rtt: Some(Duration::from_millis(41)),
            why: "a test".into(),
        }
    }

    #[test]
    fn each_change_of_path_is_reported_once() {
        let mut record = Record::default();
        let relayed = way(Some(PathKind::Relayed), "203.0.113.1:4001", Some(1));
        let relay = relayed.relay.unwrap();
        let punched = way(Some(PathKind::Punched), "203.0.113.11:4001", None);
        let lost = Way {
            kind: None,
            ..punched.clone()
        };
        let mut line = |way: &Way, millis| note(&mut record, way.clone(), Duration::from_millis(millis));
        assert_eq!(line(&lost, 1), None);
        assert_eq!(
            line(&relayed, 92).unwrap(),
            format!("connected through relay {relay} after 92 ms")
        );
        assert_eq!(line(&relayed, 100), None);
        let stays = Way {
            why: "relayed: the NATs do not let it".into(),
            ..relayed.clone()
        };
        assert_eq!(line(&stays, 200).unwrap(), "relayed: the NATs do not let it");
        assert_eq!(line(&stays, 300), None);
        assert_eq!(
            line(&punched, 400).unwrap(),
            "direct now: 203.0.113.11:4001, punched, 41 ms"
        );
        assert!(line(&lost, 500).unwrap().contains("looking for another one"));
        assert_eq!(line(&relayed, 600).unwrap(), format!("through relay {relay} now"));
        assert_eq!(record.connected, Some(Duration::from_millis(92)));
        assert_eq!(record.direct, Some(Duration::from_millis(400)));
        assert_eq!(record.ways.len(), 4);
    }

    #[test]
    fn a_connection_without_a_relay_reports_its_kind_of_path() {
        let mut record = Record::default();
        let direct = way(Some(PathKind::Lan), "192.168.1.7:4001", None);
        assert_eq!(
            note(&mut record, direct, Duration::from_millis(7)).unwrap(),
            "connected: 192.168.1.7:4001, in the same network, after 7 ms"
        );
        assert_eq!(record.direct, record.connected);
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
                let kinds: Vec<_> = path_log.lock().ways.iter().map(|(_, way)| way.kind).collect();
                if kinds.len() >= count {
                    return kinds;
                }
                tokio::time::sleep(Duration::from_millis(2)).await;
            }
        };
        let listed = tokio::time::timeout(Duration::from_secs(60), listed).await;
        listed.unwrap_or_else(|_| panic!("{:?}", path_log.lock().ways))
    }

    #[tokio::test]
    async fn a_journal_follows_the_connection_that_replaces_another() {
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
        path_log.turn_to(&second);
        // The journal may have noted that the first connection lost its path.
        let before = path_log.lock().ways.len();
        // The same addresses, but another path.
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

    #[test]
    fn further_changes_of_path_are_only_counted() {
        let mut record = Record::default();
        for n in 0..1000_u32 {
            let remote = format!("203.0.113.{}:4001", n % 2);
            note(
                &mut record,
                way(Some(PathKind::Punched), &remote, None),
                Duration::ZERO,
            );
        }
        assert_eq!(
            (record.ways.len(), record.unlisted),
            (MAX_LISTED, 1000 - MAX_LISTED)
        );
    }
}
