//! Checks `tests/sim/README.md` against the code.

use std::fs;
use std::path::{Path, PathBuf};

fn checkout(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("../..")
        .join(path)
}

fn read(path: &str) -> String {
    fs::read_to_string(checkout(path)).expect(path)
}

/// The blocks of code with this mark.
fn blocks(text: &str, mark: &str) -> Vec<String> {
    let begin = format!("\n```{mark}\n");
    let after = text.split(&begin).skip(1);
    after
        .filter_map(|rest| Some(rest.split_once("\n```")?.0.to_owned()))
        .collect()
}

#[test]
fn the_example_equals_the_doctest_of_the_library() {
    let library = read("tests/sim/src/lib.rs");
    let lines = library.lines().filter_map(|line| line.strip_prefix("//!"));
    let text: Vec<_> = lines
        .map(|line| line.strip_prefix(' ').unwrap_or(line))
        .collect();
    let proven = text.join("\n");
    let (_, rest) = proven
        .split_once("\n```\n")
        .expect("the library has an example");
    let (example, _) = rest.split_once("\n```").expect("it ends");
    assert_eq!(
        blocks(&read("tests/sim/README.md"), "rust"),
        [example.to_owned()]
    );
    let lines = example.lines().count();
    assert!(lines <= 42, "about thirty lines were promised, not {lines}");
}
