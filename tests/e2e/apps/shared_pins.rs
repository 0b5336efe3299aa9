//! Pins and names belong to a network of members.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt as _;
use kad_core::record::immutable_key;
use kad_node::diagnostics::{HealthProblem, HealthState};
use kad_node::files::pins::{PinError, PinFilter, PinProblem, PinState};
use kad_node::files::{ErasureCode, GetFileError, GetFileOptions, Name, PutFileOptions};
use kad_node::local_store::DenyList;
use kad_node::members::{AdoptionError, JoinFile};
use kad_node::net::WireAddress as _;
use kad_node::unstable::Internals;
use kad_node::{AppNode, Builder, Content, Key, Keypair, Kind, SpawnError};
use tempfile::TempDir;
use tokio::time::sleep;

use crate::support::apps::{SpawnApp as _, on_loopback};
use crate::support::{CHUNK, eventually, members, noise};

/// The maximum TTL in the tests that outlast it.
const TTL: Duration = Duration::from_secs(12);

/// The data directories of members.
struct Machines {
    directory: TempDir,
    ttl: Duration,
    /// Whether members wait for a slow member. Otherwise they replace it, and so a busy machine
    /// makes additional replicas.
    waits_for_slow_members: bool,
}

impl Machines {
    fn new(ttl: Duration) -> Self {
        Self {
            directory: TempDir::new().unwrap(),
            ttl,
            waits_for_slow_members: false,
        }
    }

    fn builder(&self, name: &str, through: &[AppNode]) -> Builder {
        let mut file = members::join_file(name, name != "laptop");
        file.parameters.max_value = CHUNK as u32;
        file.parameters.max_ttl = self.ttl;
        let builder = members::builder(file, through).data(self.directory.path().join(name));
        if !self.waits_for_slow_members {
            return builder;
        }
        builder.tune(|config| {
            let timeouts = &mut config.tuning.timeouts;
            timeouts.floor = timeouts.cap;
            timeouts.hedge_floor = timeouts.cap;
        })
    }

    async fn start<const N: usize>(&self, names: [&str; N], through: &[AppNode]) -> [AppNode; N] {
        let mut nodes = through.to_vec();
        for name in names {
            nodes.push(self.builder(name, &nodes).spawn_app().await.unwrap());
        }
        for node in &nodes {
            eventually("all members are contacts", async || {
                node.peers().contacts().await.unwrap().len() >= nodes.len() - 1
            })
            .await;
        }
        nodes.split_off(through.len()).try_into().unwrap()
    }
}

async fn stop(nodes: impl IntoIterator<Item = AppNode>) {
    for node in nodes {
        node.shutdown().await.unwrap();
    }
}

fn docs() -> Name {
    "docs".parse().unwrap()
}

fn content(seed: u8) -> Vec<u8> {
    noise(seed.into(), 3 * CHUNK)
}

fn options() -> PutFileOptions {
    PutFileOptions::default().quorum(1)
}

async fn put(node: &AppNode, label: &str, bytes: &[u8]) -> Key {
    node.pins()
        .put(label, bytes, options(), |_| ())
        .await
        .unwrap()
        .key
}

async fn put_version(node: &AppNode, keep: Option<u16>, seed: u8) -> Key {
    let name = docs();
    let bytes = content(seed);
    let put = node.names().put(&name, &bytes[..], options(), |_| ());
    let key = put.await.unwrap().0.key;
    if let Some(keep) = keep {
        node.names().prune(&name, key, keep).await.unwrap();
    }
    key
}

/// The name `docs` of a member.
fn docs_of(member: &str) -> Name {
    format!("docs@{member}").parse().unwrap()
}

async fn read(node: &AppNode, key: Key) -> Option<Vec<u8>> {
    let mut bytes = Vec::new();
    node.files()
        .get(key, &mut bytes, GetFileOptions::default(), |_| ())
        .await
        .ok()
        .map(|_| bytes)
}

async fn pinned(node: &AppNode) -> BTreeSet<Key> {
    node.pins()
        .list(PinFilter::All, None, 100)
        .await
        .unwrap()
        .pins
        .iter()
        .map(|pin| pin.key)
        .collect()
}

async fn records(node: &AppNode) -> u64 {
    node.diagnostics().stats().await.unwrap().storage.records
}

async fn wait_until_healthy(nodes: &[AppNode]) {
    for node in nodes {
        eventually("a member is healthy", async || {
            node.diagnostics().health().await.unwrap().state() == HealthState::Healthy
        })
        .await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn pins_and_names_outlive_their_author_and_all_ttls_without_a_full_copy() {
    let mut machines = Machines::new(TTL);
    machines.waits_for_slow_members = true;
    let large = noise(0, 70 * CHUNK);
    let nodes = machines.start(["a", "b", "c", "d", "e"], &[]).await;
    for node in &nodes {
        eventually("all members are voters", async || {
            let machines = node.cluster().roster().await.unwrap().unwrap().machines;
            let is_voter = |role| role == kad_node::cluster::MachineRole::Voter;
            machines.len() == 5 && machines.iter().all(|machine| is_voter(machine.role))
        })
        .await;
    }
    let file = put(&nodes[0], "large", &large).await;
    let version = put_version(&nodes[0], None, 1).await;
    let expiring = nodes[0]
        .files()
        .put(&content(2)[..], options().ttl(TTL), |_| ())
        .await
        .unwrap()
        .key;
    for chunk in large.chunks(CHUNK) {
        let key = immutable_key(Content::CHUNK, chunk);
        let author = nodes[0].id();
        let mut ids = nodes.each_ref().map(|node| node.id());
        ids.sort_by_key(|id| id.distance(key));
        // A write sends three replicas to other members, and keeps a fourth if its node is a
        // holder.
        let due = if ids[..3].contains(&author) {
            &ids[..4]
        } else {
            &ids[..3]
        };
        let due = BTreeSet::from_iter(due.iter().copied());
        eventually("a chunk is at its holders and nowhere else", async || {
            let holders = nodes[0]
                .diagnostics()
                .holders(key, Kind::Immutable)
                .await
                .unwrap();
            let holders = holders
                .into_iter()
                .map(|holder| holder.contact.map_or(author, |contact| contact.id));
            holders.collect::<BTreeSet<_>>() == due
        })
        .await;
    }
    stop(nodes).await;
    sleep(TTL).await;

    machines.waits_for_slow_members = false;
    let nodes = machines.start(["c", "d", "e", "laptop"], &[]).await;
    let laptop = &nodes[3];
    assert_eq!(laptop.names().resolve(&docs()).await.unwrap().key, version);
    eventually("the file is readable", async || {
        read(laptop, file).await.as_ref() == Some(&large)
    })
    .await;
    eventually("the version is readable", async || {
        read(laptop, version).await == Some(content(1))
    })
    .await;
    assert_eq!(read(laptop, expiring).await, None);
    assert_eq!(records(laptop).await, 0);
}

#[tokio::test(flavor = "multi_thread")]
async fn separated_members_end_with_the_same_pins_and_each_keeps_its_own() {
    let machines = Machines::new(TTL);
    let [a, b] = machines.start(["a", "b"], &[]).await;
    let removed = put(&a, "removed", &content(0)).await;
    let contested = put(&a, "contested", &content(1)).await;
    // Pruning keeps it, as its successor is written with one replica.
    let replicated = put_version(&a, None, 2).await;
    wait_until_healthy(&[a.clone(), b.clone()]).await;

    stop([a]).await;
    b.pins().add(contested, None, |_| ()).await.unwrap();
    let of_b = put(&b, "of b", &content(3)).await;
    let version_of_b = put_version(&b, Some(1), 4).await;
    stop([b]).await;

    let [a] = machines.start(["a"], &[]).await;
    for key in [removed, contested] {
        a.pins().remove(key, None).await.unwrap();
    }
    let version_of_a = put_version(&a, Some(1), 5).await;
    eventually("a removed file expires", async || {
        read(&a, contested).await.is_none()
    })
    .await;

    let [b, c] = machines.start(["b", "c"], std::slice::from_ref(&a)).await;
    let nodes = [a, b, c];
    wait_until_healthy(&nodes).await;
    for node in &nodes {
        assert_eq!(
            pinned(node).await,
            [contested, of_b, replicated, version_of_a, version_of_b].into()
        );
        for (owner, version) in [("a", version_of_a), ("b", version_of_b)] {
            assert_eq!(
                node.names().resolve(&docs_of(owner)).await.unwrap().key,
                version
            );
        }
    }
    let [a, b, c] = nodes;
    stop([b, c]).await;
    for (key, seed) in [
        (contested, 1),
        (of_b, 3),
        (version_of_b, 4),
        (version_of_a, 5),
    ] {
        assert_eq!(read(&a, key).await, Some(content(seed)));
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn any_member_watches_a_name_that_its_owner_changes_removes_and_restores() {
    let machines = Machines::new(kad_node::DEFAULT_TTL);
    let [a, b, laptop] = machines.start(["a", "b", "laptop"], &[]).await;
    let changes = laptop.names().watch(&docs()).unwrap();
    let mut changes = changes.map(|change| change.unwrap().map(|named| (named.version, named.key)));
    let mut versions = Vec::new();
    for (version, keep) in [(1, None), (2, None), (3, Some(2))] {
        versions.push(put_version(&a, keep, version).await);
        assert_eq!(
            changes.next().await.unwrap(),
            versions.last().map(|key| (version.into(), *key))
        );
    }
    assert_eq!(pinned(&b).await, [versions[1], versions[2]].into());
    assert!(matches!(
        a.pins().remove(versions[2], None).await,
        Err(PinError::CurrentVersion(_))
    ));

    assert_eq!(a.names().remove(&docs()).await.unwrap().pins, 2);
    assert_eq!(changes.next().await.unwrap(), None);
    assert!(matches!(
        b.names().resolve(&docs()).await,
        Err(PinError::UnknownSharedName(_))
    ));

    assert_eq!(
        a.pins()
            .restore(PinFilter::Name(docs()))
            .await
            .unwrap()
            .len(),
        3
    );
    assert_eq!(b.names().resolve(&docs()).await.unwrap().key, versions[2]);
    let replicas = laptop
        .pins()
        .replicas(PinFilter::Key(versions[2]))
        .await
        .unwrap();
    assert_eq!(replicas[0].replicas, 2);
    assert_eq!(a.cluster().storing_nodes().await.unwrap().len(), 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_name_of_members_keeps_all_versions_until_they_are_pruned() {
    let machines = Machines::new(kad_node::DEFAULT_TTL);
    let [a] = machines.start(["a"], &[]).await;
    let mut versions = vec![put_version(&a, Some(1), 0).await];
    for seed in 1..5 {
        versions.push(put_version(&a, None, seed).await);
    }
    let followed = a.names().follow(&docs(), Some(1), |_| ()).await;
    assert!(matches!(followed, Err(PinError::NotAMirror(_))));
    assert_eq!(pinned(&a).await, versions.iter().copied().collect());

    let newest = put_version(&a, Some(2), 5).await;
    assert_eq!(pinned(&a).await, [versions[4], newest].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_with_full_copies_reads_them_without_peers() {
    let machines = Machines::new(kad_node::DEFAULT_TTL);
    let [a, laptop] = machines.start(["a", "laptop"], &[]).await;
    let pins = laptop.pins().local(true);
    let names = laptop.names().local(true);
    let own = pins
        .put("own", &content(0)[..], options(), |_| ())
        .await
        .unwrap()
        .key;
    let added = put(&a, "added", &content(1)).await;
    let other = put(&a, "other", &content(2)).await;
    pins.add(added, None, |_| ()).await.unwrap();
    put_version(&a, None, 3).await;
    names.follow(&docs(), None, |_| ()).await.unwrap();
    let next = put_version(&a, None, 4).await;
    eventually("the next version arrives", async || {
        records(&laptop).await == 4 * 4
    })
    .await;
    assert_eq!(pinned(&a).await.len(), 5);
    eventually("the file with one replica is reported", async || {
        let problems = laptop.diagnostics().health().await.unwrap().problems;
        let [problem] = &problems[..] else {
            return false;
        };
        let Some(PinProblem::UnderReplicated(files)) = problem.downcast_ref() else {
            return false;
        };
        files
            .first
            .iter()
            .map(|pin| pin.key)
            .any(|key| key == other)
    })
    .await;

    stop([a]).await;
    for (key, seed) in [(own, 0), (added, 1), (next, 4)] {
        assert_eq!(read(&laptop, key).await, Some(content(seed)));
    }
    assert_eq!(read(&laptop, other).await, None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_chunk_that_has_lost_all_its_holders_degrades_the_remaining_members() {
    let machines = Machines::new(kad_node::DEFAULT_TTL);
    let a = machines
        .builder("a", &[])
        .chunk_replicas(1)
        .spawn_app()
        .await
        .unwrap();
    let b = machines
        .builder("b", std::slice::from_ref(&a))
        .chunk_replicas(1)
        .spawn_app()
        .await
        .unwrap();
    eventually("b counts", async || {
        a.cluster().storing_nodes().await.unwrap().len() == 1
    })
    .await;
    let file = put(&a, "large", &noise(0, 40 * CHUNK)).await;
    let gone = b.id();
    stop([b]).await;
    assert_eq!(a.cluster().recover().await.unwrap(), [gone]);

    let is_lost = |problem: &HealthProblem| {
        matches!(
                    problem.downcast_ref(),
        Some(PinProblem::Unreadable(files)) if files.first[0].key == file
                )
    };
    eventually("the loss is reported", async || {
        a.diagnostics()
            .health()
            .await
            .unwrap()
            .problems
            .iter()
            .any(is_lost)
    })
    .await;
    assert!(matches!(
        a.pins().add(file, None, |_| ()).await,
        Err(PinError::Incomplete(_))
    ));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_file_with_parity_is_incomplete_while_a_restored_chunk_cannot_be_stored() {
    let machines = Machines::new(kad_node::DEFAULT_TTL);
    let [a] = machines.start(["a"], &[]).await;
    let options = options().parity(ErasureCode::new(3, 2).unwrap());
    let file = a
        .pins()
        .put("coded", &content(0)[..], options, |_| ())
        .await
        .unwrap()
        .key;
    // The root ends with the key of a parity chunk.
    let root = a.immutable().get(file).await.unwrap().unwrap().bytes;
    let mut denied = DenyList::default();
    denied.deny_key(Key::from_bytes(*root.last_chunk().unwrap()));
    a.local_store().set_deny_list(denied).await.unwrap();
    let added = a.pins().add(file, None, |_| ()).await;
    assert!(
        matches!(
            added,
            Err(PinError::Incomplete(GetFileError::NotPinned { records: 1 }))
        ),
        "{added:?}"
    );

    a.local_store()
        .set_deny_list(DenyList::default())
        .await
        .unwrap();
    let pin = a.pins().add(file, None, |_| ()).await.unwrap();
    assert_eq!(pin.state, PinState::Pinned);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joining_node_brings_its_pins_and_replaces_no_name_of_the_network() {
    let machines = Machines::new(kad_node::DEFAULT_TTL);
    let before = on_loopback()
        .data(machines.directory.path().join("b"))
        .spawn_app()
        .await
        .unwrap();
    let file = put(&before, "old", &content(0)).await;
    let older = put_version(&before, None, 1).await;
    let newer = put_version(&before, None, 2).await;
    stop([before]).await;
    let [a] = machines.start(["a"], &[]).await;
    // A common older version must not let the joining node take over the name.
    let of_network = put_version(&a, None, 1).await;

    let [b] = machines.start(["b"], std::slice::from_ref(&a)).await;
    eventually("the pins arrive", async || {
        pinned(&a).await == [file, older, newer, of_network].into()
    })
    .await;
    wait_until_healthy(&[a.clone(), b.clone()]).await;
    assert_eq!(
        b.pins()
            .list(PinFilter::All, None, 100)
            .await
            .unwrap()
            .pins
            .len(),
        4
    );
    stop([b]).await;

    assert_eq!(a.names().resolve(&docs()).await.unwrap().key, of_network);
    assert_eq!(a.names().resolve(&docs_of("b")).await.unwrap().key, newer);
    assert_eq!(read(&a, newer).await, Some(content(2)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_member_that_has_reached_no_member_acknowledges_nothing() {
    let mut file = members::join_file("new", true);
    let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
    file.bootstrap.push(silent.local_addr().unwrap().into());
    let node = members::builder(file, &[]).spawn_app().await.unwrap();
    let put = node
        .pins()
        .put(
            "one replica",
            &b"value"[..],
            PutFileOptions::default(),
            |_| (),
        )
        .await;
    assert!(matches!(put, Err(PinError::Put(_))), "{put:?}");
    assert!(node.members().is_isolated() && pinned(&node).await.is_empty());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_begins_to_store_retains_earlier_pins() {
    let machines = Machines::new(TTL);
    let a = machines.start(["a"], &[]).await;
    let b = machines
        .builder("b", &a)
        .stores(false)
        .spawn_app()
        .await
        .unwrap();
    let file = put(&a[0], "early", &content(0)).await;
    eventually("b has handled the pin", async || {
        let page = b.pins().list(PinFilter::All, None, 1).await.unwrap();
        page.pins.iter().any(|pin| pin.state == PinState::Pinned)
    })
    .await;
    stop([b]).await;

    let b = machines.start(["b"], &a).await;
    wait_until_healthy(&b).await;
    stop(a).await;
    sleep(TTL).await;
    assert!(read(&b[0], file).await == Some(content(0)));
}

#[tokio::test(flavor = "multi_thread")]
async fn removing_a_name_ends_its_full_copies() {
    let machines = Machines::new(kad_node::DEFAULT_TTL);
    let [a, laptop] = machines.start(["a", "laptop"], &[]).await;
    put_version(&a, None, 0).await;
    let names = laptop.names().local(true);
    names.follow(&docs(), None, |_| ()).await.unwrap();
    a.names().remove(&docs()).await.unwrap();
    assert!(pinned(&laptop).await.is_empty());
    let next = put_version(&a, None, 1).await;
    laptop.names().follow(&docs(), None, |_| ()).await.unwrap();
    stop([a]).await;
    assert!(read(&laptop, next).await.is_none());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joining_node_keeps_its_own_names_beside_equal_names_that_it_follows() {
    let machines = Machines::new(kad_node::DEFAULT_TTL);
    let other = on_loopback().spawn_app().await.unwrap();
    let before = on_loopback()
        .bootstrap(other.local().address.sockets()[0])
        .data(machines.directory.path().join("a"));
    let before = before.spawn_app().await.unwrap();
    let mut own = Vec::new();
    before.joined().await.unwrap();
    // The store lists names in the order of their hashes.
    for number in 0..10 {
        let name: Name = format!("name{number}").parse().unwrap();
        for (node, bytes) in [(&other, &b"followed"[..]), (&before, b"own")] {
            node.names()
                .put(&name, bytes, options(), |_| ())
                .await
                .unwrap();
        }
        let followed = name.with_owner(other.id());
        before
            .names()
            .follow(&followed, None, |_| ())
            .await
            .unwrap();
        own.push(name);
    }
    let publisher = other.id();
    stop([before, other]).await;

    let [a] = machines.start(["a"], &[]).await;
    for name in own {
        let version = a.names().resolve(&name).await.unwrap();
        assert_eq!(read(&a, version.key).await.unwrap(), b"own", "{name}");
        let label = PinFilter::Label(format!("{name}@{publisher}"));
        let followed = a.pins().list(label, None, 1).await.unwrap().pins;
        assert_eq!(read(&a, followed[0].key).await.unwrap(), b"followed");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_of_a_member_moves_to_a_new_authority_but_not_to_strangers() {
    let machines = Machines::new(kad_node::DEFAULT_TTL);
    let [a] = machines.start(["a"], &[]).await;
    let version = put_version(&a, None, 0).await;
    stop([a]).await;
    let reassign = |builder: Builder| {
        builder
            .data(machines.directory.path().join("a"))
            .reassign_store(true)
    };
    let without_apps = reassign(crate::support::on_loopback()).spawn().await;
    assert!(
        matches!(without_apps, Err(SpawnError::ClosedNetworkStore)),
        "{without_apps:?}"
    );
    let outside = reassign(on_loopback()).spawn_app().await;
    let Err(SpawnError::Application(cause)) = outside else {
        panic!("{outside:?}")
    };
    assert!(
        matches!(
            cause.downcast_ref(),
            Some(AdoptionError::NeedsMembership { .. })
        ),
        "{cause}"
    );

    let [first, second] = [(1, "new"), (2, "a")].map(|(secret, name)| {
        let [authority, keypair] = [0, secret].map(|secret| Keypair::from_secret(&[secret; 32]));
        let mut file = JoinFile::new(
            &authority,
            "family".parse().unwrap(),
            name.parse().unwrap(),
            keypair,
            true,
        );
        // The layout of a file depends on the largest value.
        file.parameters.max_value = CHUNK as u32;
        file
    });
    let new = [members::builder(first, &[]).spawn_app().await.unwrap()];
    let a = [reassign(members::builder(second, &new))
        .spawn_app()
        .await
        .unwrap()];
    wait_until_healthy(&a).await;
    assert_eq!(new[0].names().resolve(&docs()).await.unwrap().key, version);
    stop(a).await;
    assert_eq!(read(&new[0], version).await, Some(content(0)));
    assert_eq!(new[0].members().certificates().len(), 2);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_joining_node_is_healthy_only_once_another_member_has_its_names() {
    let machines = Machines::new(kad_node::DEFAULT_TTL);
    let before = on_loopback().data(machines.directory.path().join("b"));
    let before = before.spawn_app().await.unwrap();
    let version = put_version(&before, None, 0).await;
    stop([before]).await;
    let [a, b] = machines.start(["a", "b"], &[]).await;
    wait_until_healthy(std::slice::from_ref(&b)).await;
    assert!(Internals::of(&b).blackhole());
    assert_eq!(pinned(&a).await, [version].into());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_counts_the_replicas_of_a_pin_that_it_has_not_fetched_yet() {
    let machines = Machines::new(kad_node::DEFAULT_TTL);
    let a = machines.start(["a"], &[]).await;
    let file = put(&a[0], "new", &content(0)).await;
    let laptop = machines.builder("laptop", &a).spawn_app().await.unwrap();
    let replicas = laptop.pins().replicas(PinFilter::Key(file)).await.unwrap();
    assert_eq!(replicas[0].replicas, 1);
}
