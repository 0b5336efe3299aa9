//! Whole nodes in virtual time, on real files that get damaged, deleted, restored or unreadable.

mod disk;
mod generator;
mod leases;
