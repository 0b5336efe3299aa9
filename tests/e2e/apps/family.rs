//! A network of members in a deterministic simulation, with disks that a test can inspect, damage
//! and replica.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use kad_core::record::immutable_key;
use kad_node::diagnostics::HealthState;
use kad_node::files::pins::{Pin, PinError, PinFilter, Version};
use kad_node::files::{Name, PutFileOptions, StoredFile};
use kad_node::members::{JoinFile, MemberName, MemberOptions};
use kad_node::testing::Network;
use kad_node::{AppNode, Apps, Content, Key, Keypair, Node};
use kad_store::{Backend as _, Change, Commit, Table};

use super::pins::Counting;
use crate::support::apps::StartApp as _;
use crate::support::members::authority;
use crate::support::{CHUNK, HOUR, MINUTE, eventually_within, noise};

pub(super) const DAY: Duration = Duration::from_secs(24 * 3600);

/// The limit of each store.
pub(super) const MAX_STORAGE: u64 = 8 << 20;

/// The member with this name holds no replicas.
pub(super) const LAPTOP: &str = "laptop";

/// A member with its disk.
#[derive(Clone)]
pub(super) struct Machine {
    pub(super) name: MemberName,
    pub(super) node: AppNode,
    pub(super) disk: Arc<Counting>,
}

/// Starts members that know each other.
pub(super) async fn family<const N: usize>(network: &Network, names: [&str; N]) -> [Machine; N] {
    let machines = start_all(network, &names).await;
    machines.try_into().ok().unwrap()
}

pub(super) async fn start_all(network: &Network, names: &[&str]) -> Vec<Machine> {
    let mut machines = Vec::new();
    for name in names {
        machines.push(Machine::start(network, name, 0).await);
    }
    wait_until_healthy(&machines).await;
    machines
}

impl Machine {
    /// Starts a member with an empty disk. Each generation of a name has another key.
    pub(super) async fn start(network: &Network, name: &str, generation: u32) -> Self {
        Self::join(network, join_file(name, generation), MAX_STORAGE).await
    }

    /// Starts a member with an empty disk of 100 GB.
    pub(super) async fn start_large(network: &Network, name: &str) -> Self {
        Self::join(network, join_file(name, 0), 100_000_000_000).await
    }

    /// Starts a replacement for a revoked member, which this member adds.
    pub(super) async fn add_heir(&self, network: &Network, name: &MemberName) -> Self {
        let stores = name.as_str() != LAPTOP;
        let options = MemberOptions::default().stores(stores).inherits(true);
        let members = self.node.members();
        let file = members.add(&authority(), name.clone(), options).await;
        Self::join(network, file.unwrap(), MAX_STORAGE).await
    }

    async fn join(network: &Network, file: JoinFile, max_storage: u64) -> Self {
        let disk = Arc::new(Counting::default());
        let name = file.certificate().name().clone();
        let builder = Apps::new()
            .membership(file)
            .attach(Node::builder())
            .store(disk.clone());
        let node = network
            .start_app(builder.max_storage(max_storage))
            .await
            .unwrap();
        Self { name, node, disk }
    }

    pub(super) async fn restart(&mut self, network: &Network) {
        self.node = network.restart_app(&self.node).await.unwrap();
    }

    /// Stores and pins a file with a label.
    pub(super) async fn put(&self, label: &str, bytes: &[u8]) -> Key {
        let pins = self.node.pins();
        let put = pins.put(label, bytes, options(), |_| ());
        put.await.unwrap().key
    }

    /// Stores a version of this member's name `docs`.
    pub(super) async fn put_version(
        &self,
        bytes: &[u8],
    ) -> Result<(StoredFile, Version), PinError> {
        self.node
            .names()
            .put(&docs(), bytes, options(), |_| ())
            .await
    }

    pub(super) async fn removed_pins(&self) -> Vec<Pin> {
        let page = self.node.pins().list_removed(PinFilter::All, None, 1000);
        page.await.unwrap().pins
    }

    pub(super) async fn is_healthy(&self) -> bool {
        self.node.diagnostics().health().await.unwrap().state() == HealthState::Healthy
    }

    pub(super) async fn used_bytes(&self) -> u64 {
        self.node
            .diagnostics()
            .stats()
            .await
            .unwrap()
            .storage
            .counted_bytes
    }

    /// The key and the value of the row with the body of a chunk.
    fn body_of(&self, chunk: &[u8]) -> Option<(Bytes, Bytes)> {
        let key = immutable_key(Content::CHUNK, chunk).to_bytes();
        let rows = self.disk.range(Table::Bodies, &key[..]..&[u8::MAX; 66], 1);
        rows.unwrap().pop().filter(|(row, _)| row.starts_with(&key))
    }

    /// Whether the disk has a chunk, which may be damaged.
    pub(super) fn has_chunk(&self, chunk: &[u8]) -> bool {
        self.body_of(chunk).is_some()
    }

    pub(super) fn has_good_chunk(&self, chunk: &[u8]) -> bool {
        self.body_of(chunk)
            .is_some_and(|(_, body)| body.ends_with(chunk))
    }

    /// Overwrites a chunk unnoticed. Returns whether the disk has the chunk.
    pub(super) fn damage(&self, chunk: &[u8]) -> bool {
        let Some((key, body)) = self.body_of(chunk) else {
            return false;
        };
        let changes = &[Change {
            table: Table::Bodies,
            key,
            value: Some(vec![0; body.len()].into()),
        }];
        let next = self.disk.version().unwrap();
        let commit = Commit {
            expected: next,
            next,
            changes,
        };
        self.disk.commit(commit).unwrap();
        true
    }

    /// A copy of the disk as it is now.
    pub(super) fn disk_image(&self) -> Arc<Counting> {
        let mut changes = Vec::new();
        for table in Table::ALL {
            let mut start = Vec::new();
            loop {
                let page = self
                    .disk
                    .range(table, &start[..]..&[u8::MAX; 99], 1024)
                    .unwrap();
                let Some((last, _)) = page.last() else { break };
                start = [last, &[0][..]].concat();
                changes.extend(page.into_iter().map(|(key, value)| Change {
                    table,
                    key,
                    value: Some(value),
                }));
            }
        }
        let image = Counting::default();
        let commit = Commit {
            expected: 0,
            next: self.disk.version().unwrap(),
            changes: &changes,
        };
        image.commit(commit).unwrap();
        Arc::new(image)
    }

    /// The bodies that were read since the last call.
    pub(super) fn take_reads(&self) -> usize {
        self.disk.bodies_read.swap(0, Relaxed)
    }
}

fn join_file(name: &str, generation: u32) -> JoinFile {
    let secret = blake3::hash(format!("{name} {generation}").as_bytes());
    let keypair = Keypair::from_secret(secret.as_bytes());
    let [family, member] = ["family", name].map(|name| name.parse::<MemberName>().unwrap());
    let mut file = JoinFile::new(&authority(), family, member, keypair, name != LAPTOP);
    file.parameters.max_value = CHUNK as u32;
    file
}

/// Lets a long time pass. The machines run for its first minute and for its last ten minutes.
pub(super) async fn pass(network: &Network, duration: Duration) {
    network.sleep(MINUTE).await;
    network.suspend(duration - 11 * MINUTE);
    network.sleep(10 * MINUTE).await;
}

pub(super) async fn wait_until_healthy(machines: &[Machine]) {
    for machine in machines {
        let what = format!("{} is healthy", machine.name);
        eventually_within(HOUR, &what, async || machine.is_healthy().await).await;
    }
}

pub(super) fn docs() -> Name {
    "docs".parse().unwrap()
}

pub(super) fn docs_of(member: &str) -> Name {
    format!("docs@{member}").parse().unwrap()
}

/// A file of five chunks.
pub(super) fn content(seed: u8) -> Vec<u8> {
    noise(seed.into(), 5 * CHUNK)
}

/// The options of the HTTP API.
fn options() -> PutFileOptions {
    PutFileOptions::default().wait_for_all(true)
}
