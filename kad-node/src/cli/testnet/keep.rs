//! `testnet --keep`: the first node serves commands, as a daemon does, and three nodes are gateways.

use std::borrow::Cow;
use std::io;
use std::net::Ipv4Addr;
use std::path::{self, Path, PathBuf};

use kad_core::Key;
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use super::content::Content;
use super::network::{self, Network};
use crate::api::{Api, ApiOptions, Code, DhtGateway, GatewayContent, Hosts, serve};
use crate::cli::config::Settings;
use crate::cli::daemon;
use crate::cli::data_directory::DataDirectory;
use crate::cli::failure::Failure;
use crate::cli::output::eprint_line;
use crate::cli::saved_settings::{Changes, SavedSettings};
use crate::cli::signals::Signals;

/// With three gateways, a page tolerates one faulty gateway.
const GATEWAYS: usize = 3;

/// The bytes that pages may write through each gateway.
const WRITE_BUDGET: u64 = 50_000_000;

/// The records that each gateway keeps alive for pages.
const KEEP_LIMIT: u32 = 1000;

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

    let mut gateways = JoinSet::new();
    let urls = start_gateways(network, &mut gateways)
        .await
        .map_err(|error| {
            Failure::new(Code::Internal, format!("cannot start a gateway: {error}"))
        })?;

    eprint_line("The network keeps running. Try these commands in another terminal:");
    print_commands(network, content, key, &data);
    eprint_line("");
    eprint_line(&format!(
        "Other nodes join with --network {} --bootstrap {}",
        network::name(),
        network::address(node)
    ));
    eprint_line(&format!(
        "Web pages use new Client({{ network: {:?}, gateways: {urls:?} }})",
        network::name()
    ));
    eprint_line("Press Ctrl-C to stop the network.");

    let api = Api::new(node.clone(), ApiOptions::default());
    tokio::select! {
        () = serve(socket, api.router()) => {}
        _ = signals.recv() => {}
    }
    Ok(())
}

/// Serves the DHT to pages of any origin, on loopback. Returns the URLs of the gateways.
async fn start_gateways(network: &Network, tasks: &mut JoinSet<()>) -> io::Result<Vec<String>> {
    let mut urls = Vec::new();
    for node in network.nodes().iter().take(GATEWAYS) {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await?;
        let address = listener.local_addr()?;
        urls.push(format!("http://{address}"));

        let dht = DhtGateway::new(["*"])
            .write_budget(WRITE_BUDGET)
            .keep_limit(KEEP_LIMIT);
        let api = Api::new(node.clone(), ApiOptions::default().dht_gateway(dht));
        let router = api.gateway_router(Hosts::new(address.ip(), []), GatewayContent::Pinned);
        tasks.spawn(serve(listener, router));
    }
    Ok(urls)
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
