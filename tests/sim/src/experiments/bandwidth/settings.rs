//! The settings of the core that experiment 5 tries.

use std::fmt;

use kad_core::{Config, Duration};

/// Parameters of the core that trade bytes for latency and success; everything else has its
/// default.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Setting {
    /// Results of a lookup, which is what an answer has and a quarter more.
    pub(super) k: usize,
    /// Requests in flight.
    pub(super) alpha: usize,
    /// Contacts of a bucket, and of the neighbourhood.
    pub(super) bucket: usize,
    /// The refresh interval of idle buckets in minutes.
    pub(super) refresh: u64,
}

/// Ordered by increasing cost; the last is the default configuration.
pub(super) const SETTINGS: &[Setting] = &[
    Setting::new(3, 1, 8),
    Setting::new(4, 2, 8),
    Setting::new(4, 2, 16),
    Setting::new(5, 2, 16),
    Setting::new(4, 3, 24),
    Setting::new(8, 3, 20),
    Setting::new(8, 3, 20).refresh(15),
    Setting::new(20, 3, 20),
];

impl Setting {
    const fn new(k: usize, alpha: usize, bucket: usize) -> Self {
        Self {
            k,
            alpha,
            bucket,
            refresh: 60,
        }
    }

    const fn refresh(self, refresh: u64) -> Self {
        Self { refresh, ..self }
    }

    pub(super) fn config(&self) -> Config {
        let mut config = Config::default();
        config.k = self.k;
        config.alpha = self.alpha;
        config.table.bucket_size = self.bucket;
        config.table.neighbourhood = self.bucket;
        config.refresh_interval = Duration::from_secs(60 * self.refresh);
        config
    }
}

impl fmt::Display for Setting {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self {
            k,
            alpha,
            bucket,
            refresh,
        } = self;
        write!(
            f,
            "k {k}, alpha {alpha}, buckets of {bucket}, refresh {refresh} min"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_setting_is_the_default() {
        let last = SETTINGS.last().expect("there are some").config();
        let default = Config::default();
        assert_eq!(
            (last.k, last.alpha, last.refresh_interval),
            (default.k, default.alpha, default.refresh_interval)
        );
        assert_eq!(last.table, default.table);
    }
}
