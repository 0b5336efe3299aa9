//! `testnet --keep`: the first node serves commands, as a daemon does.

use std::borrow::Cow;
use std::path::{self, Path, PathBuf};

use kad_core::Key;

use super::content::Content;
use super::network::{self, Network};
use crate::api::{Api, ApiOptions, serve};
use crate::cli::config::Settings;
use crate::cli::daemon;
use crate::cli::data_directory::DataDirectory;
use crate::cli::failure::Failure;
use crate::cli::output::eprint_line;
use crate::cli::saved_settings::{Changes, SavedSettings};
use crate::cli::signals::Signals;

/// Prints commands that use the network, and serves them until a signal arrives. `key` is the key
/// of the content in the DHT.
pub(super) async fn serve_commands(
    network: &Network,
    content: &Content,
    key: Key,
    directory: &Path,
    signals: &mut Signals,
) -> Result<(), Failure> {
    let node = &network.nodes()[0];
    let data = DataDirectory {
        path: absolute(directory),
        is_default: false,
    };
    let (socket, _guard) = data.listen()?;
    // Commands that start a temporary node, such as `ping`, read the name of the network here.
    let mut settings = Settings::default();
    settings.network = Some(network::name());
    let changes = Changes {
        config: None,
        reset: Vec::new(),
    };
    SavedSettings::save(node, &settings, &changes, None, &data);

    eprint_line("The network keeps running. Try these commands in another terminal:");
    print_commands(network, content, key, &data);
    eprint_line("");
    eprint_line(&format!(
        "Other nodes join with --network {} --bootstrap {}",
        network::name(),
        network::address(node)
    ));
    eprint_line("Press Ctrl-C to stop the network.");

    let api = Api::new(node.clone(), ApiOptions::default());
    tokio::select! {
        () = serve(socket, api.router()) => {}
        _ = signals.recv() => {}
    }
    Ok(())
}

fn print_commands(network: &Network, content: &Content, key: Key, data: &DataDirectory) {
    let program = program();
    let program = quoted(&program);
    let data = data.to_string();
    let data = quoted(&data);
    let print = |purpose: &str, command: &str, operands: &str| {
        eprint_line("");
        eprint_line(&format!("  # {purpose}"));
        eprint_line(format!("  {program} {command} --data {data} {operands}").trim_end());
    };

    let peer = network::address(&network.nodes()[1]);
    print("PING", "ping", &peer.to_string());
    print("the routing table of the first node", "peers", "");
    print("STORE", "put", "greeting hello");
    let target = match content {
        Content::Pair { key: name, .. } => {
            let end_of_flags = if name.starts_with('-') { "-- " } else { "" };
            let operand = format!("{end_of_flags}{}", quoted(name));
            print("FIND_VALUE", "get", &operand);
            // `lookup` does not hash 64 hexadecimal digits.
            if name.parse::<Key>().is_ok() {
                key.to_string()
            } else {
                operand
            }
        }
        Content::File(_) => {
            print("FIND_VALUE", "get", "greeting");
            print("the file", "file get", &format!("{key} -o copy"));
            key.to_string()
        }
    };
    print("FIND_NODE, request by request", "lookup --trace", &target);
    print("the dashboard of the first node", "ui", "");
}

/// This program, for a terminal in any directory. After `cargo run`, it is not in the `PATH`.
fn program() -> String {
    let program = std::env::args_os().next();
    let mut program = PathBuf::from(program.unwrap_or_else(|| daemon::name().into()));
    if program.components().count() > 1 {
        program = absolute(&program);
    }
    program.display().to_string()
}

fn absolute(path: &Path) -> PathBuf {
    path::absolute(path).unwrap_or_else(|_| path.to_owned())
}

/// A word for a POSIX shell.
fn quoted(word: &str) -> Cow<'_, str> {
    shlex::try_quote(word).expect("arguments and paths contain no NUL")
}
