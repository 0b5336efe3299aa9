//! Rules on calls from several threads.

use std::panic::resume_unwind;
use std::sync::Barrier;
use std::thread::{self, ScopedJoinHandle};

use kad_core::ErrorChain;

use super::{Tested, check, key, set, some};
use crate::{Commit, StoreError, Table};

pub(super) fn whole_values(backend: &Tested) {
    // Large enough for a backend to keep it apart, and to free it while it is read.
    let value = |number: u8| vec![number; 5000];
    let commit = |number| {
        backend.commit(&[
            set(Table::Bodies, &key(0), &value(number)),
            set(Table::ByDue, &key(number.into()), b""),
        ]);
        let found = backend.get(Table::Bodies, &[&key(0)]);
        check(
            found == [some(&value(number))],
            true,
            "a commit can be read immediately",
        );
    };
    commit(0);
    read_while(
        || (1..100).for_each(commit),
        |latest| {
            let found = backend.get(Table::Bodies, &[&key(0)]).pop().flatten();
            let found = found.expect("readers find a value while it is replaced");
            check(
                found[..] == value(found[0]),
                true,
                "a value is read as a whole",
            );
            check(
                u64::from(found[0]) >= *latest,
                true,
                "readers see commits in order",
            );
            *latest = found[0].into();
            let keys = backend.range(&key(0), &key(u64::MAX), 1000).len();
            check(
                keys as u64 > *latest,
                true,
                "a range has all earlier commits",
            );
        },
    );
}

/// Each commit writes its version to many rows. If any part appears before another, a reader sees
/// the number go back.
pub(super) fn atomic(backend: &Tested) {
    read_while(
        || (0..30).for_each(|_| backend.stamp()),
        |latest| {
            for stamp in backend.stamps() {
                check(stamp >= *latest, true, "no reader sees a part of a commit");
                *latest = stamp;
            }
        },
    );
}

/// Checks that exactly one of several concurrent commits with the same expected version succeeds.
pub(super) fn racing(backend: &Tested) {
    for _ in 0..20 {
        let expected = backend.version();
        let start = &Barrier::new(4);
        let contenders = [1, 2, 3, 4].map(|offset| expected + offset);
        let commit = move |next: u64| {
            let changes = &[set(
                Table::Entries,
                &next.to_be_bytes(),
                &expected.to_be_bytes(),
            )];
            start.wait();
            match backend.0.commit(Commit {
                expected,
                next,
                changes,
            }) {
                Ok(()) => Some(next),
                Err(StoreError::Conflict) => None,
                Err(error) => {
                    let error = ErrorChain(&error);
                    panic!("a concurrent commit returned another error than a conflict: {error}")
                }
            }
        };

        let results = thread::scope(|scope| {
            contenders
                .map(|next| scope.spawn(move || commit(next)))
                .map(join)
        });
        let winners = Vec::from_iter(results.into_iter().flatten());
        check(
            &winners[..],
            [backend.version()],
            "exactly one commit succeeds",
        );

        // Keys repeat across rounds, so compare the value, which is unique to this round.
        let has_written = |next: &u64| {
            backend.get(Table::Entries, &[&next.to_be_bytes()]) == [some(&expected.to_be_bytes())]
        };
        check(
            Vec::from_iter(contenders.into_iter().filter(has_written)),
            winners,
            "only that commit takes effect",
        );
    }
}

/// Repeats `read` on two threads until `write` has ended. Each thread has a number for the latest
/// commit that it has seen.
fn read_while(write: impl FnOnce() + Send, read: impl Fn(&mut u64) + Sync) {
    thread::scope(|scope| {
        let writer = scope.spawn(write);
        let reader = || {
            let mut latest = 0;
            while !writer.is_finished() {
                read(&mut latest);
            }
        };
        thread::scope(|scope| [(); 2].map(|()| scope.spawn(reader)).map(join));
        join(writer);
    });
}

fn join<T>(thread: ScopedJoinHandle<'_, T>) -> T {
    thread.join().unwrap_or_else(|panic| resume_unwind(panic))
}
