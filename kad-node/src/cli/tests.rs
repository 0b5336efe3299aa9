//! Tests of the CLI tree and of its flags.

use clap::error::ErrorKind;

use super::*;

/// The commands without subcommands, by their full names.
fn leaves(parent: &clap::Command) -> Vec<(String, clap::Command)> {
    let mut found = Vec::new();
    for command in parent.get_subcommands() {
        let name = command.get_name();
        if command.has_subcommands() {
            for (path, leaf) in leaves(command) {
                found.push((format!("{name} {path}"), leaf));
            }
        } else {
            found.push((name.to_owned(), command.clone()));
        }
    }
    found
}

fn commands_with_flag(id: &str) -> Vec<String> {
    leaves(&Cli::command())
        .into_iter()
        .filter(|(_, leaf)| leaf.get_arguments().any(|flag| flag.get_id() == id))
        .map(|(name, _)| name)
        .collect()
}

fn refusal(line: &str) -> clap::Error {
    command().try_get_matches_from(line.split(' ')).unwrap_err()
}

#[test]
fn the_command_line_is_well_formed() {
    command().debug_assert();
}

#[test]
fn every_command_has_an_example_with_its_full_name() {
    for (name, leaf) in leaves(&Cli::command()) {
        let help = leaf.get_after_help().map(ToString::to_string);
        assert!(
            help.is_some_and(|help| help.contains(&format!("kad-node {name}"))),
            "{name} has no example"
        );
    }
}

#[test]
fn the_help_lists_every_command_and_these_are_at_most_20() {
    let listed: Vec<&str> = GROUPS
        .iter()
        .flat_map(|(_, names)| names.iter().copied())
        .collect();
    let root = Cli::command();
    let existing: Vec<&str> = root
        .get_subcommands()
        .map(clap::Command::get_name)
        .collect();
    assert_eq!(listed, existing);
    assert!(listed.len() <= 20);
}

#[test]
fn the_help_of_get_is_short() {
    let root = command().term_width(100);
    let help = root
        .try_get_matches_from(["kad-node", "get", "--help"])
        .unwrap_err()
        .to_string();
    assert!(help.lines().count() <= 39, "{help}");
}

#[test]
fn only_commands_that_store_chunks_take_the_flags_for_chunks() {
    assert_eq!(
        commands_with_flag("replication_factor"),
        ["run", "file put"]
    );
    assert_eq!(commands_with_flag("parity"), ["run", "file put"]);
}

#[test]
fn only_commands_that_can_join_a_network_take_the_flags_for_joining() {
    let joining = commands_with_flag("bootstrap");
    assert!(!joining.contains(&"ping".to_owned()));
    for id in ["network_kind", "allow_private_addresses", "no_mdns"] {
        assert_eq!(commands_with_flag(id), joining, "{id}");
    }
}

#[test]
fn no_command_reads_standard_input_for_a_missing_argument() {
    for line in [
        "kad-node put city",
        "kad-node record put state",
        "kad-node file put",
        "kad-node file get",
        "kad-node file ls",
    ] {
        let kind = refusal(line).kind();
        assert_eq!(kind, ErrorKind::MissingRequiredArgument, "{line}");
    }
    for (name, leaf) in leaves(&Cli::command()) {
        let mut defaults = leaf.get_arguments().flat_map(clap::Arg::get_default_values);
        assert!(defaults.all(|value| value != "-"), "{name}");
    }
}

#[test]
fn an_obviously_wrong_command_gets_a_hint_that_names_the_right_command() {
    let hint = |line: &str| {
        let arguments: Vec<String> = line.split(' ').map(str::to_owned).collect();
        let error = refusal(&format!("kad-node {line}"));
        hints::for_usage_error(&error, &Cli::command(), &arguments)
    };
    for (wrong, right) in [
        ("put notes.txt", "'kad-node file put FILE'"),
        ("--json put - --ttl 1h", "'kad-node file put FILE'"),
        ("put photos --encrypt", "'kad-node file put'"),
        ("put city Paris --parity=none", "'kad-node file put'"),
        ("get KEY -o notes.txt", "'kad-node file get'"),
        ("kv get city", "'kad-node get KEY'"),
        ("pin add KEY", "'kad-node file pin'"),
        ("file rm KEY", "'kad-node file pin rm'"),
        ("add", "'kad-node member add'"),
        ("token", "'kad-node admin token'"),
        ("help crawl", "'kad-node admin crawl'"),
        ("connect web", "'kad-node service connect'"),
        ("record put state", "- for standard input"),
        ("record keep state --bootstrap HOST", "running node"),
        ("run --network-kind own", "'cluster'"),
        ("run --copies 3", "'--replication-factor'"),
        ("file put notes.txt --min-copies 2", "'--quorum'"),
        ("put city Paris --renew", "'--republish'"),
        ("put city Paris --copies 3", "'kad-node file put'"),
        ("network new family", "'kad-node member init NAME'"),
    ] {
        let hint = hint(wrong).unwrap_or_default();
        assert!(hint.contains(right), "{wrong}: {hint}");
    }
    for line in ["dance", "get city --dance", "--help"] {
        assert_eq!(hint(line), None, "{line}");
    }
}
