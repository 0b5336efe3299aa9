//! The routes of the API.

mod bans;
mod batches;
mod browsers;
mod damaged;
mod events;
mod files;
mod import;
mod kept;
mod key_value;
mod leases;
mod lookups;
mod members;
mod node;
mod options;
mod pairs;
mod pins;
mod providers;
mod records;
mod roster;
mod services;
mod set_aside;
mod stale;
mod tunnels;

use std::time::Duration;

use axum::http::HeaderName;
use axum::http::header::{
    CONTENT_DISPOSITION, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS,
};
use axum::middleware::{from_fn, from_fn_with_state};
use axum::routing::{delete, get, post, put};
use axum::{Json, Router};
use kad_core::{Keypair, NodeId};

use super::types::{Problem, Timestamp, Written};
use super::{Api, OPENAPI, extract, metrics};
use crate::{Retention, Stored};

/// Stored content must never run with the origin of the API.
const ATTACHMENT: [(HeaderName, &str); 4] = [
    (CONTENT_TYPE, "application/octet-stream"),
    (CONTENT_DISPOSITION, "attachment"),
    (X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (CONTENT_SECURITY_POLICY, "sandbox"),
];

type Reply<T> = Result<Json<T>, Problem>;

#[rustfmt::skip]
pub(super) fn all(api: &Api) -> Router<Api> {
    Router::new()
        .route("/v1/files", post(files::put).put(files::put))
        .route("/v1/pins", get(pins::list))
        .route("/v1/pins/{key}", get(pins::get).put(pins::add).delete(pins::remove))
        .route("/v1/restorations", post(pins::restore))
        .route("/v1/replicas", get(pins::replicas))
        .route("/v1/verifications", post(pins::verify))
        .route("/v1/members/{member}/restorations", post(members::recover))
        .route("/v1/names/{name}/versions", delete(pins::prune))
        .route("/v1/names/{name}", get(pins::resolve).post(pins::publish).put(pins::follow).delete(pins::remove_name))
        .route("/v1/services", get(services::list))
        .route("/v1/services/{service}", put(services::add).delete(services::remove))
        // A layer applies only to the routes above it.
        .route_layer(from_fn_with_state(api.clone(), members::check_contact))
        .route("/v1/status", get(node::status))
        .route("/v1/health", get(node::health))
        .route("/v1/alive", get(node::alive))
        .route("/v1/peers", get(node::peers))
        .route("/v1/peers/{id}", delete(node::forget))
        .route("/v1/bans", get(bans::list))
        .route("/v1/bans/{*target}", put(bans::add).delete(bans::remove))
        .route("/v1/network", post(members::create_network).put(members::join_network))
        .route("/v1/members", get(members::list))
        .route("/v1/members/{member}", get(members::get).post(members::add).delete(members::revoke))
        .route("/v1/leave", post(node::leave))
        .route("/v1/roster/recover", post(roster::recover))
        .route("/v1/roster/rejoin", post(roster::rejoin))
        .route("/v1/events", get(node::events))
        .route("/v1/files/{*path}", get(files::get))
        .route("/v1/links/{*path}", post(browsers::create_link))
        .route("/v1/dashboard", post(browsers::open_dashboard))
        .route("/v1/garbage", delete(pins::collect_garbage))
        .route("/v1/kv/{*key}", get(key_value::get).put(key_value::put).delete(key_value::delete))
        .route("/v1/keys", get(pairs::list))
        .route("/v1/pairs", get(pairs::export).post(import::import))
        .route("/v1/tombstones", delete(pairs::drop_tombstones))
        .route("/v1/batch/kv/put", post(batches::put))
        .route("/v1/batch/kv/get", post(batches::get))
        .route("/v1/watch/kv/{*key}", get(key_value::watch))
        .route("/v1/records", post(records::put_signed))
        .route("/v1/records/{record}", get(records::get).put(records::put).delete(records::delete))
        .route("/v1/records/{record}/watch", get(records::watch))
        .route("/v1/kept", get(kept::list))
        .route("/v1/kept/{record}", get(kept::get).put(kept::start).delete(kept::stop))
        .route("/v1/providers/{topic}", get(providers::list).put(providers::add).delete(providers::remove))
        .route("/v1/providers/{topic}/watch", get(providers::watch))
        .route("/v1/leases", get(leases::list))
        .route("/v1/leases/{key}", delete(leases::end))
        .route("/v1/damaged", delete(damaged::drop_all))
        .route("/v1/set-aside", get(set_aside::export).delete(set_aside::delete))
        .route("/v1/services/{service}/tunnel", post(services::connect))
        .route("/v1/services/{service}/forward", post(services::forward))
        .route("/v1/pipes", post(services::listen))
        .route("/v1/pipes/{listener}", post(services::connect_pipe))
        .route("/v1/tunnels/{number}", get(tunnels::follow))
        .route("/v1/lookups/{key}", get(lookups::lookup))
        .route("/v1/openapi.json", get(([(CONTENT_TYPE, "application/json")], OPENAPI)))
        .route("/metrics", get(metrics::respond))
        .route_layer(from_fn(extract::check_encoding))
}

/// The routes that take a ticket in place of a token.
pub(super) fn without_token() -> Router<Api> {
    Router::new()
        .route("/session", post(browsers::sign_in))
        .route("/downloads/{ticket}", get(browsers::download))
}

/// The probes of orchestrators, which need no token.
pub(super) fn probes() -> Router<Api> {
    Router::new()
        .route("/livez", get(node::livez))
        .route("/readyz", get(node::readyz))
}

pub(super) fn monitoring() -> Router<Api> {
    probes()
        .route("/metrics", get(metrics::respond))
        .route("/health", get(node::health))
}

impl Api {
    fn signer(&self) -> &Keypair {
        self.shared
            .options
            .signer
            .as_ref()
            .unwrap_or_else(|| self.node.keypair())
    }

    /// Fails if the node would not keep a pin.
    fn check_lasting(&self) -> Result<(), Problem> {
        if self.shared.options.is_temporary {
            Err(Problem::invalid(
                "pins, names, kept records and republications need a running node",
            )
            .with_hint("start a node with 'kad-node run', and leave out --bootstrap"))
        } else {
            Ok(())
        }
    }

    /// Waits until the node knows how many replicas a write should have.
    async fn prepare_write(&self) -> Result<(), Problem> {
        // A node that is still joining would count too few storing nodes. If joining fails, the
        // write decides.
        let _ = self.node.joined().await;
        if !self.node.diagnostics().is_storing() {
            self.node.cluster().count_storing_nodes().await?;
        }
        Ok(())
    }

    fn written(&self, stored: &Stored, writer: NodeId) -> Written {
        // The leases of a temporary node end with its command.
        let keeps_lease = !stored.is_superseded && !self.shared.options.is_temporary;
        let outlasts_writer = match stored.retention {
            Retention::Lease { outlasts_writer } if keeps_lease => Some(outlasts_writer),
            _ => None,
        };

        Written {
            key: stored.key.to_string(),
            writer: writer.to_string(),
            name: None,
            version: stored.version,
            previous: stored.previous,
            superseded: stored.is_superseded,
            replicas: stored.replicas.into(),
            permanent: stored.retention == Retention::Permanent,
            republished: outlasts_writer.is_some(),
            outlasts_writer_s: outlasts_writer.map(|time| time.as_secs()),
            expires: Timestamp::unless_never(stored.expires),
            horizon: stored.horizon.map(Timestamp),
            kept: false,
        }
    }
}

/// Milliseconds, rounded to microseconds.
fn millis(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1e3
}
