//! `kill -9` at any moment: acknowledged batches survive, and no batch is partial.
//!
//! The test starts itself as a child that writes, flushes and reports, kills it after a number of
//! reports that differs from round to round, and looks at what it left. The child is never waited
//! for at a certain place, so the kill meets it wherever it happens to be: in a put, in a commit,
//! between two. Each batch has large bodies, and removes an earlier batch, so the kill also meets
//! writes to pack files and the freeing of their blocks.

use std::collections::BTreeMap;
use std::io::{BufRead as _, BufReader, Write as _};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use kad_core::{Duration, NetworkId, Parameters, Record, Rules, UnixTime};
use kad_store::{Limits, Put, RedbBackend, RedbConfig, Scan, Store};

const FOLDER: &str = "KAD_STORE_KILL_FOLDER";
const NAME: &str = "kill::acknowledged_batches_survive_kill_9";
const ROUNDS: u64 = 12;
const BATCH: u64 = 5;
/// The batches that the store keeps.
const KEPT: u64 = 20;
/// The child exits after this number of batches if it is not killed.
const MAX_BATCHES: u64 = 100_000;

const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

fn open(folder: &Path) -> Store {
    let mut config = RedbConfig::default();
    config.cache_bytes = 1 << 20;
    let backend = RedbBackend::open(folder.join("records.redb"), &config).unwrap();
    Store::open(backend, Limits::default()).unwrap()
}

/// The `i`th record of a batch; their sizes go from a few bytes to 60 kB.
fn record(batch: u64, i: u64) -> Record {
    let parameters = Parameters::default();
    let rules = Rules::new(NetworkId::new("kill", &parameters), &parameters);
    let mut value = vec![0; (batch % 7 * i * 2500) as usize];
    value.extend(batch.to_be_bytes());
    value.extend(i.to_be_bytes());
    Record::immutable(&value, NOW + Duration::from_secs(3600), &rules, NOW).unwrap()
}

fn batch_of(value: &[u8]) -> u64 {
    u64::from_be_bytes(value[value.len() - 16..value.len() - 8].try_into().unwrap())
}

/// Batches that are whole in the store; panics if one is partial.
fn whole_batches(store: &Store) -> Vec<u64> {
    let reader = store.reader();
    let mut scan = Scan::all(100);
    let mut found: BTreeMap<u64, u64> = BTreeMap::new();
    loop {
        let page = reader.scan(&scan).unwrap();
        assert_eq!(page.damaged, [], "a kill damages no record");
        for stored in &page.records {
            *found.entry(batch_of(stored.raw.value())).or_default() += 1;
        }
        match page.next {
            Some(next) => scan = scan.after(next),
            None => break,
        }
    }
    assert!(
        found.values().all(|&records| records == BATCH),
        "a batch is partial: {found:?}"
    );
    assert_eq!(
        store.usage().records,
        BATCH * found.len() as u64,
        "usage counts what is there"
    );
    found.into_keys().collect()
}

/// Panics if the pack files take more blocks than the large bodies of these batches.
#[cfg(target_os = "linux")]
fn assert_no_garbage(folder: &Path, batches: &[u64]) {
    use std::os::unix::fs::MetadataExt as _;

    let records = batches
        .iter()
        .flat_map(|&batch| (0..BATCH).map(move |i| record(batch, i)));
    let lengths = records.map(|record| record.as_bytes().len() as u64);
    let live: u64 = lengths
        .filter(|&length| length > 4000)
        .map(|length| length.div_ceil(4096))
        .sum();
    let packs = std::fs::read_dir(folder.join("records.redb.bodies"))
        .into_iter()
        .flatten();
    // A file may need a block for the list of its holes.
    let blocks =
        packs.map(|pack| (pack.unwrap().metadata().unwrap().blocks() / 8).saturating_sub(1));
    let blocks: u64 = blocks.sum();
    assert!(
        blocks <= live,
        "{blocks} blocks for {live} blocks of bodies"
    );
}

fn write_until_killed(folder: &Path) {
    let mut store = open(folder);
    let first = whole_batches(&store).last().map_or(0, |last| last + 1);
    for batch in first..first + MAX_BATCHES {
        for i in 0..BATCH {
            let record = record(batch, i);
            store.put(Put::new(&record)).unwrap();
            if let Some(earlier) = batch.checked_sub(KEPT) {
                assert!(store.remove(&self::record(earlier, i).slot()).unwrap());
            }
        }
        store.flush().unwrap();
        // Written to the pipe in one piece; when the parent is gone this fails and so ends the
        // child.
        std::io::stdout()
            .write_all(format!("flushed {batch}\n").as_bytes())
            .unwrap();
    }
}

#[test]
fn acknowledged_batches_survive_kill_9() {
    if let Some(folder) = std::env::var_os(FOLDER) {
        return write_until_killed(&PathBuf::from(folder));
    }
    let folder = tempfile::tempdir().unwrap();
    let mut acknowledged = Vec::new();
    for round in 0..ROUNDS {
        let mut child = Command::new(std::env::current_exe().unwrap())
            .args(["--exact", NAME, "--nocapture", "--test-threads=1"])
            .env(FOLDER, folder.path())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let mut reports = 0;
        // The harness prints lines of its own, also in front of ours.
        let mut parse_report = |line: String| {
            let (_, batch) = line.split_once("flushed ")?;
            acknowledged.push(batch.trim().parse::<u64>().unwrap());
            Some(())
        };
        let enough = round * 5 % 23;
        while reports < enough {
            let line = lines.next().expect("the child ended by itself").unwrap();
            reports += u64::from(parse_report(line).is_some());
        }
        // Otherwise most kills would come just after a commit.
        std::thread::sleep(Duration::from_micros(round * 700));
        child.kill().unwrap();
        child.wait().unwrap();
        // What it reported before it was killed counts as well.
        lines
            .map_while(Result::ok)
            .filter(|line| line.ends_with(|c: char| c.is_ascii_digit()))
            .for_each(|line| {
                parse_report(line);
            });
        let there = whole_batches(&open(folder.path()));
        let end = there.last().map_or(0, |last| last + 1);
        let acknowledged_end = acknowledged.last().map_or(0, |last| last + 1);
        assert!(
            end >= acknowledged_end,
            "round {round}: acknowledged and lost: {end}..{acknowledged_end}"
        );
        let kept = Vec::from_iter(end.saturating_sub(KEPT)..end);
        assert_eq!(there, kept, "round {round}: puts and removals are atomic");
        #[cfg(target_os = "linux")]
        assert_no_garbage(folder.path(), &there);
        let surplus = end - acknowledged.len() as u64;
        // A kill between commit and report leaves one batch more, in each round.
        assert!(
            surplus <= round + 1,
            "round {round}: {surplus} batches came from nowhere"
        );
    }
    assert!(
        acknowledged.len() > 100,
        "{} batches were acknowledged",
        acknowledged.len()
    );
}
