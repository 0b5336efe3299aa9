//! The URLs of databases and buckets.

use kad_store::objects::Bucket;
use kad_store::postgres::{ConfigError, PostgresConfig};

#[test]
fn a_password_in_a_url_is_refused_and_not_repeated() {
    for url in [
        "postgres://kad:hunter2@db/kad",
        "postgres://kad:a?hunter2=b@db/kad",
        "postgres://kad@db/kad?password=hunter2",
        "postgres://kad@db/kad?%70assword=hunter2",
        "host=db password=hunter2",
        "s3://key:hunter2@bucket",
        "s3://bucket/prefix?secret=hunter2",
    ] {
        let errors = (
            PostgresConfig::from_url(url).unwrap_err(),
            Bucket::from_url(url).unwrap_err(),
        );
        assert!(!format!("{errors:?}").contains("hunter2"), "{errors:?}");
    }
}

#[test]
fn unverified_tls_unsafe_schemas_and_unknown_parameters_are_refused() {
    let parse = |query: &str| {
        PostgresConfig::from_url(&format!("postgres://kad@localhost:1,[::1]:2/kad?{query}"))
    };
    parse("schema=node_1&application_name=kad").unwrap();
    for query in [
        "sslmode=prefer",
        "schema=a%22b",
        "schema=",
        &format!("schema={:064}", 0),
        "shema=a",
    ] {
        assert!(
            matches!(parse(query), Err(ConfigError::Invalid(_))),
            "{query}"
        );
    }
}
