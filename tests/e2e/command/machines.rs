//! Networks of daemons that have a data directory each, and can be stopped and started again.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use kad_node::{AppNode, Apps, Key, Kind, ModePolicy, Node, Parameters, Peer, UnixTime};
use nix::sys::signal::Signal;
use serde_json::Value;

use crate::command::outcome::Outcome;
use crate::command::process::{DEADLINE, Daemon, kad_node, noise, outcome, path, text, until};

/// More space than a test uses, unless it says otherwise.
pub(crate) const LARGE: Option<u64> = Some(1_000_000_000);

/// A store with less free space takes no chunk of a file.
const CHUNK_BYTES: u64 = kad_core::record::MAX_RECORD as u64;

pub(crate) struct Machine {
    /// `None` while it is stopped.
    pub(crate) daemon: Option<Daemon>,
    pub(crate) id: String,
    pub(crate) data: PathBuf,
    pub(crate) address: String,
    /// `--max-storage`, from its next start on.
    pub(crate) limit: Option<u64>,
}

impl Machine {
    /// Starts a command for this node.
    pub(crate) fn spawn(&self, arguments: &[&str]) -> Child {
        kad_node()
            .args(arguments)
            .args(["--data", path(&self.data)])
            .spawn()
            .unwrap()
    }

    pub(crate) fn run(&self, arguments: &[&str]) -> Outcome {
        outcome(self.spawn(arguments))
    }

    pub(crate) fn status(&self) -> Value {
        let outcome = self.run(&["status", "--json"]);
        let status = outcome.last_json();
        let expected = ["healthy", "degraded", "", "unhealthy"];
        assert_eq!(
            status["health"],
            expected[outcome.status.code().unwrap() as usize],
            "{outcome:?}"
        );
        status
    }

    /// A figure of `status --alive`, which starts no comparison.
    pub(crate) fn figure(&self, name: &str) -> u64 {
        self.run(&["status", "--alive", "--json"]).json()[name]
            .as_u64()
            .unwrap()
    }

    pub(crate) fn is_full(&self) -> bool {
        self.figure("storage_free_bytes") < CHUNK_BYTES
    }

    pub(crate) fn signal(&self, signal: Signal) {
        self.daemon.as_ref().unwrap().signal(signal);
    }

    /// Stops it with a signal, and returns its last line.
    pub(crate) fn stop(&mut self, signal: Signal) -> Value {
        let (code, last) = self.daemon.take().unwrap().stop(signal);
        assert!(
            code == Some(0) || signal == Signal::SIGKILL,
            "{code:?}: {last}"
        );
        last
    }
}

pub(crate) struct Machines {
    pub(crate) all: Vec<Machine>,
    /// The keys and paths of the files whose put has succeeded.
    pub(crate) acknowledged: Vec<(String, PathBuf)>,
    directory: tempfile::TempDir,
    /// Flags for every start.
    options: Vec<String>,
    parameters: Parameters,
    /// The number of running machines that a starting node gets as bootstrap nodes.
    bootstrap_nodes: usize,
    /// The third byte of the fixed addresses; `None` if each start takes a free port.
    subnet: Option<u8>,
    added: u8,
    files: u64,
}

impl Machines {
    fn new(kind: &str) -> Self {
        Self {
            all: Vec::new(),
            acknowledged: Vec::new(),
            directory: tempfile::tempdir().unwrap(),
            options: vec![format!("--network-kind={kind}")],
            parameters: Parameters::default(),
            bootstrap_nodes: usize::MAX,
            subnet: None,
            added: 0,
            files: 0,
        }
    }

    /// An empty network of this kind, with this `k` and further lines of the config file. Each start of a machine
    /// takes a free port, and gets the first `bootstrap_nodes` running machines.
    pub(crate) fn with_config(kind: &str, k: u16, config: &str, bootstrap_nodes: usize) -> Self {
        let mut machines = Self::new(kind);
        machines.configure(&format!("parameters.k = {k}\n{config}"));
        machines.parameters.k = k;
        machines.bootstrap_nodes = bootstrap_nodes;
        machines
    }

    fn configure(&mut self, config: &str) {
        let file = self.directory().join("kad-node.toml");
        fs::write(&file, config).unwrap();
        self.options.push(format!("--config={}", path(&file)));
    }

    /// Starts a machine with a fixed address for each limit, and waits until all are voters.
    pub(crate) fn start(limits: &[Option<u64>]) -> Self {
        static SUBNETS: AtomicU8 = AtomicU8::new(1);
        let mut machines = Self::new("cluster");
        machines.configure("intervals.promotion = '1s'");
        machines.subnet = Some(SUBNETS.fetch_add(1, Ordering::Relaxed));
        for limit in limits {
            machines.add(*limit);
        }
        machines.wait_until_all_vote();
        // A single node is never healthy.
        if limits.len() > 1 {
            machines.wait_until_healthy();
        }
        machines
    }

    /// Starts a new machine, and returns its index.
    pub(crate) fn add(&mut self, limit: Option<u64>) -> usize {
        self.added += 1;
        // Port 0 never yields a port below 32,768, so the address stays free while the machine is
        // stopped.
        let port = 20_000 + std::process::id() % 10_000;
        let fixed = self
            .subnet
            .map(|subnet| format!("127.27.{subnet}.{}:{port}", self.added));
        self.all.push(Machine {
            daemon: None,
            id: String::new(),
            data: self.directory.path().join(self.added.to_string()),
            address: fixed.unwrap_or_default(),
            limit,
        });
        self.boot(self.all.len() - 1);
        self.all.len() - 1
    }

    /// Starts a stopped machine, and does not wait for it to join.
    pub(crate) fn launch(&mut self, index: usize) {
        let mut arguments = self.options.clone();
        let peers = self.bootstrap_addresses();
        arguments.extend(peers.map(|address| format!("--bootstrap={address}")));
        let machine = &mut self.all[index];
        arguments.push(format!("--data={}", path(&machine.data)));
        arguments.push(match machine.limit {
            Some(limit) => format!("--max-storage={limit}"),
            None => "--reset=max_storage".to_owned(),
        });
        let daemon = match self.subnet {
            Some(_) => Daemon::start_at(&machine.address, &arguments),
            None => Daemon::start(&arguments),
        };
        machine.id.clone_from(&daemon.id);
        machine.address.clone_from(&daemon.address);
        machine.daemon = Some(daemon);
    }

    /// Starts a stopped machine, and waits until it has joined the running machines.
    pub(crate) fn boot(&mut self, index: usize) {
        let has_peers = self.running().next().is_some();
        self.launch(index);
        let machine = &mut self.all[index];
        if has_peers {
            let daemon = machine.daemon.as_mut().unwrap();
            daemon.wait_for_log("joined the network");
        }
        until("the node answers commands", || {
            machine.run(&["status", "--alive"]).status.success()
        });
    }

    fn bootstrap_addresses(&self) -> impl Iterator<Item = &str> {
        let machines = self.running().take(self.bootstrap_nodes);
        machines.map(|machine| machine.address.as_str())
    }

    pub(crate) fn restart_with(&mut self, index: usize, limit: Option<u64>) {
        self.all[index].stop(Signal::SIGTERM);
        self.all[index].limit = limit;
        self.boot(index);
    }

    /// Kills a machine, and starts it again with an empty disk and the default settings. It thus gets
    /// its vote only by replacing the old machine.
    pub(crate) fn wipe(&mut self, index: usize) {
        self.all[index].stop(Signal::SIGKILL);
        fs::remove_dir_all(&self.all[index].data).unwrap();
        let is_config = |option: &mut String| option.starts_with("--config");
        let config = Vec::from_iter(self.options.extract_if(.., is_config));
        self.boot(index);
        self.options.extend(config);
    }

    pub(crate) fn running(&self) -> impl Iterator<Item = &Machine> {
        self.all.iter().filter(|machine| machine.daemon.is_some())
    }

    /// Waits until each running machine knows that the running machines are the voters.
    pub(crate) fn wait_until_all_vote(&self) {
        let ids = Vec::from_iter(self.running().map(|machine| machine.id.as_str()));
        for machine in self.running() {
            machine.daemon.as_ref().unwrap().wait_for_voters(&ids);
        }
    }

    /// Waits until all running machines are healthy in one round of checks.
    #[track_caller]
    pub(crate) fn wait_until_healthy(&self) {
        let deadline = Instant::now() + DEADLINE;
        while let Some(status) = self
            .running()
            .map(Machine::status)
            .find(|status| status["health"] != "healthy")
        {
            assert!(Instant::now() < deadline, "never healthy: {status:#}");
            thread::sleep(Duration::from_millis(50));
        }
    }

    /// Pauses these machines for 300 ms.
    pub(crate) fn pause(machines: &[Machine]) {
        machines
            .iter()
            .for_each(|machine| machine.signal(Signal::SIGSTOP));
        thread::sleep(Duration::from_millis(300));
        machines
            .iter()
            .for_each(|machine| machine.signal(Signal::SIGCONT));
    }

    /// Writes a file with new content.
    pub(crate) fn file(&mut self, bytes: usize) -> PathBuf {
        self.files += 1;
        let path = self.directory.path().join(format!("file-{}", self.files));
        fs::write(&path, noise(self.files, bytes)).unwrap();
        path
    }

    /// A pin needs space on its own machine, so a small machine among large machines stores with a
    /// TTL.
    fn put_command(&self, index: usize) -> Command {
        let mut command = kad_node();
        let machine = &self.all[index];
        let is_small = self.all.iter().any(|other| other.limit > machine.limit);
        command
            .args(["file", "put", "--json", "--data", path(&machine.data)])
            .args(is_small.then_some("--ttl=24h"));
        command
    }

    /// Starts to put a new file through a machine.
    pub(crate) fn start_put(&mut self, index: usize, bytes: usize) -> (Child, PathBuf) {
        let file = self.file(bytes);
        (self.put_command(index).arg(&file).spawn().unwrap(), file)
    }

    /// Like [`start_put`](Self::start_put), but the command reads standard input and does not know
    /// the size.
    pub(crate) fn start_piped_put(&mut self, index: usize, bytes: usize) -> (Child, PathBuf) {
        let file = self.file(bytes);
        (
            self.put_command(index)
                .arg("-")
                .stdin(fs::File::open(&file).unwrap())
                .spawn()
                .unwrap(),
            file,
        )
    }

    /// Waits for a put, and remembers its file if it succeeds.
    pub(crate) fn finish_put(&mut self, (child, file): (Child, PathBuf)) -> Outcome {
        let outcome = outcome(child);
        if outcome.status.success() {
            self.acknowledged
                .push((text(&outcome.last_json()["key"]), file));
        }
        outcome
    }

    pub(crate) fn put(&mut self, index: usize, bytes: usize) -> Outcome {
        let put = self.start_put(index, bytes);
        self.finish_put(put)
    }

    /// Fetches all acknowledged files through a machine, and compares them.
    #[track_caller]
    pub(crate) fn assert_readable(&self, index: usize) {
        assert!(!self.acknowledged.is_empty());
        for (key, file) in &self.acknowledged {
            assert!(
                self.all[index].run(&["file", "get", key]).bytes() == fs::read(file).unwrap(),
                "{key} differs"
            );
        }
    }

    /// The fewest machines that hold one of these values.
    pub(crate) fn fewest_holders(&self, keys: impl Iterator<Item = Key>) -> usize {
        self.with_client(async |node| {
            let mut fewest = usize::MAX;
            for key in keys {
                fewest = fewest.min(
                    node.diagnostics()
                        .holders(key, Kind::Immutable)
                        .await
                        .unwrap()
                        .len(),
                );
            }
            fewest
        })
    }

    /// The seconds until a value expires; `None` if it is not found.
    pub(crate) fn seconds_left(&self, key: Key) -> Option<u64> {
        self.with_client(async |node| {
            Some(
                node.immutable()
                    .get(key)
                    .await
                    .unwrap()?
                    .expires
                    .secs_since(UnixTime::system()),
            )
        })
    }

    /// A new node in client mode that has joined the network.
    pub(crate) async fn client(&self) -> AppNode {
        let mut builder = Node::builder()
            .parameters(self.parameters)
            .mode(ModePolicy::Client);
        for address in self.bootstrap_addresses() {
            builder = builder.bootstrap(address.parse::<Peer>().unwrap());
        }
        let node = Apps::new().spawn(builder).await.unwrap();
        let joined = tokio::time::timeout(DEADLINE, node.joined()).await;
        joined.unwrap().unwrap();
        node
    }

    pub(crate) fn with_client<T>(&self, read: impl AsyncFnOnce(&AppNode) -> T) -> T {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let node = self.client().await;
            let result = read(&node).await;
            node.shutdown().await.unwrap();
            result
        })
    }

    pub(crate) fn directory(&self) -> &Path {
        self.directory.path()
    }
}
