//! The metrics of the node, for Prometheus.

use std::sync::atomic::AtomicU64;
use std::time::Instant;

use axum::extract::{MatchedPath, Request, State};
use axum::http::Method;
use axum::http::header::CONTENT_TYPE;
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use super::Api;
use super::types::{Health, HealthState, Problem, TopSubnets};
use crate::local_store::DiskSpace;
use crate::{Node, NodeError};

const FORMAT: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The latency histograms. Labels come from fixed sets, so clients cannot add series.
pub(super) struct Latencies {
    requests: Family<[(&'static str, String); 3], Histogram>,
    queries: Family<[(&'static str, &'static str); 1], Histogram>,
}

impl Latencies {
    pub(super) fn new(node: &Node) -> Self {
        // From 1 ms to 66 s.
        let histogram: fn() -> Histogram = || Histogram::new(exponential_buckets(0.001, 2.0, 17));
        let latencies = Self {
            requests: Family::new_with_constructor(histogram),
            queries: Family::new_with_constructor(histogram),
        };
        let queries = latencies.queries.clone();
        node.diagnostics().observe_queries(move |kind, stats| {
            queries
                .get_or_create(&[("kind", kind)])
                .observe(stats.elapsed.as_secs_f64());
        });
        latencies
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
    let node = &api.node;
    let shared = &api.shared;
    let queues = [
        &shared.queues.uploads,
        &shared.queues.small_uploads,
        &shared.queues.downloads,
        &shared.queues.gateway,
        &shared.queues.batches,
    ];
    let health = api.recent_health().await;
    let stats = node.diagnostics().stats().await?;
    let core = &stats.core;
    let transport = &stats.transport;
    let storage = &stats.storage;
    let disk = shared.options.data.as_deref().and_then(DiskSpace::of);
    let dht = shared.options.dht_gateway.as_ref();

    let assessed = |figure: fn(&Health) -> u64| health.as_ref().map(|health| figure(health) as f64);
    let flag = |is_set: bool| Some(f64::from(is_set));
    let number = |number: u64| Some(number as f64);
    let size = core.network_size.map(|size| size.nodes as f64);
    let clock = core.clock_offset.map(|offset| offset as f64);
    let flush_seconds = Some(storage.flush_micros as f64 / 1e6);
    let refused = core.rejected + transport.requests_refused;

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
        ("kad_storage_used_bytes", "Bytes that count against --max-storage", number(storage.counted_bytes)),
        ("kad_storage_leased_bytes", "The used bytes that are leased", number(storage.leased_bytes)),
        ("kad_storage_waiting_bytes", "The used bytes that wait for deletion", number(storage.expired_bytes)),
        ("kad_storage_limit_bytes", "The value of --max-storage", number(storage.max_bytes)),
        ("kad_storage_disk_bytes", "Size of the store on its disk", number(storage.disk_bytes)),
        ("kad_server_mode", "Whether the node is in server mode", flag(!node.is_client())),
        ("kad_contacts", "Contacts in the routing table", Some(core.contacts as f64)),
        ("kad_network_nodes", "Estimated number of nodes in the network", size),
        ("kad_clock_offset_seconds", "Offset of the peers' clocks from the local clock", clock),
        ("kad_connections", "Open connections", number(transport.connections)),
        ("kad_connections_opened_total", "Connections opened by this node", number(transport.dialled)),
        ("kad_connections_accepted_total", "Connections opened by peers", number(transport.accepted)),
        ("kad_sent_bytes_total", "Bytes of messages sent", number(transport.bytes_sent)),
        ("kad_received_bytes_total", "Bytes of messages received", number(transport.bytes_received)),
        ("kad_queries", "Lookups and other operations in progress", Some(core.queries as f64)),
        ("kad_requests_sent_total", "Requests to peers", number(core.requests_sent)),
        ("kad_requests_failed_total", "Requests to peers that failed", number(core.failures)),
        ("kad_requests_received_total", "Requests of peers", number(core.requests_received)),
        ("kad_requests_refused_total", "Requests of peers that were refused", number(refused)),
        ("kad_store_records", "Records in the store", number(storage.records)),
        ("kad_store_bytes", "Bytes of the records in the store", number(storage.bytes)),
        ("kad_store_failing", "Whether the store refuses records because of its disk", flag(storage.is_failing)),
        ("kad_store_failures_total", "Writes that failed or found the queue full", number(storage.failures)),
        ("kad_store_scrubbed_bytes_total", "Bytes of records that the scrub has checked", number(storage.scrubbed_bytes)),
        ("kad_store_damaged_records_total", "Records that were found damaged", number(storage.damage_found)),
        ("kad_store_unrestored_records", "Damaged records that are not restored yet", number(storage.damaged)),
        ("kad_store_flushes_total", "Flushes to disk", number(storage.flushes)),
        ("kad_store_flush_seconds_total", "Time spent in flushes", flush_seconds),
        ("kad_records_stored_total", "Records that peers stored here", number(core.records_stored)),
        ("kad_repair_fetched_total", "Missing records fetched from other holders", number(core.records_pulled)),
        ("kad_repair_sent_total", "Missing records sent to other holders", number(core.records_pushed)),
        ("kad_repair_bytes_total", "Bytes sent and received for repairs", number(stats.repair_bytes)),
        ("kad_republish_delay_seconds", "Delay of the most overdue leased record", Some(stats.republish_delay.as_secs_f64())),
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

    // A metric without a value is omitted. The encoder appends `_total` to counters itself.
    let mut registry = Registry::default();
    for (name, help, value) in metrics {
        match (name.strip_suffix("_total"), value) {
            (Some(name), Some(value)) => registry.register(name, help, ConstCounter::new(value)),
            (None, Some(value)) => registry.register(name, help, ConstGauge::new(value)),
            (_, None) => {}
        }
    }

    let refusals = Family::<_, Counter>::default();
    for (reason, count) in core.refused.by_name() {
        refusals.get_or_create(&[("reason", reason)]).inc_by(count);
    }
    registry.register(
        "kad_records_refused",
        "Refused records of peers, by reason",
        refusals,
    );
    register_subnets(&mut registry, node.diagnostics().top_subnets().await.into());

    let Latencies { requests, queries } = &shared.latencies;
    registry.register(
        "kad_http_request_duration_seconds",
        "Time until the headers of a response",
        requests.clone(),
    );
    registry.register(
        "kad_query_duration_seconds",
        "Duration of lookups, reads and writes",
        queries.clone(),
    );
    Ok(registry)
}

/// Adds at most three series to each metric. They are gauges, because subnets come and go.
fn register_subnets(registry: &mut Registry, top: TopSubnets) {
    #[rustfmt::skip]
    let lists = [
        ("kad_subnet_stored_bytes", "Bytes written by the subnets with the most", top.stored_bytes, 1.0),
        ("kad_subnet_passed_on_bytes", "Bytes passed on in repairs by the subnets with the most", top.passed_on_bytes, 1.0),
        ("kad_subnet_invalid_records", "Invalid records from the subnets with the most", top.invalid_records, 1.0),
        ("kad_subnet_objections", "Requests refused by the subnets with the most", top.objections, 1.0),
        ("kad_subnet_response_seconds", "Mean wait for the answers of the slowest subnets", top.response_time_ms, 1000.0),
    ];
    for (name, help, list, divisor) in lists {
        let gauges = Family::<_, Gauge<f64, AtomicU64>>::default();
        for figure in list {
            gauges
                .get_or_create(&[("subnet", figure.subnet)])
                .set(figure.value as f64 / divisor);
        }
        registry.register(name, help, gauges);
    }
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
