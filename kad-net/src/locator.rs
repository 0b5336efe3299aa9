//! The part of an address by which a transport dials a key.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use kad_core::wire::{MAX_LOCATOR_BYTES, Scope};

/// The flags and the length of the name.
const HEADER_BYTES: usize = 2;

/// The routes may lead to private hosts.
const FLAG_ANY_SCOPE: u8 = 1;

/// Begins the text of a locator. No host name and no IP address has this character.
pub const LOCATOR_SIGN: char = '~';

/// The name by which a transport knows a peer, such as an iroh `EndpointId` or a libp2p `PeerId`, and
/// the routes to it, such as its relays. Nodes pass on both without reading them. Cheap to clone.
///
/// ```text
///   flags:1  length:1  name  routes…
/// ```
#[derive(Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Locator(Arc<[u8]>);

impl Locator {
    /// Most bytes of the name and the routes together.
    pub const MAX_BYTES: usize = MAX_LOCATOR_BYTES - HEADER_BYTES;

    /// A locator whose routes may lead to any host; `None` if the name is empty, or both parts have more
    /// than [`MAX_BYTES`](Self::MAX_BYTES).
    #[must_use]
    pub fn new(name: &[u8], routes: &[u8]) -> Option<Self> {
        let header = [FLAG_ANY_SCOPE, name.len().try_into().ok()?];
        Self::from_bytes(&[&header, name, routes].concat())
    }

    /// Reads what [`as_bytes`](Self::as_bytes) has returned.
    #[must_use]
    pub fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (&[_, length], rest) = bytes.split_first_chunk::<HEADER_BYTES>()?;
        let has_name = (1..=rest.len()).contains(&usize::from(length));
        (has_name && rest.len() <= Self::MAX_BYTES).then(|| Self(bytes.into()))
    }

    /// The encoding in an address.
    #[must_use]
    pub fn as_bytes(&self) -> &[u8] {
        &self.0
    }

    /// The name of the peer.
    #[must_use]
    pub fn name(&self) -> &[u8] {
        self.parts().0
    }

    /// The routes to the peer. Any peer may have made them up, so dial only the hosts within the
    /// [`scope`](Self::scope).
    #[must_use]
    pub fn routes(&self) -> &[u8] {
        self.parts().1
    }

    /// The hosts that may be dialled. It is global once a public peer has passed on the locator, so that
    /// such a peer cannot direct a node at its local network.
    #[must_use]
    pub fn scope(&self) -> Scope {
        if self.0[0] & FLAG_ANY_SCOPE == 0 {
            Scope::Global
        } else {
            Scope::Any
        }
    }

    /// Narrows the [`scope`](Self::scope). Nothing widens it again.
    #[must_use]
    pub fn within(mut self, scope: Scope) -> Self {
        if scope == Scope::Global && self.scope() == Scope::Any {
            Arc::make_mut(&mut self.0)[0] &= !FLAG_ANY_SCOPE;
        }
        self
    }

    fn parts(&self) -> (&[u8], &[u8]) {
        self.0[HEADER_BYTES..].split_at(self.0[1].into())
    }
}

/// [`LOCATOR_SIGN`], and the bytes in base64url.
impl fmt::Display for Locator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{LOCATOR_SIGN}{}", URL_SAFE_NO_PAD.encode(&self.0))
    }
}

impl fmt::Debug for Locator {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// The text is not that of a [`Locator`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the locator is damaged or incomplete")]
#[non_exhaustive]
pub struct ParseLocatorError;

impl FromStr for Locator {
    type Err = ParseLocatorError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let digits = text.strip_prefix(LOCATOR_SIGN).ok_or(ParseLocatorError)?;
        let bytes = URL_SAFE_NO_PAD.decode(digits).ok();
        let locator = bytes.as_deref().and_then(Self::from_bytes);
        locator.ok_or(ParseLocatorError)
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn a_locator_within_the_limit_keeps_its_parts(name in vec(any::<u8>(), 0..300), routes in vec(any::<u8>(), 0..100)) {
            let fits = !name.is_empty() && name.len() + routes.len() <= Locator::MAX_BYTES;
            let locator = Locator::new(&name, &routes);
            prop_assert_eq!(locator.is_some(), fits);

            for locator in locator.into_iter().flat_map(|it| [it.clone().within(Scope::Global), it]) {
                prop_assert_eq!((locator.name(), locator.routes()), (&name[..], &routes[..]));
                prop_assert_eq!(locator.to_string().parse(), Ok(locator));
            }
        }

        #[test]
        fn any_bytes_are_refused_or_have_a_name(bytes in vec(any::<u8>(), 0..220)) {
            prop_assert!(Locator::from_bytes(&bytes).is_none_or(|locator| !locator.name().is_empty()));
        }
    }

    #[test]
    fn a_scope_only_narrows() {
        let any = Locator::new(b"key", b"relay").unwrap();
        let global = any.clone().within(Scope::Global);
        assert_eq!((any.scope(), global.scope()), (Scope::Any, Scope::Global));
        assert_eq!(global.clone().within(Scope::Any), global);
    }
}
