//! The metrics of a node, for Prometheus. They have the names that the daemon has.
//!
//! ```
//! # use kad_dht as kad_node;
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! use kad_node::Node;
//! use kad_node::metrics::Metrics;
//!
//! let node = Node::builder().spawn().await?;
//! let metrics = Metrics::new(&node);
//!
//! // In the handler of `GET /metrics`:
//! let text = metrics.encode().await?;
//! assert!(text.contains("kad_contacts 0"));
//! # Ok(())
//! # }
//! ```

use std::sync::atomic::AtomicU64;

use kad_core::Subnet;
use prometheus_client::encoding::text::encode;
use prometheus_client::metrics::counter::{ConstCounter, Counter};
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::{ConstGauge, Gauge};
use prometheus_client::metrics::histogram::{Histogram, exponential_buckets};
use prometheus_client::registry::Registry;

use crate::diagnostics::TopSubnets;
use crate::{Node, NodeError};

/// The `Content-Type` of [`Metrics::encode`].
pub const CONTENT_TYPE: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The metrics of one node. Clones share them, and keep the node running as its handles do.
#[derive(Debug, Clone)]
pub struct Metrics {
    node: Node,
    queries: Family<[(&'static str, &'static str); 1], Histogram>,
}

impl Metrics {
    /// Begins to measure the operations of a node. Create it once, as it is the node's only
    /// [observer](crate::diagnostics::Diagnostics::observe_queries).
    #[must_use]
    pub fn new(node: &Node) -> Self {
        let queries: Family<_, Histogram> = Family::new_with_constructor(latency_histogram);
        let observed = queries.clone();
        node.diagnostics().observe_queries(move |kind, stats| {
            let histogram = observed.get_or_create(&[("kind", kind)]);
            histogram.observe(stats.elapsed.as_secs_f64());
        });
        Self {
            node: node.clone(),
            queries,
        }
    }

    /// The present values in the text format of OpenMetrics. It sends nothing to peers.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn encode(&self) -> Result<String, NodeError> {
        let mut text = String::new();
        encode(&mut text, &self.collect().await?).expect("writing to a string cannot fail");
        Ok(text)
    }

    /// The present values in a new registry, to which an application can add its own metrics. Names that
    /// end in `_total` are counters since the node started.
    ///
    /// # Errors
    /// [`NodeError::Stopped`].
    pub async fn collect(&self) -> Result<Registry, NodeError> {
        let node = &self.node;
        let stats = node.diagnostics().stats().await?;
        let core = &stats.core;
        let transport = &stats.transport;
        let storage = &stats.storage;

        let flag = |is_set: bool| Some(f64::from(is_set));
        let number = |number: u64| Some(number as f64);
        let size = core.network_size.map(|size| size.nodes as f64);
        let clock = core.clock_offset.map(|offset| offset as f64);
        let flush_seconds = Some(storage.flush_micros as f64 / 1e6);
        let refused = core.rejected + transport.requests_refused;

        #[rustfmt::skip]
        let values = [
            ("kad_storage_used_bytes", "Bytes that count against the limit of the store", number(storage.counted_bytes)),
            ("kad_storage_leased_bytes", "The used bytes that are leased", number(storage.leased_bytes)),
            ("kad_storage_waiting_bytes", "The used bytes that wait for deletion", number(storage.expired_bytes)),
            ("kad_storage_limit_bytes", "The limit of the store", number(storage.max_bytes)),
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
        ];
        let mut registry = Registry::default();
        register_values(&mut registry, values);

        let refusals = Family::<_, Counter>::default();
        for (reason, count) in core.refused.by_name() {
            refusals.get_or_create(&[("reason", reason)]).inc_by(count);
        }
        registry.register(
            "kad_records_refused",
            "Refused records of peers, by reason",
            refusals,
        );
        register_subnets(&mut registry, node.diagnostics().top_subnets().await);
        registry.register(
            "kad_query_duration_seconds",
            "Duration of lookups, reads and writes",
            self.queries.clone(),
        );
        Ok(registry)
    }
}

/// A histogram from 1 ms to 66 s.
#[doc(hidden)]
#[must_use]
pub fn latency_histogram() -> Histogram {
    Histogram::new(exponential_buckets(0.001, 2.0, 17))
}

/// Adds metrics by their name, help and value. A metric without a value is omitted.
#[doc(hidden)]
pub fn register_values<'a>(
    registry: &mut Registry,
    values: impl IntoIterator<Item = (&'a str, &'a str, Option<f64>)>,
) {
    for (name, help, value) in values {
        // The encoder appends `_total` to counters itself.
        match (name.strip_suffix("_total"), value) {
            (Some(name), Some(value)) => registry.register(name, help, ConstCounter::new(value)),
            (None, Some(value)) => registry.register(name, help, ConstGauge::new(value)),
            (_, None) => {}
        }
    }
}

/// Adds at most three series to each metric. They are gauges, because subnets come and go.
fn register_subnets(registry: &mut Registry, top: TopSubnets) {
    let counts = |list: Vec<(Subnet, u64)>| {
        Vec::from_iter(
            list.into_iter()
                .map(|(subnet, count)| (subnet, count as f64)),
        )
    };
    let seconds = top
        .response_time
        .into_iter()
        .map(|(subnet, time)| (subnet, time.as_secs_f64()));

    #[rustfmt::skip]
    let lists = [
        ("kad_subnet_stored_bytes", "Bytes written by the subnets with the most", counts(top.stored_bytes)),
        ("kad_subnet_passed_on_bytes", "Bytes passed on in repairs by the subnets with the most", counts(top.passed_on_bytes)),
        ("kad_subnet_invalid_records", "Invalid records from the subnets with the most", counts(top.invalid_records)),
        ("kad_subnet_objections", "Requests refused by the subnets with the most", counts(top.objections)),
        ("kad_subnet_response_seconds", "Mean wait for the answers of the slowest subnets", seconds.collect()),
    ];
    for (name, help, list) in lists {
        let gauges = Family::<_, Gauge<f64, AtomicU64>>::default();
        for (subnet, value) in list {
            gauges
                .get_or_create(&[("subnet", subnet.to_string())])
                .set(value);
        }
        registry.register(name, help, gauges);
    }
}
