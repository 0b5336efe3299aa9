//! The commands for files, directories and pins.

pub(crate) mod gc;
pub(crate) mod get;
pub(crate) mod ls;
pub(crate) mod pin;
mod problems;
pub(crate) mod put;
pub(crate) mod resolve;
mod secret_file;
