//! `crawl`: contacts every node of the network, and reports its size, latency and dead contacts.

mod report;

use kad_node::CrawlOptions;
use kad_node::crawl::{CrawlProgress, DEFAULT_MAX_NODES, DEFAULT_PARALLEL, MAX_PARALLEL};

use super::arguments::ClientArgs;
use super::client::{dht_client, with_own_node};
use super::parse::parse_count;
use super::progress::Progress;
use super::reply::{CommandResult, Output};
use super::signals::Signals;

#[derive(Debug, clap::Args)]
#[command(after_help = "Examples:\n  kad-node crawl --bootstrap 192.0.2.7:4000\n  \
                  kad-node crawl --bootstrap 192.0.2.7:4000 --json\n\n\
                  The crawl asks every node for its contacts, bucket by bucket. It dials only a few public addresses of the \
                  same network at a time, and does not ask nodes that only an untrustworthy node named; these count as \
                  unknown. Ctrl-C ends it early, prints the results so far, and exits with 130.")]
pub(crate) struct Args {
    /// Requests in flight at a time
    #[arg(long, value_name = "N", default_value_t = DEFAULT_PARALLEL, value_parser = parse_parallel)]
    parallel: usize,
    /// Maximum number of nodes to ask; further ones are only counted
    #[arg(long, value_name = "N", default_value_t = DEFAULT_MAX_NODES, value_parser = parse_count)]
    max_nodes: usize,
    #[command(flatten)]
    client: ClientArgs,
}

fn parse_parallel(text: &str) -> Result<usize, String> {
    let number = parse_count(text).ok().filter(|number| *number <= MAX_PARALLEL);
    number.ok_or_else(|| format!("it must be a number from 1 to {MAX_PARALLEL}"))
}

pub(crate) async fn execute(args: Args) -> CommandResult {
    let options = CrawlOptions::default()
        .parallel(args.parallel)
        .max_nodes(args.max_nodes);
    // A signal before the crawl begins ends the command; a later one ends only the crawl.
    let mut signals = Signals::new()?;
    with_own_node(dht_client(&args.client.settings().await?)?, async |node| {
        let mut signal = None;
        let stopped = async { signal = Some(signals.recv().await) };
        let bar = Progress::nodes("crawling");
        let watch = |at: CrawlProgress| bar.set_count(at.settled, at.heard);
        let crawl = node.crawl_until(options, stopped, watch).await?;
        drop(bar);
        let output = Output::new(report::report_json(&crawl), report::report_text(&crawl));
        Ok(match signal {
            Some(signal) => output.interrupted_by(signal),
            None => output,
        })
    })
    .await
}
