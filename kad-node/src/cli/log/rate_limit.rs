//! Limits how often one message is logged, so that neither peers nor clients can fill the disk.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tracing::callsite::Identifier;
use tracing::{Event, Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::layer::Context;

/// The lines of one message in one [`WINDOW`]: enough for a line about each peer of a quorum.
const MAX_LINES: u64 = 50;

const WINDOW: Duration = Duration::from_secs(60);

/// Drops the events of a call site beyond [`MAX_LINES`] per [`WINDOW`]. DEBUG and TRACE have no
/// limit, as their reader needs every line.
#[derive(Default)]
pub(super) struct RateLimit {
    /// The start of the current window, and its events. The program has a fixed number of call sites.
    windows: Mutex<HashMap<Identifier, (Instant, u64)>>,
}

impl RateLimit {
    /// Counts an event, and returns its number in the window of its call site, from 1.
    fn count(&self, callsite: Identifier, now: Instant) -> u64 {
        let mut windows = self.windows.lock();
        let (start, events) = windows.entry(callsite).or_insert((now, 0));
        if now.duration_since(*start) >= WINDOW {
            *start = now;
            *events = 0;
        }
        *events += 1;
        *events
    }
}

impl<S: Subscriber> Layer<S> for RateLimit {
    fn event_enabled(&self, event: &Event<'_>, _: Context<'_, S>) -> bool {
        let metadata = event.metadata();
        if *metadata.level() > Level::INFO {
            return true;
        }

        let number = self.count(metadata.callsite(), Instant::now());
        if number == MAX_LINES + 1 {
            tracing::warn!(
                source = metadata.target(),
                "a message has been logged {MAX_LINES} times, and is omitted for up to a minute"
            );
        }
        number <= MAX_LINES
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_message_is_counted_separately_and_anew_in_each_window() {
        let first =
            tracing::callsite!(name: "first", kind: tracing::metadata::Kind::EVENT, fields:);
        let second =
            tracing::callsite!(name: "second", kind: tracing::metadata::Kind::EVENT, fields:);
        let limit = RateLimit::default();
        let start = Instant::now();

        assert_eq!(limit.count(Identifier(first), start), 1);
        assert_eq!(limit.count(Identifier(first), start + WINDOW / 2), 2);
        assert_eq!(limit.count(Identifier(second), start + WINDOW / 2), 1);
        assert_eq!(limit.count(Identifier(first), start + WINDOW), 1);
        assert_eq!(limit.count(Identifier(second), start + WINDOW), 2);
    }
}
