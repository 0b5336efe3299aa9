//! The speed of the library, which `test_transfers.py` compares with curl: a client pins a file, and another reads it.
//!
//! Prints the seconds of both transfers as a JSON array.

#![allow(clippy::print_stdout)] // Examples print their results.

use std::error::Error;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::time::Instant;

use clap::Parser;
use kad_node::files::{GetFileOptions, PutFileOptions};
use kad_node::{Mdns, ModePolicy, Node, Peer, PutOptions};

/// Measures a put and a get.
#[derive(Debug, Parser)]
struct Args {
    /// The bootstrap node.
    bootstrap: Peer,
    /// The parent of the data directories.
    directory: PathBuf,
    /// The file that is stored.
    file: PathBuf,
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let args = Args::parse();
    let (writer, reader) = (join(&args, "writer").await?, join(&args, "reader").await?);
    let file = tokio::fs::File::open(&args.file).await?;
    let options = PutFileOptions::default().put(PutOptions::default().wait_for_all(true));

    let began = Instant::now();
    let stored = writer.pins().put("", file, options, |_| ()).await?;
    let put = began.elapsed().as_secs_f64();

    let (began, sink) = (Instant::now(), tokio::io::sink());
    reader
        .files()
        .get(stored.key, sink, GetFileOptions::default(), |_| ())
        .await?;
    println!("[{put}, {}]", began.elapsed().as_secs_f64());

    writer.shutdown().await?;
    reader.shutdown().await?;
    Ok(())
}

async fn join(args: &Args, name: &str) -> Result<Node, Box<dyn Error>> {
    let builder = Node::builder()
        .data(args.directory.join(name))
        .mode(ModePolicy::Client)
        .mdns(Mdns::Off)
        .port_mapping(false)
        .listen(SocketAddr::from((Ipv4Addr::LOCALHOST, 0)))
        .bootstrap(args.bootstrap.clone());
    let node = builder.spawn().await?;
    node.joined().await?;
    Ok(node)
}
