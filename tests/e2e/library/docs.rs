//! The documented defaults match the code, and the tests that the pages on security and guarantees
//! name exist.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use kad_core::{Config, Parameters};
use kad_net::nat::{reachability::ReachabilityConfig, relay::RelayConfig};
use kad_net::quic::{NatConfig, QuicLimits};
use kad_node::crawl::CrawlOptions;
use kad_node::files::{GetFileOptions, PutFileOptions};
use kad_node::unstable::PutOptions;
use kad_node::{Apps, Node};
use kad_store::{Limits, RedbConfig};

#[test]
fn every_default_matches_its_documented_value() {
    let mut settings = BTreeMap::new();
    flatten(&mut settings, &Parameters::default(), &[]);
    flatten(&mut settings, &Config::default(), &[]);
    flatten(&mut settings, &QuicLimits::default(), &[]);
    flatten(&mut settings, &ReachabilityConfig::default(), &[]);
    // What it relays has a table of its own.
    let mut nat = NatConfig::default();
    nat.relay = None;
    flatten(&mut settings, &nat, &["reachability"]);
    settings.remove("NatConfig.relay");
    flatten(&mut settings, &RelayConfig::default(), &[]);
    flatten(&mut settings, &Limits::default(), &[]);
    flatten(&mut settings, &RedbConfig::default(), &[]);
    flatten(&mut settings, &Node::builder(), &["parameters"]);
    // Tests and applications of the crate set these.
    for internal in [
        "put_rule",
        "duplicate_type",
        "environment",
        "closed_network",
        "is_kind_declared",
        "recorded_kind",
        "may_be_replacement",
        "is_newcomer",
        "is_daemon",
        "is_behind_proxy",
        "is_named",
        "applications",
    ] {
        settings.remove(&format!("Builder.{internal}"));
    }
    flatten(&mut settings, &Apps::new(), &[]);
    flatten(&mut settings, &PutOptions::default(), &[]);
    flatten(&mut settings, &PutFileOptions::default(), &["put"]);
    flatten(&mut settings, &GetFileOptions::default(), &[]);
    flatten(&mut settings, &CrawlOptions::default(), &[]);
    assert!(settings.len() > 50, "the settings could not be read");
    for row in default_rows() {
        let setting = &row[0];
        let documented = &row[1];
        if setting.contains(" --") {
            continue; // A flag of the CLI.
        }
        let Some(actual) = settings.remove(setting) else {
            panic!("defaults.md has {setting}, which there is not");
        };
        let same = match (number(documented), number(&actual)) {
            (Some(documented), Some(actual)) => documented == actual,
            _ => *documented == actual,
        };
        assert!(
            same,
            "defaults.md says {documented} of {setting}, the code {actual}"
        );
    }
    assert!(settings.is_empty(), "defaults.md lacks {settings:?}");
}

#[test]
fn every_flag_has_its_documented_default() {
    let rows = default_rows();
    let flags: Vec<_> = rows
        .iter()
        .filter_map(|row| row[0].split_once(" --").zip(row.get(1)))
        .collect();
    assert!(flags.len() > 10, "the table of flags could not be read");
    for ((command, flag), documented) in flags {
        let help = Command::new(env!("CARGO_BIN_EXE_kad-node"))
            .args(command.split(' '))
            .arg("--help")
            .output()
            .expect("the command runs");
        let help = String::from_utf8(help.stdout).expect("help is text");
        let Some(from) = help.find(&format!("--{flag} ")) else {
            panic!("{command} has no --{flag}:\n{help}");
        };
        let about = &help[from..];
        let about = &about[..about.find("\n      --").unwrap_or(about.len())];
        // Lines may break anywhere.
        let about = about.split_whitespace().collect::<Vec<_>>().join(" ");
        let default = about
            .split_once("[default: ")
            .and_then(|(_, rest)| rest.split_once("] ").or_else(|| rest.rsplit_once(']')));
        assert_eq!(
            default.map(|(value, _)| value),
            Some(documented.as_str()),
            "{command} --{flag}"
        );
    }
}

#[test]
fn every_reason_to_refuse_a_record_is_documented_and_tested() {
    let rows = rows("docs/reference/security.md");
    let documented: Vec<&str> = rows.iter().map(|row| row[0].as_str()).collect();
    for (reason, _) in kad_core::driver::Refused::default().by_name() {
        assert!(documented.contains(&reason), "security.md lacks {reason}");
    }
    rows.iter().for_each(|row| is_shown(&row[3]));
}

#[test]
fn every_documented_attack_on_nat_traversal_names_a_test() {
    let text = fs::read_to_string(root().join("docs/reference/security.md"))
        .expect("docs/reference/security.md");
    let (_, section) = text
        .split_once("## Attacks on NAT traversal")
        .expect("the heading");
    let section = section.split("\n## ").next().unwrap_or(section);
    let rows = section
        .lines()
        .filter(|line| line.starts_with("| "))
        .skip(1);
    let shown = rows.filter_map(|line| line.trim_end_matches(" |").rsplit(" | ").next());
    let shown = shown.inspect(|shown| is_shown(shown)).count();
    assert!(shown >= 35, "the table could not be read");
}

#[test]
fn every_guarantee_names_a_test_that_exists() {
    let mut promises = String::new();
    for page in ["docs/reference/guarantees.md", "docs/apps/guarantees.md"] {
        let text = fs::read_to_string(root().join(page)).expect(page);
        let (_, sections) = text.split_once("\n## ").expect("a section");
        promises.push_str(sections);
    }

    let mut sources = String::new();
    for directory in [
        "kad-core",
        "kad-net",
        "kad-store",
        "kad-node",
        "tests/api",
        "tests/e2e",
        "tests/interop",
        "tests/netns",
        "tests/sim",
    ] {
        read_sources(&root().join(directory), &mut sources);
    }
    let rows = promises
        .lines()
        .filter(|line| line.starts_with("| ") && !line.ends_with("| test |"));
    let cells: Vec<&str> = rows
        .filter_map(|row| row.trim_end_matches(" |").rsplit(" | ").next())
        .collect();
    assert!(cells.len() >= 50, "the tables could not be read");
    for test in cells.iter().flat_map(|cell| cell.split(", ")) {
        let test = test.trim_matches('`');
        // The last form is that of the macro which runs a test on each backend.
        let forms = [
            format!("fn {test}("),
            format!("def {test}("),
            format!(" {test}: "),
        ];
        let is_defined = forms.iter().any(|form| sources.contains(form));
        assert!(is_defined, "there is no test {test}");
    }
}

/// The rows of the tables of defaults, of the DHT and of the applications.
fn default_rows() -> Vec<Vec<String>> {
    let pages = ["docs/reference/defaults.md", "docs/apps/defaults.md"];
    pages.into_iter().flat_map(rows).collect()
}

/// Appends all Rust and Python files below a directory.
fn read_sources(directory: &Path, sources: &mut String) {
    for entry in fs::read_dir(directory).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.is_dir() && !path.ends_with("target") {
            read_sources(&path, sources);
        } else if path
            .extension()
            .is_some_and(|extension| extension == "rs" || extension == "py")
        {
            sources.push_str(&fs::read_to_string(&path).expect("a text file"));
        }
    }
}

/// A cell names a file and a test in it.
fn is_shown(cell: &str) {
    let shown = cell.replace('`', "");
    let (file, test) = shown.split_once(", ").expect("a file and a test");
    let text = fs::read_to_string(root().join(file)).expect(file);
    assert!(
        text.contains(&format!("fn {test}(")),
        "{file} has no {test}"
    );
}

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// The rows of the tables of a document, without the backticks around cells. Only those whose first
/// cell is in backticks count, so heads do not.
fn rows(document: &str) -> Vec<Vec<String>> {
    let text = fs::read_to_string(root().join(document)).expect(document);
    let cells = |line: &str| {
        let line = line.strip_prefix('|')?.strip_suffix('|')?;
        let cells: Vec<_> = line.split('|').map(str::trim).collect();
        let bare = |cell: &&str| cell.trim_matches('`').to_owned();
        cells[0]
            .starts_with('`')
            .then(|| cells.iter().map(bare).collect())
    };
    text.lines().filter_map(cells).collect()
}

/// A number with its unit, as the documents write it or as `Debug` does: bytes, or microseconds for
/// a time.
fn number(text: &str) -> Option<u128> {
    const SECOND: f64 = 1e6;
    let digits = text
        .find(|c: char| !c.is_ascii_digit() && !",.".contains(c))
        .unwrap_or(text.len());
    let factor = match text[digits..].trim() {
        "" | "bytes" => 1.0,
        "KiB" => 1024.0,
        "MiB" => 1024.0 * 1024.0,
        "GiB" => 1024.0 * 1024.0 * 1024.0,
        "ms" => SECOND / 1000.0,
        "s" => SECOND,
        "min" => 60.0 * SECOND,
        "h" => 3600.0 * SECOND,
        "days" => 86_400.0 * SECOND,
        _ => return None,
    };
    let number: f64 = text[..digits].replace(',', "").parse().ok()?;
    Some((number * factor) as u128)
}

/// The fields of a value by what `Debug` prints of it: `Type.field.field`. Some fields have tables
/// of their own.
fn flatten(settings: &mut BTreeMap<String, String>, value: &impl Debug, elsewhere: &[&str]) {
    let mut path: Vec<String> = Vec::new();
    // The field whose value is in `Some(`, on lines of its own.
    let mut optional = None;
    // The field whose value is a list, on lines of its own.
    let mut list = None;
    for line in format!("{value:#?}").lines() {
        let line = line.trim().trim_end_matches(',');
        if line == "}" {
            path.pop();
        } else if let Some(opened) = line.strip_suffix(" {") {
            let name = opened.split_once(": ").map_or(opened, |(field, _)| field);
            path.push(optional.take().unwrap_or_else(|| name.to_owned()));
        } else if let Some(field) = line.strip_suffix(": [") {
            list = Some(format!("{}.{field}", path.join(".")));
        } else if let Some(setting) = list.take() {
            settings.insert(setting, line.to_owned());
        } else if let Some(field) = line.strip_suffix(": Some(") {
            optional = Some(field.to_owned());
        } else if let Some((field, value)) = line.split_once(": ") {
            if path
                .get(1)
                .is_some_and(|outer| elsewhere.contains(&outer.as_str()))
            {
                continue;
            }
            let value = match value {
                "true" => "yes",
                "false" => "no",
                "None" | "[]" => "none",
                other => other.trim_matches('"'),
            };
            settings.insert(format!("{}.{field}", path.join(".")), value.to_owned());
        }
    }
}
