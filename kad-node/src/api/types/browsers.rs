//! The dashboard, its sessions, and download links.

use serde::{Deserialize, Serialize};

/// The parameters for opening the dashboard.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::IntoParams))]
#[serde(default, deny_unknown_fields)]
pub(crate) struct DashboardQuery {
    /// The TCP port at 127.0.0.1, which replaces the dashboard's current port. Default, or 0: that
    /// port, or any free port.
    #[cfg_attr(test, param(maximum = 65535))]
    pub(crate) port: Option<u16>,
}

/// Where a browser finds the dashboard.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct DashboardAddress {
    /// The address, with a code that signs one browser tab in within 10 minutes.
    pub(crate) url: String,
    /// The TCP port at 127.0.0.1. It stays open until the node stops.
    pub(crate) port: u16,
}

/// The session of a browser tab.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Session {
    /// A token of the API. It is valid until the node stops, and for at most 7 days.
    pub(crate) token: String,
}

/// A link to a file, for clients that cannot send headers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub(crate) struct Link {
    /// A path at the API's TCP port, which answers one request without a token within 60 s.
    pub(crate) url: String,
}
