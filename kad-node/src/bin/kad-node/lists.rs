//! Lists: input with one file or key on each line, and output with one line for each.
//!
//! A list is read and checked before the first request. File names are bytes, not text. If a name is not printable or
//! begins with white space, the line begins with a backslash and has escapes ([`Untrusted`]), as in the output of
//! `sha256sum`.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt as _;
use std::path::{Component, Path, PathBuf};
use std::str::FromStr as _;

use clap::Args;
use kad_core::Key;
use kad_node::CopyCount;
use kad_node::files::Reference;
use serde_json::{Value, json};
use zeroize::Zeroizing;

use super::copies::{self, with_copies};
use super::file_io::Source;
use super::output::{self, CommandResult, Failure, Output};
use super::parse::parse_key;
use super::progress::Progress;
use super::untrusted::{Untrusted, unescape};

/// Limit on a list in bytes: half a million file names, or almost a million keys.
const MAX_LIST: usize = 64 << 20;

/// One or more keys.
#[derive(Debug, Args)]
pub(crate) struct KeysArgs {
    /// Keys, as 'kad-node put' prints them
    #[arg(value_name = "KEY", value_parser = parse_key, required_unless_present = "list")]
    keys: Vec<Key>,
    /// Read the keys from the lines of a file, such as the output of 'kad-node put'; - is standard input
    #[arg(long, value_name = "FILE|-", conflicts_with = "keys")]
    list: Option<PathBuf>,
}

impl KeysArgs {
    pub(crate) async fn read(self) -> Result<Vec<Key>, Failure> {
        let Some(list) = &self.list else {
            return Ok(self.keys);
        };
        let lines = read(list, key).await?;
        Ok(lines.into_iter().map(|line| line.item).collect())
    }
}

#[derive(Debug)]
pub(crate) struct Line<T> {
    /// Counted from 1.
    pub(crate) number: usize,
    pub(crate) item: T,
}

/// A line of a list of files to fetch.
#[derive(Debug)]
pub(crate) struct Download {
    pub(crate) file: Reference,
    /// Relative to the output directory.
    pub(crate) path: PathBuf,
}

/// Some editors write it at the beginning of a file.
const BYTE_ORDER_MARK: &[u8] = "\u{feff}".as_bytes();

/// Reads a list, without its empty lines.
///
/// # Errors
/// If the list cannot be read or is empty, or with the number of the first invalid line.
pub(crate) async fn read<T>(
    path: &Path,
    mut item: impl FnMut(&[u8]) -> Result<T, String>,
) -> Result<Vec<Line<T>>, Failure> {
    let mut source = Source::open(path).await?;
    // A list of keys may contain secrets.
    let bytes = Zeroizing::new(source.read_all(MAX_LIST).await?);
    let name = &source.name;
    let bytes = bytes.strip_prefix(BYTE_ORDER_MARK).unwrap_or(&bytes);
    let mut lines = Vec::new();
    for (line, number) in bytes.split(|byte| *byte == b'\n').zip(1..) {
        if !line.trim_ascii().is_empty() {
            let item = item(line).map_err(|reason| invalid(name, number, &reason))?;
            lines.push(Line { number, item });
        }
    }
    if lines.is_empty() {
        return Err(Failure::usage(format!(
            "{name} is empty; give a list with one item on each line"
        )));
    }
    Ok(lines)
}

fn invalid(list: &str, number: usize, reason: &str) -> Failure {
    Failure::usage(format!("line {number} of {list}: {reason}; nothing was done"))
}

/// The file name of a whole line, as `find` prints it. A carriage return at the end belongs to the name only if such a
/// file exists: macOS has files named `Icon\r`.
pub(crate) fn name(line: &[u8]) -> PathBuf {
    let path = Path::new(OsStr::from_bytes(line));
    match line.strip_suffix(b"\r") {
        Some(line) if !path.exists() => PathBuf::from(OsStr::from_bytes(line)),
        _ => path.to_owned(),
    }
}

/// The key at the beginning of a line. A name may follow.
pub(crate) fn key(line: &[u8]) -> Result<Key, String> {
    let (reference, _) = split(line)?;
    parse_key(reference)
}

/// The file at the beginning of a line, and its name: the rest of the line, or else the key.
pub(crate) fn parse_download(line: &[u8]) -> Result<Download, String> {
    let (reference, name) = split(line)?;
    // The error does not repeat the text, which may be most of a secret.
    let file = Reference::from_str(reference).map_err(|error| error.to_string())?;
    let path = match name.as_os_str().is_empty() {
        true => PathBuf::from(file.key.to_string()),
        false => relative_path(&name)?,
    };
    Ok(Download { file, path })
}

/// Formats a line that [`parse_download`] and [`key`] can read.
pub(crate) fn line(reference: &str, name: &Path) -> String {
    let name = Untrusted(name.as_os_str().as_bytes());
    match name.is_printable() && !name.0.first().is_some_and(u8::is_ascii_whitespace) {
        true => format!("{reference}  {name}"),
        false => format!("\\{reference}  {}", name.escaped()),
    }
}

/// Fails if two lines have the same path.
pub(crate) fn check_paths(list: &Path, lines: &[Line<Download>]) -> Result<(), Failure> {
    let mut paths: BTreeMap<&Path, usize> = BTreeMap::new();
    for Line { number, item } in lines {
        if let Some(earlier) = paths.insert(&item.path, *number) {
            let reason = format!("it has the same path as line {earlier}, {}", item.path.display());
            return Err(invalid(&list.display().to_string(), *number, &reason));
        }
    }
    Ok(())
}

/// The reference of a line, and the name after it.
fn split(line: &[u8]) -> Result<(&str, PathBuf), String> {
    let line = line.strip_suffix(b"\r").unwrap_or(line);
    let (escaped, line) = match line.strip_prefix(b"\\") {
        Some(escaped) => (true, escaped),
        None => (false, line.trim_ascii_start()),
    };
    let end = line.iter().position(|byte| matches!(byte, b' ' | b'\t'));
    let (reference, rest) = line.split_at(end.unwrap_or(line.len()));
    let reference = std::str::from_utf8(reference).map_err(|_| "it does not begin with a key")?;
    let name = match escaped {
        true => {
            unescape(rest.strip_prefix(b"  ").unwrap_or(rest)).ok_or("it has an invalid escape sequence")?
        }
        false => rest.trim_ascii_start().to_owned(),
    };
    Ok((reference, PathBuf::from(OsStr::from_bytes(&name))))
}

/// A path below the output directory: without the root, and without everything up to the last `..`, as in `tar`.
fn relative_path(name: &Path) -> Result<PathBuf, String> {
    let mut path = PathBuf::new();
    for part in name.components() {
        match part {
            Component::Normal(part) => path.push(part),
            Component::CurDir | Component::RootDir | Component::Prefix(_) => {}
            Component::ParentDir => path = PathBuf::new(),
        }
    }
    match path.as_os_str().is_empty() {
        true => Err(format!("{} is not the name of a file", name.display())),
        false => Ok(path),
    }
}

/// Reports the items of a command one by one, and counts them.
pub(crate) struct ItemReporter {
    progress: Progress,
    total: usize,
    done: usize,
    failed: usize,
    /// The warnings that were printed. They differ only in numbers of nodes.
    warnings: BTreeSet<String>,
    /// Whether successes are only counted, because they were reported before.
    pub(crate) only_failures: bool,
}

impl ItemReporter {
    pub(crate) fn new(what: &'static str, total: usize) -> Self {
        Self {
            progress: Progress::items(what, total),
            total,
            done: 0,
            failed: 0,
            warnings: BTreeSet::new(),
            only_failures: false,
        }
    }

    pub(crate) fn success(&mut self, fields: &Value, text: impl AsRef<[u8]>) {
        if !self.only_failures {
            self.progress.suspend(|| output::print_item(fields, text));
        }
        self.count();
    }

    /// Reports a write that has succeeded. Each warning about missing copies is printed once.
    pub(crate) fn stored(&mut self, fields: Value, text: impl AsRef<[u8]>, count: &CopyCount) {
        if let Some(warning) = copies::warning(count)
            && self.warnings.insert(warning.clone())
        {
            self.progress.suspend(|| output::warn(&warning));
        }
        self.success(&with_copies(fields, count), text);
    }

    /// Reports a failure. Text goes to standard error, so that standard output is a list of the items that succeeded.
    pub(crate) fn failure(&mut self, mut fields: Value, name: &str, reason: &Failure) {
        fields["error"] = json!(reason.message);
        self.progress.suspend(|| match output::is_json() {
            true => output::print_line(fields.to_string()),
            false => output::eprint_line(&format!("{name}: {}", reason.message)),
        });
        self.failed += 1;
        self.count();
    }

    fn count(&mut self) {
        self.done += 1;
        self.progress.set_count(self.done, self.total);
    }

    /// The summary. `what` is a plural noun, such as "files", and `verb` a participle, such as "stored".
    pub(crate) fn finish(self, mut fields: Value, what: &str, verb: &str) -> CommandResult {
        drop(self.progress);
        match self.failed {
            0 => {
                fields[what] = self.done.into();
                if !self.warnings.is_empty() {
                    fields["warnings"] = json!(self.warnings);
                }
                Ok(Output::json_only(fields))
            }
            failed => Err(Failure::new(format!(
                "{failed} of {} {what} could not be {verb}, for the reasons above; try again with these",
                self.total
            ))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_is_a_key_and_a_name() {
        let (key, secret) = ("ab".repeat(32), "5e".repeat(32));
        let named =
            |line: &str| parse_download(line.as_bytes()).map(|download| download.path.display().to_string());
        assert_eq!(named(&key), Ok(key.clone()));
        assert_eq!(named(&format!("{key}  notes.txt")), Ok("notes.txt".to_owned()));
        assert_eq!(named(&format!(" {key}#{secret}\ta b ")), Ok("a b ".to_owned()));
        assert_eq!(named(&format!("{key} /var//x/./y")), Ok("var/x/y".to_owned()));
        assert_eq!(named(&format!("{key} a/../../b")), Ok("b".to_owned()));
        assert!(named(&format!("{key} /")).unwrap_err().contains("not the name"));
        assert!(named(&format!("{key} ..")).unwrap_err().contains("not the name"));
        let message = named(&format!("{key}#{} x", &secret[1..])).unwrap_err();
        assert!(!message.contains("5e5e"), "{message}");
        assert_eq!(
            super::key(format!("{key} x").as_bytes()).unwrap().to_string(),
            key
        );
        assert!(super::key(b"notes.txt").is_err());
        assert!(parse_download(format!("\\{key}  a\\b").as_bytes()).is_err());
    }

    #[tokio::test]
    async fn every_file_name_survives_a_list() {
        let names: [&[u8]; 13] = [
            b"\x1b]0;title\x07\x9b2J",
            b"notes.txt",
            b" blank in front",
            b"\ttab in front",
            b"\x0cform feed in front",
            b"\rreturn in front",
            b"Icon\r",
            b"blank at the end ",
            b"M\xfcller",
            "Möller".as_bytes(),
            b"two\nlines\r",
            b"back\\slash",
            b"\\n\nboth",
        ];
        let dir = tempfile::tempdir().unwrap();
        let list = dir.path().join("list");
        let key = "ab".repeat(32);
        let lines = names.map(|name| line(&key, Path::new(OsStr::from_bytes(name))));
        std::fs::write(&list, lines.join("\n")).unwrap();
        let lines = read(&list, parse_download).await.unwrap();
        check_paths(&list, &lines).unwrap();
        let back: Vec<_> = lines
            .iter()
            .map(|line| line.item.path.as_os_str().as_bytes())
            .collect();
        assert_eq!(back, names);
    }

    #[tokio::test]
    async fn a_carriage_return_ends_a_line_unless_a_file_has_that_name() {
        let dir = tempfile::tempdir().unwrap();
        let names = ["Icon\r", "notes.txt"].map(|name| dir.path().join(name));
        names.iter().for_each(|name| std::fs::write(name, "").unwrap());
        let list = dir.path().join("list");
        let [icon, notes] = names.each_ref().map(|name| name.to_str().unwrap());
        std::fs::write(&list, format!("{icon}\n{notes}\r\n")).unwrap();
        let lines = read(&list, |line| Ok(name(line))).await.unwrap();
        assert_eq!(lines.into_iter().map(|line| line.item).collect::<Vec<_>>(), names);
    }

    #[tokio::test]
    async fn errors_name_the_list_and_the_line() {
        let dir = tempfile::tempdir().unwrap();
        let list = dir.path().join("list");
        let key = "ab".repeat(32);
        std::fs::write(&list, format!("{key}\r\n\n  \n{key} x\nnonsense\n")).unwrap();
        let failure = read(&list, super::key).await.unwrap_err();
        assert!(
            failure
                .message
                .starts_with(&format!("line 5 of {}: ", list.display()))
        );
        std::fs::write(&list, format!("\n{key}\r\n{key} a\n{key} ./a")).unwrap();
        assert_eq!(read(&list, super::key).await.unwrap().len(), 3);
        let lines = read(&list, parse_download).await.unwrap();
        let message = check_paths(&list, &lines).unwrap_err();
        assert!(message.message.contains("line 4") && message.message.contains("line 3"));
        std::fs::write(&list, " \n\n").unwrap();
        assert!(
            read(&list, parse_download)
                .await
                .unwrap_err()
                .message
                .contains("is empty")
        );
        std::fs::write(&list, [0xff, b'\n']).unwrap();
        let message = read(&list, parse_download).await.unwrap_err();
        assert!(message.message.contains("begin with a key"));
        std::fs::write(&list, format!("\u{feff}{key}\r\n")).unwrap();
        assert_eq!(read(&list, super::key).await.unwrap().len(), 1);
    }
}
