//! `--metrics`: counters of the node for Prometheus, over HTTP.

use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hyper::body::Incoming;
use hyper::header::CONTENT_TYPE;
use hyper::service::service_fn;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use kad_node::{DiskSpace, HealthState, NodeError};
use nix::sys::resource::{UsageWho, getrusage};
use nix::sys::time::TimeValLike as _;
use tokio::net::TcpListener;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use crate::output::Failure;
use crate::status::{Assessment, RunningNode};

/// Requests that are answered at a time; further connections wait.
const MAX_REQUESTS: usize = 8;

/// Limit on the time to read a request and to write its answer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// The text format of Prometheus.
const FORMAT: &str = "text/plain; version=0.0.4";

pub(super) async fn listen(address: SocketAddr) -> Result<TcpListener, Failure> {
    let failed = |error: std::io::Error| {
        Failure::usage(format!(
            "{address} cannot be used for metrics: {error}; give another address with --metrics"
        ))
    };
    let listener = TcpListener::bind(address).await.map_err(failed)?;
    let address = listener.local_addr().map_err(failed)?;
    tracing::info!("metrics are served at http://{address}/metrics");
    Ok(listener)
}

/// Answers requests until the node stops.
pub(super) async fn serve(listener: TcpListener, running: RunningNode) {
    let permits = Arc::new(Semaphore::new(MAX_REQUESTS));
    while let Ok(permit) = permits.clone().acquire_owned().await {
        let stream = match listener.accept().await {
            Ok((stream, _)) => stream,
            // The process has too many open files.
            Err(error) => {
                tracing::warn!(%error, "a request for metrics could not be accepted");
                tokio::time::sleep(REQUEST_TIMEOUT).await;
                continue;
            }
        };
        let running = running.clone();
        tokio::spawn(async move {
            let service = service_fn(|request| respond(request, &running));
            let mut http = hyper::server::conn::http1::Builder::new();
            let serving = http
                .keep_alive(false)
                .serve_connection(TokioIo::new(stream), service);
            // A client that is slow or sends no HTTP gets no answer.
            let _ = timeout(REQUEST_TIMEOUT, serving).await;
            drop(permit);
        });
    }
}

async fn respond(request: Request<Incoming>, running: &RunningNode) -> hyper::http::Result<Response<String>> {
    let (status, body) = match request.uri().path() {
        "/metrics" => match text(running).await {
            Ok(text) => (StatusCode::OK, text),
            Err(error) => (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n")),
        },
        _ => (StatusCode::NOT_FOUND, "the metrics are at /metrics\n".to_owned()),
    };
    let response = Response::builder().status(status);
    response.header(CONTENT_TYPE, FORMAT).body(body)
}

/// All metrics. Names that end in `_total` are counters since the start, the others are gauges.
async fn text(running: &RunningNode) -> Result<String, NodeError> {
    let node = &running.node;
    let health = running.recent_assessment().await;
    let stats = node.stats().await?;
    let (core, transport, storage) = (&stats.core, &stats.transport, &stats.storage);
    let disk = running.data.as_deref().and_then(DiskSpace::of);
    let assessed = |figure: fn(&Assessment) -> u64| health.as_ref().map(|health| figure(health) as f64);
    let flag = |is_set: bool| Some(f64::from(is_set));
    let number = |number: u64| Some(number as f64);
    let size = core.network_size.map(|size| size.nodes as f64);
    let clock = core.clock_offset.map(|offset| offset as f64);
    let flush_seconds = Some(storage.flush_micros as f64 / 1e6);
    let refused = core.rejected + transport.requests_refused;
    #[rustfmt::skip]
    let metrics = [
        ("kad_healthy", "Whether any one machine may now be lost", assessed(|health| (health.state == HealthState::Healthy).into())),
        ("kad_health_status", "Exit status of 'kad-node status': 0 healthy, 1 degraded, 3 unhealthy", assessed(|health| health.exit_status().into())),
        ("kad_chunks_under_replicated", "Chunks of this node with too few copies", assessed(|health| health.copies.under_replicated)),
        ("kad_chunks_only_here", "Chunks that no other node holds", assessed(|health| health.copies.only_here)),
        ("kad_chunks_left_to_fetch", "Chunks that this node has yet to fetch", assessed(|health| health.left_to_fetch)),
        ("kad_unreachable_nodes", "Storing nodes that do not answer", assessed(|health| health.unreachable.len() as u64)),
        ("kad_storage_used_bytes", "Bytes that count against --max-storage", number(storage.counted_bytes)),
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
        ("kad_store_damaged_records_total", "Damaged records that were removed", number(storage.discarded)),
        ("kad_store_flushes_total", "Flushes to disk", number(storage.flushes)),
        ("kad_store_flush_seconds_total", "Time spent in flushes", flush_seconds),
        ("kad_records_stored_total", "Records that peers stored here", number(core.records_stored)),
        ("kad_repair_fetched_total", "Missing records fetched from other holders", number(core.records_pulled)),
        ("kad_repair_sent_total", "Missing records sent to other holders", number(core.records_pushed)),
        ("kad_repair_bytes_total", "Bytes sent and received for repairs", number(stats.repair_bytes)),
        ("kad_republish_delay_seconds", "Delay of the most overdue own record", Some(core.republish_lag.as_secs_f64())),
        ("kad_disk_free_bytes", "Free space on the disk of the store", disk.and_then(|disk| number(disk.free))),
        ("kad_disk_size_bytes", "Size of the disk of the store", disk.and_then(|disk| number(disk.size))),
        ("kad_uptime_seconds", "Time since the start", Some(running.started.elapsed().as_secs_f64())),
        ("process_cpu_seconds_total", "User and system CPU time", cpu_seconds()),
        ("process_resident_memory_bytes", "Resident memory", resident_bytes()),
    ];
    let mut text = String::new();
    for (name, help, value) in metrics {
        if let Some(value) = value {
            let _ = writeln!(text, "{}{name} {value}", head(name, help));
        }
    }
    text += &head("kad_records_refused_total", "Refused records of peers, by reason");
    for (reason, count) in core.refused.by_name() {
        let _ = writeln!(text, "kad_records_refused_total{{reason=\"{reason}\"}} {count}");
    }
    Ok(text)
}

fn head(name: &str, help: &str) -> String {
    let kind = if name.ends_with("_total") {
        "counter"
    } else {
        "gauge"
    };
    format!("# HELP {name} {help}.\n# TYPE {name} {kind}\n")
}

fn cpu_seconds() -> Option<f64> {
    let usage = getrusage(UsageWho::RUSAGE_SELF).ok()?;
    let micros = usage.user_time().num_microseconds() + usage.system_time().num_microseconds();
    Some(micros as f64 / 1e6)
}

/// Resident memory of this process; `None` on other systems than Linux.
fn resident_bytes() -> Option<f64> {
    let status = std::fs::read_to_string("/proc/self/status").ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?;
    let kib: f64 = line.split_whitespace().next()?.parse().ok()?;
    Some(kib * 1024.0)
}
