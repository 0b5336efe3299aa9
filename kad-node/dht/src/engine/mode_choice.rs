//! How the policy and the reachability of a node decide its mode.

use kad_net::nat::reachability::{Mode, ModePolicy};

/// The two inputs of the mode.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ModeChoice {
    pub(crate) policy: ModePolicy,
    /// The mode for [`ModePolicy::Auto`]. With a transport without detection, all nodes are reachable.
    pub(crate) detected: Mode,
}

impl ModeChoice {
    pub(crate) const fn mode(self) -> Mode {
        match self.policy {
            ModePolicy::Client => Mode::Client,
            ModePolicy::Server => Mode::Server,
            ModePolicy::Auto => self.detected,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configured_mode_overrides_the_transport() {
        for detected in [Mode::Client, Mode::Server] {
            let mode = |policy| ModeChoice { policy, detected }.mode();
            assert_eq!(mode(ModePolicy::Auto), detected);
            assert_eq!(mode(ModePolicy::Server), Mode::Server);
            assert_eq!(mode(ModePolicy::Client), Mode::Client);
        }
    }
}
