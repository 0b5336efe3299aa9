//! Limits the memory of large answers that wait for their peers to read them.

use std::collections::BTreeMap;

use kad_core::limits::{Source, eviction_victim};
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Answers of more than 64 KiB that wait at a time: at most 68 MiB, and four times the streams of a
/// connection. Full: the subnet with the most answers loses its newest answer, which has
/// made the least progress. Its request is refused as busy.
const MAX_WAITING: usize = 256;

/// The large answers that are being sent.
#[derive(Default)]
pub(super) struct WaitingAnswers(Mutex<Inner>);

#[derive(Default)]
struct Inner {
    /// Answers so far; the number of the next answer.
    counter: u64,
    /// The recipient of each answer. Dropping the sender evicts the answer.
    answers: BTreeMap<u64, (Source, oneshot::Sender<()>)>,
}

/// The entry of one answer, until it is dropped.
pub(super) struct WaitingAnswer<'a> {
    all: &'a WaitingAnswers,
    number: u64,
    evicted: oneshot::Receiver<()>,
}

impl WaitingAnswers {
    /// Adds an answer, which may evict any answer, including itself.
    pub(super) fn add(&self, recipient: Source) -> WaitingAnswer<'_> {
        let (sender, evicted) = oneshot::channel();
        let mut inner = self.0.lock();
        let number = inner.counter;
        inner.counter += 1;
        inner.answers.insert(number, (recipient, sender));
        if inner.answers.len() > MAX_WAITING {
            let answers = inner.answers.iter();
            let ranked = answers.map(|(&number, &(recipient, _))| (number, recipient, number));
            if let Some(victim) = eviction_victim(ranked) {
                inner.answers.remove(&victim);
            }
        }
        WaitingAnswer {
            all: self,
            number,
            evicted,
        }
    }
}

impl WaitingAnswer<'_> {
    /// Resolves when the answer has to make space for another answer.
    pub(super) async fn evicted(mut self) {
        // The sender is only ever dropped.
        let _ = (&mut self.evicted).await;
    }
}

impl Drop for WaitingAnswer<'_> {
    fn drop(&mut self) {
        self.all.0.lock().answers.remove(&self.number);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn is_evicted(answer: WaitingAnswer<'_>) -> bool {
        answer.evicted().now_or_never().is_some()
    }

    #[test]
    fn the_subnet_with_the_most_answers_loses_its_newest_answer() {
        let flooder = Source::of_host([8, 1, 0, 1].into());
        let reader = Source::of_host([8, 2, 0, 1].into());
        let all = WaitingAnswers::default();
        let mut flood = Vec::from_iter((0..MAX_WAITING).map(|_| all.add(flooder)));
        assert!(is_evicted(all.add(flooder)));

        assert!(!is_evicted(all.add(reader)));
        assert!(is_evicted(flood.pop().unwrap()));
        assert!(!flood.into_iter().any(is_evicted));
        assert!(all.0.lock().answers.is_empty());
    }
}
