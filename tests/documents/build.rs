//! Turns the Rust programs in the frozen documents of each release into doctests.
//!
//! A program that is unchanged in today's document, or in an earlier release, is tested there and
//! left out here. With `KAD_ALL_FROZEN` set, today's documents are ignored.

use std::collections::HashSet;
use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::{env, fs, io};

/// A fenced block of Rust.
struct Block {
    line: usize,
    /// The text after the opening fence, such as `rust,no_run`.
    info: String,
    code: String,
}

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-env-changed=KAD_ALL_FROZEN");
    let mut tested = HashSet::new();
    let mut doctests = String::new();

    for release in entries(Path::new("../compat/releases"))? {
        let directory = release.join("documents");
        for page in files(&directory)? {
            let name = page.strip_prefix(&directory).expect("the page is below it");
            if env::var_os("KAD_ALL_FROZEN").is_none() {
                tested.extend(current_programs(&Path::new("../..").join(name))?);
            }

            for Block { line, info, code } in blocks(&fs::read_to_string(&page)?) {
                let doctest = format!("```{info}\n{code}```");
                if tested.insert(code) {
                    let version = release.file_name().unwrap_or_default().display();
                    let item = format!("v{version}/{}/line {line}", name.display());
                    let item = item.replace(|letter: char| !letter.is_ascii_alphanumeric(), "_");
                    writeln!(doctests, "#[doc = {doctest:?}]\nmod {item} {{}}").unwrap();
                }
            }
        }
    }

    println!("cargo::rerun-if-changed=../compat/releases");
    let output = PathBuf::from(env::var_os("OUT_DIR").expect("cargo sets it"));
    fs::write(output.join("frozen.rs"), doctests)
}

/// The programs in today's version of a page. The page `NAME.rs.md` has the example `NAME.rs`.
fn current_programs(page: &Path) -> io::Result<Vec<String>> {
    let example = page.with_extension("");
    let is_example = example.extension().is_some_and(|ending| ending == "rs");
    let source = if is_example { &example } else { page };
    if !source.exists() {
        return Ok(Vec::new());
    }

    println!("cargo::rerun-if-changed={}", source.display());
    let text = fs::read_to_string(source)?;
    if is_example {
        // An example is frozen from its first import on.
        let start = text.find("\nuse ").map_or(0, |newline| newline + 1);
        return Ok(vec![text[start..].to_owned()]);
    }
    Ok(blocks(&text).into_iter().map(|block| block.code).collect())
}

fn blocks(markdown: &str) -> Vec<Block> {
    let mut blocks = Vec::new();
    let mut lines = markdown.lines().zip(1..);
    while let Some((text, line)) = lines.next() {
        let Some(info) = text.strip_prefix("```") else {
            continue;
        };
        let body = lines.by_ref().take_while(|(text, _)| *text != "```");
        let code = body.flat_map(|(text, _)| [text, "\n"]).collect();
        if info == "rust" || info == "rust,no_run" {
            let info = info.to_owned();
            blocks.push(Block { line, info, code });
        }
    }
    blocks
}

/// The files in a directory and below it.
fn files(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut found = Vec::new();
    for path in entries(directory)? {
        if path.is_dir() {
            found.extend(files(&path)?);
        } else {
            found.push(path);
        }
    }
    Ok(found)
}

fn entries(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    let mut paths = paths.collect::<io::Result<Vec<_>>>()?;
    paths.sort();
    Ok(paths)
}
