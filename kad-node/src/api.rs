//! The HTTP API of a node, its gateway, and its metrics. Needs the feature `api`, and
//! Unix.
//!
//! Each route calls public methods of [`AppNode`] and its [`Node`](crate::Node). The module `types`
//! has the parameters and bodies, [`OPENAPI`] describes them, and `docs/reference/api.md` is the
//! guide.
//!
//! ```no_run
//! # async fn example(node: kad_node::AppNode) -> std::io::Result<()> {
//! use kad_node::api::{Api, ApiOptions, serve};
//!
//! let api = Api::new(node, ApiOptions::default());
//! // Each process that can open the socket controls the node.
//! let socket = tokio::net::UnixListener::bind("/run/user/1000/app.sock")?;
//! tokio::spawn(serve(socket, api.router()));
//! # Ok(())
//! # }
//! ```
//!
//! | router | serves | for |
//! |---|---|---|
//! | [`Api::router`] | `/v1` and `/metrics` | a Unix socket, or calls in memory |
//! | [`Api::authenticated_router`] | the same routes with a token, and the dashboard | TCP |
//! | [`Api::gateway_router`] | files, directories and names by path, and [`/dht`](DhtGateway) | browsers and download tools, on another port |
//! | [`Api::metrics_router`] | `/metrics`, `/health`, `/livez` and `/readyz` | monitoring |

mod access;
mod conditions;
mod content;
mod dashboard;
mod dht;
mod directories;
mod error;
mod extract;
mod gateway;
mod metrics;
#[cfg(test)]
mod openapi;
mod routes;
mod server;
mod spans;
mod status;
mod tickets;
mod tunnels;
mod turns;
pub(crate) mod types;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Instant;

use axum::Router;
use axum::middleware::{from_fn, from_fn_with_state};
use kad_core::Keypair;
use tokio::sync::{Mutex, watch};

pub use self::access::{ApiAccess, Hosts};
use self::dashboard::Dashboard;
pub use self::dht::DhtGateway;
use self::dht::Holder;
use self::directories::Directories;
#[cfg(feature = "cli")]
pub(crate) use self::error::EMPTY_REMEDY;
pub use self::gateway::GatewayContent;
use self::metrics::Latencies;
pub use self::server::{ApiListener, serve};
use self::status::HealthCache;
#[cfg(feature = "cli")]
pub(crate) use self::status::STANDALONE_HINT;
use self::tunnels::Tunnels;
use self::turns::Queues;
use self::types::Leaving;
pub use self::types::{Code, MissingReplicas, Problem, Replicas, Timestamp};
use crate::{AppNode, ModePolicy, Peer};

/// The OpenAPI 3.1 document of the API, in JSON. A test generates it from the module `types`.
pub const OPENAPI: &str = include_str!("../openapi.json");

/// The file in the [data directory](ApiOptions::data) with the node's
/// [`JoinFile`](crate::members::JoinFile).
pub const MEMBER_FILE: &str = "member.json";

/// What the API cannot learn from its [`AppNode`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct ApiOptions {
    /// Whether the node stops after a few requests. It then pins nothing, and what it stores
    /// expires. Default false.
    pub is_temporary: bool,
    /// The key that signs records and announcements. Default: the key of the node. Unless the node has
    /// this [signer](crate::Builder::signer) too, it cannot republish them, and a write needs a
    /// `ttl`.
    pub signer: Option<Keypair>,
    /// The data directory, whose free space the status reports.
    pub data: Option<PathBuf>,
    /// Where the records are, if not in the data directory. The status shows this text, so it must
    /// contain no password.
    pub external_store: Option<String>,
    /// The configured mode, which the status explains. Default automatic.
    pub mode: ModePolicy,
    /// The configured external address, which the status explains.
    pub external_address: Option<Peer>,
    /// What web pages may do at `/dht` of the [gateway](Api::gateway_router). Default: nothing.
    pub dht_gateway: Option<DhtGateway>,
}

impl ApiOptions {
    /// Sets `is_temporary`.
    #[must_use]
    pub fn temporary(self, is_temporary: bool) -> Self {
        Self {
            is_temporary,
            ..self
        }
    }

    /// Sets `signer`.
    #[must_use]
    pub fn signer(self, signer: impl Into<Option<Keypair>>) -> Self {
        Self {
            signer: signer.into(),
            ..self
        }
    }

    /// Sets `data`.
    #[must_use]
    pub fn data(self, data: impl Into<Option<PathBuf>>) -> Self {
        Self {
            data: data.into(),
            ..self
        }
    }

    /// Sets `dht_gateway`.
    #[must_use]
    pub fn dht_gateway(self, dht_gateway: impl Into<Option<DhtGateway>>) -> Self {
        Self {
            dht_gateway: dht_gateway.into(),
            ..self
        }
    }

    /// Sets `mode`.
    #[must_use]
    pub fn mode(self, mode: ModePolicy) -> Self {
        Self { mode, ..self }
    }

    /// Sets `external_address`.
    #[must_use]
    pub fn external_address(self, external_address: impl Into<Option<Peer>>) -> Self {
        Self {
            external_address: external_address.into(),
            ..self
        }
    }
}

/// The routers of one node. Clones share the limits on transfers, and keep the node running.
#[derive(Clone)]
pub struct Api {
    node: AppNode,
    shared: Arc<Shared>,
}

struct Shared {
    options: ApiOptions,
    started: Instant,
    health: HealthCache,
    directories: Directories,
    queues: Queues,
    tunnels: Tunnels,
    holder: Holder,
    page: Dashboard,
    latencies: Latencies,
    node_metrics: crate::metrics::Metrics,
    /// Held while the node leaves, so that a second request waits.
    leave_turn: Mutex<()>,
    leaving: watch::Sender<Leaving>,
    has_left: watch::Sender<bool>,
    has_saved_membership: watch::Sender<bool>,
}

impl Api {
    /// The API of a node. It opens no socket; see [`serve`].
    #[must_use]
    pub fn new(node: AppNode, options: ApiOptions) -> Self {
        let write_budget = options
            .dht_gateway
            .as_ref()
            .map_or(0, |dht| dht.write_budget);
        let shared = Arc::new(Shared {
            holder: Holder::new(&node, write_budget),
            options,
            started: Instant::now(),
            health: HealthCache::default(),
            directories: Directories::default(),
            queues: Queues::default(),
            tunnels: Tunnels::default(),
            page: Dashboard::default(),
            latencies: Latencies::default(),
            node_metrics: crate::metrics::Metrics::new(&node),
            leave_turn: Mutex::default(),
            leaving: watch::Sender::default(),
            has_left: watch::Sender::default(),
            has_saved_membership: watch::Sender::default(),
        });
        Self { node, shared }
    }

    /// The API without authentication.
    pub fn router(&self) -> Router {
        self.finish(routes::all(self).merge(routes::probes()))
    }

    /// The API for clients with a bearer token, and the dashboard at `/`. It refuses other host
    /// names and requests from other web origins.
    pub fn authenticated_router(&self, access: ApiAccess) -> Router {
        let hosts = access.hosts.clone();
        let public = routes::without_token()
            .merge(routes::probes())
            .merge(dashboard::files())
            .route_layer(from_fn(conditions::check))
            .method_not_allowed_fallback(error::unknown_method)
            .with_state(self.clone());
        let with_token = self.finish(routes::all(self)).layer(from_fn_with_state(
            (self.clone(), Arc::new(access)),
            access::check_token,
        ));
        public
            .merge(with_token)
            .layer(from_fn_with_state(hosts, access::check_host_and_origin))
    }

    /// `/files/KEY/path` and `/names/NAME/path` without authentication. Browsers show the content
    /// in a sandbox. Also `/dht`, if the options have a [`DhtGateway`].
    pub fn gateway_router(&self, hosts: Hosts, content: GatewayContent) -> Router {
        // `/dht` checks the origin instead of the host, which also defeats DNS rebinding.
        let files = gateway::routes(content)
            .route_layer(from_fn_with_state(self.clone(), dht::limit_downloads))
            .route_layer(from_fn_with_state(hosts, access::check_host));
        self.finish(files.merge(dht::routes()))
    }

    /// `/metrics`, `/health`, `/livez` and `/readyz` without authentication. It refuses other
    /// host names.
    pub fn metrics_router(&self, hosts: Hosts) -> Router {
        self.finish(routes::monitoring())
            .layer(from_fn_with_state(hosts, access::check_host))
    }

    /// Waits until a request has made the node [leave](crate::cluster::Cluster::leave). The owner
    /// of the node then shuts it down.
    pub async fn left(&self) {
        // This value has the sender.
        let _ = self
            .shared
            .has_left
            .subscribe()
            .wait_for(|has_left| *has_left)
            .await;
    }

    /// Waits until a request has created or joined a network of members. The owner of the node then
    /// starts it again, with the [`MEMBER_FILE`] as its membership.
    pub async fn membership_saved(&self) {
        // This value has the sender.
        let _ = self
            .shared
            .has_saved_membership
            .subscribe()
            .wait_for(|has_saved| *has_saved)
            .await;
    }

    fn finish(&self, routes: Router<Self>) -> Router {
        routes
            .route_layer(from_fn(conditions::check))
            .route_layer(from_fn_with_state(self.clone(), metrics::measure))
            .fallback(error::unknown_route)
            .method_not_allowed_fallback(error::unknown_method)
            .with_state(self.clone())
    }
}
