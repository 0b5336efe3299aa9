//! Formats times, numbers and tables as text.

use std::fmt::{self, Display};
use std::time::Duration;

use comfy_table::{Table, presets};
use kad_core::UnixTime;

use crate::api::types::{Contact, Mode, Replicas, Timestamp};
use crate::cli::untrusted::Untrusted;
use crate::files::directory::Totals;

/// Aligned columns without borders. Control characters in cells are escaped.
pub(crate) struct Columns(Table);

impl Columns {
    pub(crate) fn new() -> Self {
        let mut table = Table::new();
        table.load_style(presets::NOTHING);
        Self(table)
    }

    pub(crate) fn with_head(head: &[&str]) -> Self {
        let mut columns = Self::new();
        columns.row(head);
        columns
    }

    pub(crate) fn row(&mut self, cells: impl IntoIterator<Item: AsRef<str>>) {
        self.0.add_row(
            cells
                .into_iter()
                .map(|cell| Untrusted(cell.as_ref().as_bytes()).to_string()),
        );
        for column in self.0.column_iter_mut() {
            column.set_padding((0, 2));
        }
    }

    /// Adds a row with a name and its value.
    pub(crate) fn field(&mut self, name: &str, value: impl Display) {
        self.row([name, &value.to_string()]);
    }

    /// Adds a field for each value.
    pub(crate) fn fields(&mut self, name: &str, values: impl IntoIterator<Item: Display>) {
        values.into_iter().for_each(|value| self.field(name, value));
    }
}

impl Display for Columns {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.trim_fmt())
    }
}

/// The head of a column for [`metadata`]; empty if no contact has any.
pub(crate) fn metadata_head<'a>(contacts: impl IntoIterator<Item = &'a Contact>) -> &'static str {
    if contacts
        .into_iter()
        .any(|contact| contact.metadata.is_some())
    {
        "metadata"
    } else {
        ""
    }
}

/// The metadata of a contact if it is a short text, otherwise its size. `--json` has all of it.
pub(crate) fn metadata(contact: &Contact) -> String {
    let Some(metadata) = &contact.metadata else {
        return String::new();
    };
    match &metadata.value {
        Some(text) if text.len() <= 40 => text.clone(),
        _ => {
            let bytes = metadata.to_bytes().unwrap_or_default();
            format!("({})", counted(bytes.len() as u64, "byte"))
        }
    }
}

pub(crate) fn date(time: Timestamp) -> String {
    time.to_string().replace('T', " ").replace('Z', " UTC")
}

/// A date, and the time until then.
pub(crate) fn until(time: Timestamp) -> String {
    format!("{} (in {})", date(time), time_left(time))
}

pub(crate) fn time_left(time: Timestamp) -> String {
    duration(time.0.secs_since(UnixTime::system()))
}

/// Seconds, rounded to the largest unit of which they make about two.
pub(crate) fn duration(seconds: u64) -> String {
    let mut units = [
        (31_557_600, "year"),
        (86_400, "day"),
        (3600, "hour"),
        (60, "minute"),
    ]
    .into_iter();
    let (length, unit) = units
        .find(|(length, _)| seconds >= length * 19 / 10)
        .unwrap_or((1, "second"));
    counted(seconds.saturating_add(length / 2) / length, unit)
}

/// Milliseconds, rounded to microseconds.
pub(crate) fn millis(time: Duration) -> f64 {
    round(time.as_secs_f64() * 1e3)
}

/// A number rounded to three decimals.
pub(crate) fn round(value: f64) -> f64 {
    (value * 1e3).round() / 1e3
}

/// A count with a regular noun: "1 file", "2 files", "2 replicas".
pub(crate) fn counted(count: u64, noun: &str) -> String {
    match noun.strip_suffix('y') {
        _ if count == 1 => format!("1 {noun}"),
        Some(stem) if !stem.ends_with(['a', 'e', 'o', 'u']) => format!("{count} {stem}ies"),
        _ => format!("{count} {noun}s"),
    }
}

pub(crate) fn replicas(replicas: &Replicas) -> String {
    let made = match (replicas.subnets, &replicas.missing) {
        (Some(subnets), _) => format!(
            "{}, in {}",
            replicas.replicas,
            counted(subnets as u64, "subnet")
        ),
        (None, Some(_)) => format!("{} of {}", replicas.replicas, replicas.replication_factor),
        (None, None) => replicas.replicas.to_string(),
    };
    match replicas.pending {
        0 => made,
        pending => format!("{made} ({pending} pending)"),
    }
}

/// The entries of a tree by their kind.
pub(crate) fn contents(totals: Totals) -> String {
    let others = [(totals.directories, "directory"), (totals.links, "link")]
        .into_iter()
        .filter(|(count, _)| *count > 0);
    others.fold(counted(totals.files, "file"), |text, (count, noun)| {
        format!("{text}, {}", counted(count, noun))
    })
}

pub(crate) const fn mode(mode: Mode) -> &'static str {
    match mode {
        Mode::Server => "server",
        Mode::Client => "client",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_and_counts_are_formatted_with_singular_and_plural() {
        assert_eq!(
            [1, 90, 599, 86_399, 604_799].map(duration),
            ["1 second", "90 seconds", "10 minutes", "24 hours", "7 days"]
        );
        assert_eq!(
            [1, 2].map(|count| counted(count, "entry")),
            ["1 entry", "2 entries"]
        );
    }

    #[test]
    fn dates_are_in_utc_and_never_panic() {
        assert_eq!(
            date(Timestamp(UnixTime::from_secs(1_000_000_000))),
            "2001-09-09 01:46:40 UTC"
        );
        assert!(until(Timestamp(UnixTime::from_secs(u64::MAX))).starts_with("9999"));
    }
}
