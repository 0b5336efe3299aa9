//! A connection that several tasks share. One of them replaces it when it has ended.

use std::sync::atomic::{AtomicU64, Ordering};

use tokio::sync::Mutex;

#[derive(Debug)]
pub(super) struct SharedConnection<C> {
    state: Mutex<State<C>>,
    /// Failed attempts. If this increases while a task waits for the lock, the task shares that failure.
    failures: AtomicU64,
}

#[derive(Debug)]
struct State<C> {
    connection: C,
    /// Number of connections before this one.
    generation: u64,
    /// The error of the last failed attempt.
    last_error: String,
}

impl<C: Clone> SharedConnection<C> {
    pub(super) fn new(connection: C) -> Self {
        Self {
            state: Mutex::new(State {
                connection,
                generation: 0,
                last_error: String::new(),
            }),
            failures: AtomicU64::default(),
        }
    }

    /// The connection and its generation. If `ended` returns a reason, `reconnect` makes a new one. Only one task tries
    /// at a time, and its error is returned to all tasks that waited for it, so that none waits for several attempts.
    pub(super) async fn get<E, Reconnect>(
        &self,
        ended: impl FnOnce(&C, u64) -> Option<E>,
        reconnect: impl FnOnce(E) -> Reconnect,
    ) -> Result<(C, u64), String>
    where
        Reconnect: Future<Output = Result<C, String>>,
    {
        let failures = self.failures.load(Ordering::Acquire);
        let mut state = self.state.lock().await;
        if let Some(end) = ended(&state.connection, state.generation) {
            if self.failures.load(Ordering::Acquire) != failures {
                return Err(state.last_error.clone());
            }
            match reconnect(end).await {
                Ok(connection) => (state.connection, state.generation) = (connection, state.generation + 1),
                Err(error) => {
                    state.last_error.clone_from(&error);
                    self.failures.fetch_add(1, Ordering::Release);
                    return Err(error);
                }
            }
        }
        Ok((state.connection.clone(), state.generation))
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::time::{Instant, sleep};

    use super::*;

    const LONG: Duration = Duration::from_secs(10);

    #[tokio::test(start_paused = true)]
    async fn tasks_that_wait_for_an_attempt_share_its_error() {
        let (shared, attempts) = (SharedConnection::new(0), Cell::new(0));
        let attempt = async |()| {
            attempts.set(attempts.get() + 1);
            sleep(LONG).await;
            Err(format!("attempt {}", attempts.get()))
        };
        let started_at = Instant::now();
        let outcomes = join_all((0..64).map(|_| shared.get(|_, _| Some(()), attempt))).await;
        assert!(
            outcomes
                .iter()
                .all(|outcome| *outcome == Err("attempt 1".to_owned()))
        );
        assert_eq!((attempts.get(), started_at.elapsed()), (1, LONG));
        // A later task tries again.
        assert_eq!(
            shared.get(|_, _| Some(()), attempt).await,
            Err("attempt 2".to_owned())
        );
    }

    #[tokio::test(start_paused = true)]
    async fn tasks_that_wait_for_an_attempt_share_its_connection() {
        let shared = SharedConnection::new(0);
        let attempt = async |()| {
            sleep(LONG).await;
            Ok(1)
        };
        let started_at = Instant::now();
        let outcomes =
            join_all((0..64).map(|_| shared.get(|connection, _| (*connection == 0).then_some(()), attempt)))
                .await;
        assert!(outcomes.iter().all(|outcome| *outcome == Ok((1, 1))));
        assert_eq!(started_at.elapsed(), LONG);
    }
}
