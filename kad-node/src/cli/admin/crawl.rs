//! `admin crawl`: contacts every node of the network, and reports its size, latency and dead contacts.

use std::fmt::Write as _;
use std::time::Duration;

use serde_json::{Value, json};

use crate::cli::arguments::JoinArgs;
use crate::cli::failure::Failure;
use crate::cli::format::{Columns, millis, round};
use crate::cli::output::{CommandResult, Output};
use crate::cli::own_node::{dht_client, with_own_node};
use crate::cli::parse::parse_count;
use crate::cli::progress::Progress;
use crate::cli::session::join_settings;
use crate::cli::signals::Signals;
use crate::crawl::{
    CrawlOptions, CrawlProgress, CrawlReport, DEFAULT_MAX_NODES, DEFAULT_PARALLEL, MAX_PARALLEL,
    SubnetSizes,
};

/// Subnets in the table; the JSON has all that the crawl reports.
const SHOWN_SUBNETS: usize = 5;

/// Width of the longest bar of the histogram, in characters.
const BAR_WIDTH: usize = 40;

const QUANTILES: [(&str, f64); 4] = [("p10", 0.10), ("p50", 0.50), ("p90", 0.90), ("p99", 0.99)];

#[derive(Debug, clap::Args)]
#[command(
    after_help = "Examples:\n  kad-node admin crawl --bootstrap 192.0.2.7:4000\n  \
                  kad-node admin crawl --bootstrap 192.0.2.7:4000 --json\n\n\
                  The crawl asks every node for its contacts, bucket by bucket. It dials only a few public addresses of the \
                  same network at a time, and does not ask nodes that only an untrustworthy node named; these count as \
                  unknown. Ctrl-C ends it early, prints the results so far, and exits with 130."
)]
pub(crate) struct Args {
    /// Requests in flight at a time
    #[arg(long, value_name = "N", default_value_t = DEFAULT_PARALLEL, value_parser = parse_parallel)]
    parallel: usize,
    /// Maximum number of nodes to ask; further ones are only counted
    #[arg(long, value_name = "N", default_value_t = DEFAULT_MAX_NODES, value_parser = parse_count)]
    max_nodes: usize,
    #[command(flatten)]
    join: JoinArgs,
}

fn parse_parallel(text: &str) -> Result<usize, String> {
    let number = parse_count(text)
        .ok()
        .filter(|number| *number <= MAX_PARALLEL);
    number.ok_or_else(|| format!("it must be a number from 1 to {MAX_PARALLEL}"))
}

pub(crate) async fn execute(args: Args) -> CommandResult {
    let options = CrawlOptions::default()
        .parallel(args.parallel)
        .max_nodes(args.max_nodes);
    // A signal before the crawl begins ends the command; a later one ends only the crawl.
    let mut signals = Signals::new()?;
    let settings = signals.interruptible(join_settings(&args.join)).await?;
    with_own_node(dht_client(&settings)?, async |node| {
        let mut signal = None;
        let stopped = async { signal = Some(signals.recv().await) };
        let bar = Progress::nodes("crawling");
        let watch = |at: CrawlProgress| bar.set_count(at.resolved, at.discovered);
        let crawl = node
            .diagnostics()
            .crawl_until(options, stopped, watch)
            .await?;
        drop(bar);
        let output = Output::new(report_json(&crawl), report_text(&crawl));
        Ok(match signal {
            Some(signal) => output.with_status(Failure::interrupted_by(signal).status),
            None => output,
        })
    })
    .await
}

fn report_json(crawl: &CrawlReport) -> Value {
    let mut latency = json!({ "nodes": crawl.latency.nodes() });
    for (name, share) in QUANTILES {
        latency[name] = json!(crawl.latency.quantile(share).map(millis));
    }
    let bar =
        |(bound, nodes): (Duration, usize)| json!({ "below_ms": millis(bound), "nodes": nodes });
    let histogram: Vec<Value> = crawl.latency.histogram().into_iter().map(bar).collect();

    let subnets = |sizes: &SubnetSizes| {
        let subnet =
            |(prefix, nodes): &(String, usize)| json!({ "prefix": prefix, "nodes": nodes });
        let largest: Vec<Value> = sizes.largest.iter().map(subnet).collect();
        json!({ "distinct": sizes.distinct, "largest": largest })
    };

    let buckets = crawl.buckets.iter().map(|bucket| {
        json!({
            "bucket": bucket.bucket,
            "contacts_mean": round(bucket.contacts),
            "known": bucket.known,
            "dead": bucket.dead,
            "dead_share": round(bucket.dead_share()),
        })
    });

    json!({
        "size": crawl.size,
        "discovered": crawl.discovered,
        "reachable": crawl.reachable,
        "refused": crawl.refused,
        "dead": crawl.dead,
        "unknown": crawl.unknown,
        "skipped": crawl.skipped,
        "stopped": crawl.stopped,
        "complete": crawl.is_complete(),
        "requests": crawl.requests,
        "unanswered": crawl.unanswered,
        "elapsed_ms": millis(crawl.elapsed),
        "latency_ms": latency,
        "latency_histogram": histogram,
        "subnets": {
            "private": crawl.subnets.private,
            "wide": subnets(&crawl.subnets.wide),
            "narrow": subnets(&crawl.subnets.narrow),
        },
        "buckets": buckets.collect::<Vec<_>>(),
    })
}

fn report_text(crawl: &CrawlReport) -> String {
    let mut parts = vec![summary(crawl)];
    if crawl.latency.nodes() > 0 {
        parts.push(latency(crawl));
    }
    if !crawl.buckets.is_empty() {
        parts.push(buckets(crawl));
    }
    parts.extend(subnets(crawl));
    parts.extend(caveats(crawl));
    parts.join("\n\n")
}

fn summary(crawl: &CrawlReport) -> String {
    let mut table = Columns::new();
    let each = crawl.requests as f64 / crawl.discovered.max(1) as f64;
    let mut row = |name: &str, value: String| table.field(name, value);
    row("size of the network", crawl.size.to_string());
    row("nodes found", crawl.discovered.to_string());
    row("  reachable", crawl.reachable.to_string());
    if crawl.refused > 0 {
        row("    refused to answer", crawl.refused.to_string());
    }
    row("  dead", crawl.dead.to_string());
    if crawl.unknown > 0 {
        row("  unknown", crawl.unknown.to_string());
    }
    row(
        "requests",
        format!("{}, {each:.1} for each node", crawl.requests),
    );
    row("  unanswered", crawl.unanswered.to_string());
    row("duration", format!("{:.2} s", crawl.elapsed.as_secs_f64()));
    table.to_string()
}

fn latency(crawl: &CrawlReport) -> String {
    let mut text = "round trips".to_owned();
    for (name, share) in QUANTILES {
        let time = crawl.latency.quantile(share).unwrap_or_default();
        let _ = write!(text, "   {name} {:.1} ms", time.as_secs_f64() * 1e3);
    }
    let histogram = crawl.latency.histogram();
    let largest = histogram
        .iter()
        .map(|(_, nodes)| *nodes)
        .fold(1, usize::max);
    for (bound, nodes) in histogram {
        let bar = "#".repeat((nodes * BAR_WIDTH).div_ceil(largest));
        let _ = write!(text, "\n  below {:>9} {nodes:>7}  {bar}", short(bound));
    }
    text
}

fn buckets(crawl: &CrawlReport) -> String {
    let mut table =
        Columns::with_head(&["bucket", "contacts per node", "checked", "dead", "share"]);
    for bucket in &crawl.buckets {
        table.row([
            bucket.bucket.to_string(),
            format!("{:.1}", bucket.contacts),
            bucket.known.to_string(),
            bucket.dead.to_string(),
            format!("{:.1} %", 100.0 * bucket.dead_share()),
        ]);
    }
    table.to_string()
}

/// The subnets with the most nodes; `None` if no node has a public address.
fn subnets(crawl: &CrawlReport) -> Option<String> {
    let subnets = &crawl.subnets;
    if subnets.wide.distinct == 0 {
        return None;
    }
    let mut table = Columns::with_head(&["networks", "nodes"]);
    if subnets.private > 0 {
        table.row(["private".to_owned(), subnets.private.to_string()]);
    }
    for (width, sizes) in [
        ("/16 and /32", &subnets.wide),
        ("/24 and /48", &subnets.narrow),
    ] {
        table.row([format!("{} {width}", sizes.distinct), String::new()]);
        for (prefix, nodes) in sizes.largest.iter().take(SHOWN_SUBNETS) {
            table.row([format!("  {prefix}"), nodes.to_string()]);
        }
    }
    Some(table.to_string())
}

/// Why the results may not cover the whole network.
fn caveats(crawl: &CrawlReport) -> Vec<String> {
    let mut all = Vec::new();
    if crawl.stopped {
        all.push("stopped early: these are the results so far".to_owned());
    }
    if crawl.skipped > 0 {
        all.push(format!(
            "the limit on nodes was reached, and {} answers named further ones; allow more with \
             --max-nodes",
            crawl.skipped
        ));
    }
    if crawl.unknown > 0 && !crawl.stopped {
        all.push(format!(
            "{} nodes were not asked, because too many in the same subnet were dialled or dead",
            crawl.unknown
        ));
    }
    all
}

/// A duration with few digits.
fn short(bound: Duration) -> String {
    let micros = bound.as_micros() as f64;
    match micros {
        ..1e3 => format!("{micros:.0} us"),
        ..1e6 => format!("{:.1} ms", micros / 1e3),
        _ => format!("{:.1} s", micros / 1e6),
    }
}
