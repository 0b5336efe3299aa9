//! The tests of the features `postgres` and `s3`. `tests/backends/servers.py` starts the servers
//! for the ignored tests.

mod objects;
mod urls;

use kad_store::conformance::{self, Durability};
use kad_store::objects::{Bucket, ObjectBackend};
use kad_store::postgres::{PostgresBackend, PostgresConfig};
use kad_store::{AsyncBackend, Blocking};

fn check_conformance<B: AsyncBackend>(durability: Durability, open: impl AsyncFn(&str) -> B) {
    let runtime = tokio::runtime::Runtime::new().unwrap();
    conformance::run(durability, |name| {
        runtime.block_on(async { Blocking::new(open(name).await) })
    });
}

async fn postgres(schema: &str) -> PostgresBackend {
    let url = std::env::var("KAD_TEST_POSTGRES").expect("servers.py sets the URL");
    let config = PostgresConfig::from_url(&format!("{url}&schema={schema}")).unwrap();
    PostgresBackend::open(config).await.unwrap()
}

#[test]
#[ignore = "needs PostgreSQL: .ci/run"]
fn postgres_passes_the_conformance_suite() {
    check_conformance(Durability::Persistent, postgres);
}

#[test]
#[ignore = "needs PostgreSQL and Garage: .ci/long backends"]
fn postgres_with_garage_passes_the_conformance_suite() {
    check_conformance(Durability::Persistent, async |name| {
        let bucket = Bucket::from_url("s3://kad/conformance").unwrap();
        ObjectBackend::open(postgres(&format!("garage_{name}")).await, bucket)
            .await
            .unwrap()
    });
}
