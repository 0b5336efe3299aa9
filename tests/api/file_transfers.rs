//! The speed of the library, which `test_transfers.py` compares with curl: a client pins a file, or
//! reads a file.
//!
//! Prints the seconds of the transfer.

#![allow(clippy::print_stdout)] // Examples print their results.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Instant;

use clap::Parser;
use kad_core::Key;
use kad_node::files::{GetFileOptions, PutFileOptions};
use kad_node::{Mdns, ModePolicy, Node, Peer, PutOptions};

/// Measures a transfer.
#[derive(Debug, Parser)]
struct Args {
    /// The bootstrap node.
    bootstrap: Peer,
    /// The data directory.
    data: PathBuf,
    #[command(subcommand)]
    transfer: Transfer,
}

#[derive(Debug, clap::Subcommand)]
enum Transfer {
    Put { file: PathBuf },
    Get { key: Key },
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let builder = Node::builder()
        .data(args.data)
        .mode(ModePolicy::Client)
        .mdns(Mdns::Off)
        .port_mapping(false)
        .listen(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))
        .bootstrap(args.bootstrap);
    let node = builder.spawn().await?;
    node.joined().await?;

    let began = Instant::now();
    match args.transfer {
        Transfer::Put { file } => {
            let file = tokio::fs::File::open(file).await?;
            let options = PutFileOptions::default().put(PutOptions::default().wait_for_all(true));
            node.pins().put("", file, options, |_| ()).await?;
        }
        Transfer::Get { key } => {
            let options = GetFileOptions::default();
            node.files()
                .get(key, tokio::io::sink(), options, |_| ())
                .await?;
        }
    }
    println!("{}", began.elapsed().as_secs_f64());
    node.shutdown().await?;
    Ok(())
}
