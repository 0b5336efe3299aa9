//! Churn models: when nodes are up and down.

use kad_core::Duration;
use rand_distr::{Exp, Weibull};

use crate::SimRng;

/// The distributions of uptime and downtime.
#[derive(Debug, Clone, PartialEq)]
pub struct Sessions {
    /// How long a node is up.
    pub up: DurationModel,
    /// How long it is down before it comes back.
    pub down: DurationModel,
    /// Whether the same node or a new one comes back.
    pub returns: Returns,
}

/// A distribution of durations.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum DurationModel {
    /// The exponential (memoryless) distribution.
    Exponential {
        /// The mean.
        mean: Duration,
    },
    /// With a shape below 1: many short ones and few very long ones, as measured in file sharing
    /// networks.
    Weibull {
        /// The shape.
        shape: f64,
        /// The scale: 63 % are shorter.
        scale: Duration,
    },
    /// Always the same.
    Fixed(Duration),
}

/// The identity with which a stopped node restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Returns {
    /// The same id, records and saved contacts, like a daemon with a data directory.
    Itself,
    /// A new id and no state, as in Li et al. 2005.
    Stranger,
}

impl Sessions {
    /// Half of all sessions end within two hours and 80 % within eight, as IPFS measured in 2022;
    /// gone for an hour on average.
    #[must_use]
    pub const fn ipfs() -> Self {
        Self {
            up: DurationModel::Weibull {
                shape: 0.607_7,
                scale: Duration::from_secs(13_162),
            },
            down: DurationModel::Exponential {
                mean: Duration::from_secs(3600),
            },
            returns: Returns::Itself,
        }
    }

    /// Exponential sessions; a new node immediately replaces each one that leaves.
    #[must_use]
    pub const fn strangers(mean: Duration) -> Self {
        Self {
            up: DurationModel::Exponential { mean },
            down: DurationModel::Fixed(Duration::from_secs(1)),
            returns: Returns::Stranger,
        }
    }
}

impl DurationModel {
    /// Draws a duration of at least 1 ms.
    pub fn sample(&self, rng: &mut SimRng) -> Duration {
        let seconds = match self {
            // An invalid distribution (a mean of zero) gives zero.
            Self::Exponential { mean } => {
                Exp::new(1.0 / mean.as_secs_f64()).map_or(0.0, |exp| rng.sample(&exp))
            }
            Self::Weibull { shape, scale } => Weibull::new(scale.as_secs_f64(), *shape)
                .map_or(0.0, |weibull| rng.sample(&weibull)),
            Self::Fixed(duration) => duration.as_secs_f64(),
        };
        /// About 100 years, in seconds.
        const MAX_SECONDS: f64 = 3.2e9;
        Duration::from_secs_f64(seconds.clamp(0.001, MAX_SECONDS))
    }

    /// Draws the remainder of a session observed at a random moment. Sessions are weighted by
    /// length, and the moment is uniform within the session.
    pub fn sample_residual(&self, rng: &mut SimRng) -> Duration {
        match self {
            // Memoryless: the remainder has the same distribution.
            Self::Exponential { .. } => self.sample(rng),
            Self::Fixed(duration) => duration.mul_f64(rng.share()),
            Self::Weibull { .. } => {
                // Of many sessions, the one that covers a point of their sum.
                let durations: Vec<_> = (0..RESIDUAL_SAMPLES).map(|_| self.sample(rng)).collect();
                let mut point = durations.iter().sum::<Duration>().mul_f64(rng.share());
                for duration in durations {
                    if point < duration {
                        return (duration - point).max(Duration::from_millis(1));
                    }
                    point -= duration;
                }
                self.sample(rng)
            }
        }
    }
}

/// Sessions from which one is chosen, weighted by length; more change little.
const RESIDUAL_SAMPLES: usize = 64;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn half_of_ipfs_sessions_end_within_2_hours_and_80_percent_within_8() {
        let mut rng = SimRng::new(3);
        let up = Sessions::ipfs().up;
        let durations: Vec<_> = (0..20_000).map(|_| up.sample(&mut rng).as_secs()).collect();
        let within = |hours: u64| {
            durations
                .iter()
                .filter(|&&duration| duration < hours * 3600)
                .count() as f64
                / 20_000.0
        };
        assert!((within(2) - 0.5).abs() < 0.015, "{}", within(2));
        assert!((within(8) - 0.8).abs() < 0.015, "{}", within(8));
    }

    #[test]
    fn residual_session_times_exceed_the_mean_session_duration() {
        let mut rng = SimRng::new(4);
        let up = Sessions::ipfs().up;
        let mean = |mut draw: Box<dyn FnMut() -> Duration>| {
            (0..4000).map(|_| draw().as_secs_f64()).sum::<f64>() / 4000.0
        };
        let mut other = rng.fork();
        let whole = mean(Box::new(move || up.sample(&mut other)));
        let left = mean(Box::new(move || up.sample_residual(&mut rng)));
        // For this shape, mean of the square over twice the mean is 2.07 times the mean; the
        // sampling cuts the tail.
        assert!(left > 1.4 * whole, "{left} of {whole}");
    }
}
