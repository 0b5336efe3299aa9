//! How a node reaches its network, and how others reach it.

pub(crate) mod backoff;
pub(crate) mod duplicate;
pub(crate) mod dynamic_dns;
pub(crate) mod firewall;
pub(crate) mod given_address;
pub(crate) mod interfaces;
pub(crate) mod join;
#[cfg(feature = "mainline")]
pub(crate) mod mainline;
#[cfg(feature = "mdns")]
pub(crate) mod mdns;
pub(crate) mod mesh;
pub(crate) mod mode;
pub(crate) mod peer_record;
#[cfg(feature = "port-mapping")]
pub(crate) mod port_mapping;
pub(super) mod presence;
pub(super) mod saved_bans;
pub(crate) mod saved_contacts;
