//! Copies of a store between backends.

use kad_store::copy;

use super::*;

/// A released store with more than a page of records, and a row.
fn source() -> Remote {
    let database = Remote::default();
    let mut store = take_over(&database);
    store
        .update_meta(|meta| {
            meta.insert("pin", "label");
            Ok(())
        })
        .unwrap();
    write(&mut store, 0..1100).unwrap();
    store.release().unwrap();
    database
}

#[track_caller]
fn assert_incomplete(target: &Remote) {
    assert!(matches!(
        Store::open(target.connect(), Limits::default()),
        Err(StoreError::IncompleteCopy)
    ));
    assert!(matches!(
        copy(target.connect(), Remote::default(), drop),
        Err(StoreError::IncompleteCopy)
    ));
}

#[test]
fn a_copy_has_all_rows_and_leaves_both_stores_released() {
    let from = source();
    let to = Remote::default();
    let before = rows(&from);
    let copied = copy(from.clone(), to.clone(), drop).unwrap();
    assert_eq!(
        (copied.records, copied.verified_bytes),
        (1100, copied.bytes)
    );
    for database in [from, to] {
        assert!(rows(&database) == before);
        Store::claim(database, Limits::default(), HOUR).unwrap();
    }
}

#[test]
fn a_store_in_use_and_a_target_with_rows_are_refused() {
    let from = source();
    let to = Remote::default();
    assert!(matches!(
        copy(from.clone(), source(), drop),
        Err(StoreError::NotEmpty)
    ));
    let refused = while_in_use(&mut take_over(&from), || {
        copy(from.connect(), to.clone(), drop)
    });
    assert!(matches!(refused, Err(StoreError::InUse)));
    assert_eq!(to.version().unwrap(), 0);
}

#[test]
fn an_interrupted_copy_cannot_be_used() {
    let to = Remote::default();
    copy(source(), to.clone(), |_| to.set_fault(Some(Fault::Refuses))).unwrap_err();
    assert_incomplete(&to);
}

#[test]
fn a_target_that_changes_a_body_fails_the_verification() {
    let from = source();
    let to = Remote::default();
    let body = rows(&from)
        .into_iter()
        .find(|row| row.table == Table::Bodies)
        .unwrap();
    let damage = [Change {
        value: Some("rot".into()),
        ..body
    }];
    assert!(matches!(
        copy(from, to.clone(), |_| tamper(&to, &damage)),
        Err(StoreError::Corrupt { .. })
    ));
    assert_incomplete(&to);
}
