//! `service forward`: makes the node listen at a local port for a service, for as long as the command runs.

use std::convert::Infallible;
use std::net::{Ipv4Addr, SocketAddr};

use clap::Args;
use serde::Serialize;
use tokio::time::sleep;

use crate::api::types::{Code, ForwardQuery, Forwarded, Forwarding};
use crate::cli::arguments::PeerArgs;
use crate::cli::client::events::{Events, RECONNECT_DELAY};
use crate::cli::client::{Client, disconnected};
use crate::cli::failure::Failure;
use crate::cli::format::counted;
use crate::cli::output::{CommandResult, Output, notice, warn};
use crate::cli::session::{Role, with_peer_node};
use crate::services::ServiceAddress;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  kad-node service forward web 8080
  kad-node service forward db@home 5432
  kad-node service forward ssh@ID 2222 --identity friend.key --bootstrap 192.0.2.7:4000

The provider runs 'kad-node service add' first. Ctrl-C ends the command and its connections. With --json, the first \
line of output has the local address, and the last line has statistics.")]
pub(crate) struct ForwardArgs {
    /// The service; outside a network of members, SERVICE@ID
    #[arg(value_name = "SERVICE[@MEMBER]")]
    service: ServiceAddress,
    /// TCP port at 127.0.0.1, or IP:PORT; port 0 is any free port
    #[arg(value_name = "LOCAL_PORT", value_parser = parse_local)]
    local: SocketAddr,
    #[command(flatten)]
    own: PeerArgs,
}

/// The connections that have ended.
#[derive(Default, Serialize)]
struct Totals {
    connections: u64,
    failed: u64,
    sent: u64,
    received: u64,
}

fn parse_local(text: &str) -> Result<SocketAddr, &'static str> {
    let port = text.strip_prefix("localhost:").unwrap_or(text).parse();
    port.map(|port: u16| (Ipv4Addr::LOCALHOST, port).into())
        .or_else(|_| text.parse())
        .map_err(|_| "expected a TCP port from 0 to 65535, or IP:PORT")
}

pub(crate) async fn forward(args: ForwardArgs) -> CommandResult {
    with_peer_node(&args.own, Role::Caller, async |client, signals| {
        let service = args.service.to_string();
        let listen = args.local.to_string();
        let (events, forwarding) = signals
            .interruptible(start(client, &service, listen))
            .await?;
        let first_line = Output::new(
            &forwarding,
            format!("{} is forwarded to {service}", forwarding.listen),
        );
        signals.interruptible(first_line.print()).await?;
        let mut totals = Totals::default();
        tokio::select! {
            biased;
            Err(failure) = follow(client, events, &forwarding, &mut totals) => return Err(failure),
            _ = signals.recv() => {}
        }
        let text = format!(
            "{} completed, {} failed",
            counted(totals.connections, "connection"),
            totals.failed
        );
        Ok(Output::new(totals, text))
    })
    .await
}

async fn start(
    client: &Client,
    service: &str,
    listen: String,
) -> Result<(Events, Forwarding), Failure> {
    let request = client
        .post(format!("/v1/services/{service}/forward"))
        .query(&ForwardQuery { listen });
    let mut events = Events::of(request.send().await?);
    let forwarding: Forwarding = events
        .next("listening")
        .await?
        .ok_or_else(|| disconnected("no event"))?;
    if let Some(problem) = forwarding.warning.clone() {
        warn(&Failure::from(problem).to_string());
    }
    Ok((events, forwarding))
}

/// Counts and reports the connections, also after a restart of the node.
async fn follow(
    client: &Client,
    mut events: Events,
    forwarding: &Forwarding,
    totals: &mut Totals,
) -> Result<Infallible, Failure> {
    loop {
        while let Some(ended) = events.next("connection").await? {
            totals.add(ended);
        }
        warn("the node has stopped; waiting for it to start again");
        events = loop {
            sleep(RECONNECT_DELAY).await;
            match start(client, &forwarding.service, forwarding.listen.clone()).await {
                Err(failure)
                    if matches!(
                        failure.code(),
                        Some(Code::NotRunning | Code::Unavailable | Code::NotFound)
                    ) => {}
                started => break started?.0,
            }
        };
        notice(&format!("{} is forwarded again", forwarding.listen));
    }
}

impl Totals {
    fn add(&mut self, ended: Forwarded) {
        self.sent += ended.sent;
        self.received += ended.received;
        let Some(failure) = ended.problem.map(Failure::from) else {
            self.connections += 1;
            return;
        };
        self.failed += 1;
        let client = ended.client.as_deref().unwrap_or("a client");
        if ended.connected {
            // Many programs end their connections with a reset.
            notice(&format!(
                "the connection of {client} ended early: {failure}"
            ));
        } else {
            warn(&format!("{client} was refused: {failure}"));
        }
    }
}
