//! Compiles and runs the Rust code in the documents, which the published crates cannot test.
#![cfg(doctest)]

#[doc = include_str!("../../../README.md")]
struct Readme;

#[doc = include_str!("../../../kad-node/README.md")]
struct CrateReadme;

#[doc = include_str!("../../../docs/library.md")]
struct Library;

#[doc = include_str!("../../../docs/tutorial.md")]
struct Tutorial;

#[doc = include_str!("../../../docs/from-libp2p.md")]
struct FromLibp2p;

#[doc = include_str!("../../../docs/apps/README.md")]
struct Applications;

#[doc = include_str!("../../../kad-core/src/endpoint/example.md")]
struct Endpoint;

/// The programs of earlier releases that today's documents no longer have in that form.
mod frozen {
    include!(concat!(env!("OUT_DIR"), "/frozen.rs"));
}
