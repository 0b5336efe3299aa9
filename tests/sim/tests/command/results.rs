//! Saved results, and the document that shows them.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

use crate::command::process::{EXPERIMENT, NODES, Outcome, run_in};

const DOCUMENT: &str = "docs/reference/performance.md";
const MANIFEST: &str = "tests/sim/Cargo.toml";
const DURABILITY: &str = "tests/sim/results/durability-500.json";

const OUTDATED_PAGE: &str = "\
before
<!-- begin of simulated results, written by 'kad-sim docs' -->
outdated
<!-- end of simulated results -->
after
";

/// A temporary directory that the command takes for a checkout.
struct Checkout(TempDir);

impl Checkout {
    fn new() -> Self {
        let checkout = Self(tempfile::tempdir().expect("a temporary directory"));
        checkout.write(MANIFEST, "");
        checkout.write(DOCUMENT, OUTDATED_PAGE);
        checkout
    }

    fn path(&self, file: &str) -> PathBuf {
        self.0.path().join(file)
    }

    fn write(&self, file: &str, text: &str) {
        let path = self.path(file);
        fs::create_dir_all(path.parent().expect("a directory")).expect(file);
        fs::write(path, text).expect(file);
    }

    fn read(&self, file: &str) -> String {
        fs::read_to_string(self.path(file)).expect(file)
    }

    fn kad_sim(&self, arguments: &[&str]) -> Outcome {
        run_in(self.0.path(), arguments)
    }

    fn git(&self, arguments: &[&str]) -> String {
        let output = Command::new("git")
            .args(["-c", "user.name=test", "-c", "user.email=test@example.com"])
            .args(arguments)
            .current_dir(self.0.path())
            .env("GIT_CONFIG_GLOBAL", "/dev/null")
            .output()
            .expect("git is installed");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8_lossy(&output.stdout).trim().to_owned()
    }

    /// Runs an experiment with `--save`, and returns the saved result.
    fn save(&self) -> Value {
        self.kad_sim(&["run", EXPERIMENT, "--nodes", NODES, "--save"])
            .done();
        let saved = self.read(&format!("tests/sim/results/{EXPERIMENT}-{NODES}.json"));
        serde_json::from_str(&saved).expect("results are JSON")
    }
}

/// A saved result of `durability` in which each of these metrics is 1234.
fn durability(metrics: &[&str]) -> String {
    let row = |metric| json!({ "metric": metric, "unit": "", "result": 1234.0 });
    let rows: Vec<_> = metrics.iter().map(row).collect();
    let figures = json!({
        "experiment": "durability", "nodes": 500, "seed": 1, "seeds": 1, "trace_hash": "0",
        "rows": rows, "notes": [], "wall_s": 1.0, "peak_rss_mib": 1.0, "events": 1,
        "events_per_s": 1.0,
    });
    json!({ "commit": "0123abcd", "figures": figures }).to_string()
}

#[test]
fn a_saved_result_names_its_commit_and_marks_changed_source() {
    let checkout = Checkout::new();
    checkout.git(&["init"]);
    checkout.git(&["add", "."]);
    checkout.git(&["commit", "-m", "first"]);
    let commit = checkout.git(&["rev-parse", "--short=8", "HEAD"]);

    checkout.write(DOCUMENT, "a changed document");
    let saved = checkout.save();
    assert_eq!(saved["commit"], commit);
    assert_eq!(saved["figures"]["experiment"], EXPERIMENT);

    checkout.write(MANIFEST, "# changed source");
    assert_eq!(checkout.save()["commit"], format!("{commit}-dirty"));
}

#[test]
fn saving_without_a_commit_is_refused() {
    let checkout = Checkout::new();
    checkout.git(&["init"]);
    let outcome = checkout.kad_sim(&["run", EXPERIMENT, "--nodes", NODES, "--save"]);
    assert_eq!(outcome.code(), 2, "{outcome:?}");
    assert!(outcome.err().contains("commit"), "{outcome:?}");
}

#[test]
fn the_document_follows_the_saved_results() {
    let checkout = Checkout::new();
    let check = checkout.kad_sim(&["docs", "--check"]);
    assert_eq!(check.code(), 1, "{check:?}");
    assert!(check.err().contains("run 'kad-sim docs'"), "{check:?}");
    assert_eq!(checkout.read(DOCUMENT), OUTDATED_PAGE);

    checkout.kad_sim(&["docs"]).done();
    checkout.kad_sim(&["docs", "--check"]).done();
    let page = checkout.read(DOCUMENT);
    assert!(page.starts_with("before\n<!--"), "{page}");
    assert!(page.ends_with("-->\nafter\n"), "{page}");
    assert!(page.contains("Not measured yet"), "{page}");
    assert!(!page.contains("outdated"), "{page}");

    let saved = durability(&[
        "with repair: first nodes that are gone",
        "with repair: chunks lost",
        "with repair: chunks unreadable at the worst hour",
        "with repair: holders up at the end",
        "without repair: chunks lost",
    ]);
    checkout.write(DURABILITY, &saved);
    assert_eq!(checkout.kad_sim(&["docs", "--check"]).code(), 1);
    checkout.kad_sim(&["docs"]).done();
    let page = checkout.read(DOCUMENT);
    for expected in [
        "| lost records | 1,234 |",
        "commit `0123abcd`: `kad-sim run durability --nodes 500`",
    ] {
        assert!(page.contains(expected), "{expected} is missing:\n{page}");
    }
}

#[test]
fn invalid_documents_and_results_are_refused() {
    for (file, text, expected) in [
        (DOCUMENT, "no markers", "it has no '<!-- begin"),
        (DURABILITY, "{}", "durability-500.json"),
        (DURABILITY, &durability(&[]), "it has no metric"),
    ] {
        let checkout = Checkout::new();
        checkout.write(file, text);
        let outcome = checkout.kad_sim(&["docs"]);
        assert_eq!(outcome.code(), 2, "{outcome:?}");
        assert!(outcome.err().contains(expected), "{outcome:?}");
    }
}
