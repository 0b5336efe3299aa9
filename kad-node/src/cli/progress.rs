//! Progress on standard error, if that is a terminal.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

use crate::cli::output::is_quiet;

/// The shortest interval between two lines that report progress without a bar.
pub(crate) const NOTICE_INTERVAL: Duration = Duration::from_secs(5);

/// Interval of the animation of a spinner.
const TICK: Duration = Duration::from_millis(120);

const BYTES: &str = "{msg} {wide_bar} {decimal_bytes} of {decimal_total_bytes} \
    ({decimal_bytes_per_sec}, {eta} left)";
const BYTES_SO_FAR: &str = "{spinner} {msg}: {decimal_bytes} ({decimal_bytes_per_sec})";

/// A progress bar, or a spinner if the total is unknown. Disappears when dropped.
#[derive(Debug)]
pub(crate) struct Progress(ProgressBar);

impl Progress {
    /// A task of unknown length.
    pub(crate) fn waiting(label: &'static str) -> Self {
        Self::spinner(label, "{spinner} {msg}")
    }

    /// The nodes of a crawl, whose total grows as it runs.
    pub(crate) fn nodes(label: &'static str) -> Self {
        Self::spinner(label, "{spinner} {msg}: {pos} of {len} nodes found so far")
    }

    pub(crate) fn items(label: &'static str, total: usize) -> Self {
        let template = "{msg} {wide_bar} {pos} of {len} ({eta} left)";
        Self::bar(label, total as u64, template)
    }

    pub(crate) fn bytes(label: &'static str, total: Option<u64>) -> Self {
        match total {
            Some(total) => Self::bar(label, total, BYTES),
            None => Self::spinner(label, BYTES_SO_FAR),
        }
    }

    pub(crate) fn hidden() -> Self {
        Self(ProgressBar::hidden())
    }

    fn spinner(label: &'static str, template: &str) -> Self {
        if is_quiet() {
            return Self::hidden();
        }
        let spinner = Self(ProgressBar::new_spinner().with_message(label));
        spinner.style(template);
        spinner.0.enable_steady_tick(TICK);
        spinner
    }

    fn bar(label: &'static str, total: u64, template: &str) -> Self {
        if is_quiet() {
            return Self::hidden();
        }
        let bar = Self(ProgressBar::new(total).with_message(label));
        bar.style(template);
        bar
    }

    fn style(&self, template: &str) {
        if let Ok(style) = ProgressStyle::with_template(template) {
            self.0.set_style(style);
        }
    }

    pub(crate) fn is_hidden(&self) -> bool {
        self.0.is_hidden()
    }

    /// A function with which another task adds bytes.
    pub(crate) fn counter(&self) -> impl Fn(usize) + use<> {
        let bar = self.0.clone();
        move |bytes| bar.inc(bytes as u64)
    }

    pub(crate) fn set_count(&self, done: usize, total: usize) {
        self.0.set_length(total as u64);
        self.0.set_position(done as u64);
    }

    /// Sets the number of bytes done, and their total once it is known.
    pub(crate) fn set_bytes(&self, bytes: u64, total: Option<u64>) {
        if total.is_some() && self.0.length() != total {
            self.0.set_length(total.unwrap_or_default());
            self.style(BYTES);
        }
        self.0.set_position(bytes);
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}

/// Runs `work` to its end, and meanwhile `display`, which may end earlier.
pub(crate) async fn alongside<T>(
    work: impl Future<Output = T>,
    display: impl Future<Output = ()>,
) -> T {
    let mut work = std::pin::pin!(work);
    tokio::select! {
        result = &mut work => result,
        () = display => work.await,
    }
}
