//! The commands that an operator rarely needs.

pub(crate) mod crawl;
pub(crate) mod leave;
pub(crate) mod store;
pub(crate) mod token;
