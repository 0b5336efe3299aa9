//! The values of `--bootstrap`: `[ID@]HOST:PORT` or `mainline:PUBLIC_KEY`.

use std::fmt;
use std::str::FromStr;

use crate::{Peer, PublicKey};

/// The prefix of the public key of a node whose addresses are read from the Mainline DHT.
const MAINLINE_PREFIX: &str = "mainline:";

/// A bootstrap node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Bootstrap {
    Address(Peer),
    Mainline(PublicKey),
}

impl FromStr for Bootstrap {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        // A host may be called `mainline`.
        match text
            .strip_prefix(MAINLINE_PREFIX)
            .filter(|rest| rest.parse::<u16>().is_err())
        {
            Some(key) => key.parse().map(Self::Mainline).map_err(|_| {
                format!(
                    "'{text}' is not mainline:PUBLIC_KEY; give the 64 hexadecimal digits that \
                         'kad-node run --mainline' prints"
                )
            }),
            None => text.parse().map(Self::Address),
        }
    }
}

impl fmt::Display for Bootstrap {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(peer) => peer.fmt(f),
            Self::Mainline(key) => write!(f, "{MAINLINE_PREFIX}{key}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_key_is_distinguished_from_a_port() {
        let parse = |text: &str| text.parse::<Bootstrap>();
        let key = PublicKey::from_bytes([0xab; 32]);
        assert_eq!(
            parse(&format!("mainline:{key}")),
            Ok(Bootstrap::Mainline(key))
        );
        assert!(matches!(parse("mainline:4000"), Ok(Bootstrap::Address(_))));
        assert!(
            parse("mainline:abab")
                .unwrap_err()
                .contains("64 hexadecimal digits")
        );
    }
}
