//! Hints for usage errors, which name the command, flag or setting that the user has probably meant.

use clap::Command;
use clap::error::{ContextKind, ErrorKind};

const MISSING_VALUE: &str = "give a VALUE after the KEY, or - for standard input; to store a \
    file, use 'kad-node file put FILE'";

const MISSING_RECORD_VALUE: &str = "give a VALUE after the NAME, or - for standard input";

const KEEPER: &str = "only a running node keeps records: start a node with 'kad-node run', and \
    leave out --bootstrap";

const PAIRS: &str = "for key-value pairs, use 'kad-node put KEY VALUE', 'kad-node get KEY' or \
    'kad-node rm KEY'";

const NETWORKS: &str = "for a network of members, use 'kad-node member init NAME' or 'kad-node \
    member join FILE'";

/// The flags, config keys and values of version 0.5, with their new names.
const RENAMED: [(&str, &str); 6] = [
    ("--copies", "--replication-factor"),
    ("--min-copies", "--quorum"),
    ("--renew", "--republish"),
    ("copies", "replication_factor"),
    ("max_lifetime", "max_ttl"),
    ("own", "cluster"),
];

/// Rewords a message of the TOML parser if it is about a key or a value of version 0.5.
pub(crate) fn explain_setting(message: &str) -> String {
    // The parser quotes the unknown word first, and then all known words.
    let unknown = message.split('`').nth(1);
    match unknown.and_then(for_old_name) {
        Some(hint) => hint,
        None => message.to_owned(),
    }
}

fn for_old_name(name: &str) -> Option<String> {
    Some(format!("'{name}' is now '{}'", new_name(name)?))
}

fn new_name(name: &str) -> Option<&'static str> {
    let (_, new) = RENAMED.iter().find(|(old, _)| *old == name)?;
    Some(new)
}

/// The hint for an error of clap. `arguments` does not include the name of the binary.
pub(crate) fn for_usage_error(
    error: &clap::Error,
    root: &Command,
    arguments: &[String],
) -> Option<String> {
    let path = command_path(root, arguments);
    let context = |kind| error.get(kind).map(ToString::to_string);
    match (error.kind(), path.as_slice()) {
        (ErrorKind::MissingRequiredArgument, ["put"]) => Some(MISSING_VALUE.to_owned()),
        (ErrorKind::MissingRequiredArgument, ["record", "put"]) => {
            Some(MISSING_RECORD_VALUE.to_owned())
        }
        (ErrorKind::UnknownArgument, path) => {
            let flag = context(ContextKind::InvalidArg)?;
            match path {
                [name] => for_file_flag(root, name, new_name(&flag).unwrap_or(&flag))
                    .or_else(|| for_old_name(&flag)),
                ["record", "keep" | "kept" | "unkeep"] if flag == "--bootstrap" => {
                    Some(KEEPER.to_owned())
                }
                _ => for_old_name(&flag),
            }
        }
        // For the kind of network `own`, clap would suggest its opposite, `open`.
        (ErrorKind::InvalidValue, _) => for_old_name(&context(ContextKind::InvalidValue)?),
        (ErrorKind::InvalidSubcommand, _) => {
            for_unknown_command(root, &path, &context(ContextKind::InvalidSubcommand)?)
        }
        _ => None,
    }
}

/// The leading arguments that name commands. No flag before a command takes a value.
fn command_path<'a>(root: &Command, arguments: &'a [String]) -> Vec<&'a str> {
    let mut path = Vec::new();
    let mut command = root;
    for word in arguments.iter().filter(|word| !word.starts_with('-')) {
        let Some(child) = command.find_subcommand(word) else {
            break;
        };
        path.push(word.as_str());
        command = child;
    }
    path
}

/// The hint for a flag that only the `file` command of the same name takes.
fn for_file_flag(root: &Command, name: &str, flag: &str) -> Option<String> {
    let for_files = root.find_subcommand("file")?.find_subcommand(name)?;
    if !has_flag(for_files, flag) || has_flag(root.find_subcommand(name)?, flag) {
        return None;
    }
    Some(format!("{flag} is a flag of 'kad-node file {name}'"))
}

fn has_flag(command: &Command, flag: &str) -> bool {
    command.get_arguments().any(|known| {
        let long = known.get_long().map(|long| format!("--{long}"));
        let short = known.get_short().map(|short| format!("-{short}"));
        long.as_deref() == Some(flag) || short.as_deref() == Some(flag)
    })
}

/// The hint for a command that exists deeper in the tree, or under another name.
fn for_unknown_command(root: &Command, path: &[&str], name: &str) -> Option<String> {
    match (path, name) {
        ([], "kv" | "set" | "delete") => return Some(PAIRS.to_owned()),
        ([], "network") => return Some(NETWORKS.to_owned()),
        _ => {}
    }

    let parent = path
        .iter()
        .try_fold(root, |command, name| command.find_subcommand(name))?;
    let prefix = [&["kad-node"], path].concat().join(" ");
    let found = find_descendants(parent, &prefix, name);
    if found.is_empty() {
        return None;
    }
    Some(format!("use '{}'", found.join("' or '")))
}

/// The full names of all commands called `name` below `parent`, whose full name is `prefix`.
fn find_descendants(parent: &Command, prefix: &str, name: &str) -> Vec<String> {
    let mut found = Vec::new();
    for child in parent.get_subcommands() {
        let full_name = format!("{prefix} {}", child.get_name());
        if child.get_name() == name {
            found.push(full_name);
        } else {
            found.extend(find_descendants(child, &full_name, name));
        }
    }
    found
}
