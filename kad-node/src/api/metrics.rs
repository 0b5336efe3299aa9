//! The metrics of the daemon, for Prometheus: those of its node, its health, its HTTP API and its process.

use std::time::Instant;

use axum::extract::{MatchedPath, Request, State};
use axum::http::Method;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::histogram::Histogram;
use prometheus_client::registry::Registry;

use super::Api;
use super::types::{Health, HealthState, Problem};
use crate::NodeError;
use crate::local_store::DiskSpace;
use crate::metrics::{CONTENT_TYPE as FORMAT, latency_histogram, register_values};

/// The latencies of requests. Labels come from fixed sets, so clients cannot add series.
pub(super) struct Latencies {
    requests: Family<[(&'static str, String); 3], Histogram>,
}

impl Default for Latencies {
    fn default() -> Self {
        let requests = Family::new_with_constructor(latency_histogram as fn() -> Histogram);
        Self { requests }
    }
}

/// Records the time until the headers of a response.
pub(super) async fn measure(
    State(api): State<Api>,
    route: MatchedPath,
    request: Request,
    next: Next,
) -> Response {
    let method = request.method().clone();
    let began = Instant::now();
    let response = next.run(request).await;
    // A client can invent any number of methods, and each would become a time series.
    let is_known = matches!(
        method,
        Method::GET | Method::HEAD | Method::PUT | Method::POST | Method::DELETE
    );
    if is_known {
        let labels = [
            ("method", method.to_string()),
            ("route", route.as_str().to_owned()),
            ("status", response.status().as_str().to_owned()),
        ];
        api.shared
            .latencies
            .requests
            .get_or_create(&labels)
            .observe(began.elapsed().as_secs_f64());
    }
    response
}

pub(super) async fn respond(State(api): State<Api>) -> Result<impl IntoResponse, Problem> {
    let mut text = String::new();
    encode(&mut text, &collect(&api).await?).expect("writing to a string cannot fail");
    Ok(([(CONTENT_TYPE, FORMAT)], text))
}

/// Collects the current value of every metric. Names that end in `_total` are counters since the
/// node started.
async fn collect(api: &Api) -> Result<Registry, NodeError> {
    let shared = &api.shared;
    let queues = [
        &shared.queues.uploads,
        &shared.queues.small_uploads,
        &shared.queues.downloads,
        &shared.queues.gateway,
        &shared.queues.batches,
    ];
    let health = api.recent_health().await;
    let disk = shared.options.data.as_deref().and_then(DiskSpace::of);
    let dht = shared.options.dht_gateway.as_ref();

    let assessed = |figure: fn(&Health) -> u64| health.as_ref().map(|health| figure(health) as f64);
    let number = |number: u64| Some(number as f64);

    #[rustfmt::skip]
    let metrics = [
        ("kad_healthy", "Whether any one machine may now be lost", assessed(|health| (health.health == HealthState::Healthy).into())),
        ("kad_health_status", "Exit status of 'kad-node status': 0 healthy, 1 degraded, 3 unhealthy", assessed(|health| health.health.exit_status().into())),
        ("kad_records_under_replicated", "Records of this node with too few replicas", assessed(|health| health.under_replicated)),
        ("kad_records_only_here", "Records that no other node holds", assessed(|health| health.only_here)),
        ("kad_records_left_to_fetch", "Records that this node has yet to fetch", assessed(|health| health.left_to_fetch)),
        ("kad_pins_incomplete", "Pinned files of which this node lacks chunks", assessed(|health| health.incomplete_pins)),
        ("kad_pins_unreadable", "Pinned files with chunks that no node which answers has", assessed(|health| health.unreadable_pins)),
        ("kad_unreachable_nodes", "Storing nodes that do not answer", assessed(|health| health.unreachable.len() as u64)),
        ("kad_disk_free_bytes", "Free space on the disk of the store", disk.and_then(|disk| number(disk.free))),
        ("kad_disk_size_bytes", "Size of the disk of the store", disk.and_then(|disk| number(disk.size))),
        ("kad_http_transfers", "Running uploads and downloads", Some(queues.iter().map(|queue| queue.running() as f64).sum())),
        ("kad_http_transfers_waiting", "Transfers that wait for their turn", Some(queues.iter().map(|queue| queue.waiting() as f64).sum())),
        ("kad_gateway_budget_bytes", "The value of --gateway-write", dht.map(|dht| dht.write_budget as f64)),
        ("kad_gateway_budget_used_bytes", "Bytes that count against --gateway-write", dht.map(|_| shared.holder.budget_used() as f64)),
        ("kad_gateway_watched_keys", "Keys that the gateway watches for web pages", dht.map(|_| shared.holder.watched_keys() as f64)),
        ("kad_uptime_seconds", "Time since the start", Some(shared.started.elapsed().as_secs_f64())),
        ("process_cpu_seconds_total", "User and system CPU time", cpu_seconds()),
        ("process_resident_memory_bytes", "Resident memory", resident_bytes()),
    ];

    let mut registry = shared.node_metrics.collect().await?;
    register_values(&mut registry, metrics);
    registry.register(
        "kad_http_request_duration_seconds",
        "Time until the headers of a response",
        shared.latencies.requests.clone(),
    );
    Ok(registry)
}

fn cpu_seconds() -> Option<f64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
    let micros = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    Some(micros as f64 / 1e6)
}

/// Resident memory of this process; `None` on other systems than Linux.
fn resident_bytes() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status
        .lines()
        .find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: f64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024.0)
}
