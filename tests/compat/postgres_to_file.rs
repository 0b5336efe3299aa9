//! `postgres_to_file URL FILE` opens the store in a PostgreSQL database, which migrates it there, and
//! copies it into a file.
//!
//! A node without the feature `postgres` can then read the records, so the gate need not compile
//! the node a second time.

use std::error::Error;
use std::sync::Arc;

use kad_store::postgres::{PostgresBackend, PostgresConfig};
use kad_store::{Blocking, Limits, RedbBackend, RedbConfig, Store};

fn main() -> Result<(), Box<dyn Error>> {
    let [_, url, file] = &Vec::from_iter(std::env::args())[..] else {
        return Err("usage: postgres_to_file URL FILE".into());
    };

    let runtime = tokio::runtime::Runtime::new()?;
    let config = PostgresConfig::from_url(url)?;
    let database =
        runtime.block_on(async { PostgresBackend::open(config).await.map(Blocking::new) });
    let database = Arc::new(database?);
    Store::open(database.clone(), Limits::default())?.release()?;

    let file = RedbBackend::open(file, &RedbConfig::default())?;
    kad_store::copy(database, file, |_| ())?;
    Ok(())
}
