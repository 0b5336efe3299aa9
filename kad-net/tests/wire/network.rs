//! The network that all messages of these tests belong to.

use std::fmt;
use std::net::SocketAddr;

use kad_core::{
    Address, Checked, Duration, NetworkId, Parameters, RecordType, RecordTypeId, Rules, Subkey,
    UnixTime,
};
use kad_net::WireAddress;
use kad_net::wire::body::{BodyReader, BodyWriter};
use kad_net::wire::{
    Codec, DecodeError, EncodeAddress, EncodeError, Scope, read_sockets, write_sockets,
};

/// When all of this happens.
pub(crate) const NOW: UnixTime = UnixTime::from_secs(1_800_000_000);

/// An address of several sockets, as QUIC has them.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(crate) struct Sockets(pub(crate) Vec<SocketAddr>);

impl fmt::Display for Sockets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}", self.0)
    }
}

impl Address for Sockets {}

impl EncodeAddress for Sockets {
    fn encode(&self, body: &mut BodyWriter) -> Result<(), EncodeError> {
        write_sockets(body, &self.0)
    }

    fn decode(body: &mut BodyReader<'_>, scope: Scope) -> Result<Option<Self>, DecodeError> {
        let sockets: Vec<_> = read_sockets(body, scope)?.collect();
        Ok((!sockets.is_empty()).then_some(Self(sockets)))
    }
}

impl WireAddress for Sockets {
    fn from_sockets(sockets: &[SocketAddr]) -> Option<Self> {
        Some(Self(sockets.to_vec()))
    }

    fn sockets(&self) -> &[SocketAddr] {
        &self.0
    }
}

pub(crate) fn rules() -> Rules {
    let parameters = Parameters::default();
    let mut rules = Rules::new(NetworkId::new("nautilus", &parameters), &parameters);
    assert!(rules.types.insert(Tags));
    assert!(rules.types.insert(Notes));
    rules
}

/// A type of the test vectors: any value is its own subkey, and lasts for a day.
pub(crate) struct Tags;

impl RecordType for Tags {
    const ID: RecordTypeId = RecordTypeId::new(16);

    fn check(&self, _: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        Ok(Checked::until(now + Duration::from_secs(86_400)).subkey(Subkey::of(value)))
    }
}

/// The type of the test vectors that has horizons. A value is a version, a horizon and a text. An
/// empty text is a deletion.
pub(crate) struct Notes;

impl Notes {
    pub(crate) fn value(version: u64, horizon: UnixTime, text: &[u8]) -> Vec<u8> {
        [
            &version.to_be_bytes(),
            &horizon.as_secs().to_be_bytes(),
            text,
        ]
        .concat()
    }
}

impl RecordType for Notes {
    const ID: RecordTypeId = RecordTypeId::new(17);
    const HAS_HORIZON: bool = true;

    fn check(&self, _: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        let (version, rest) = value.split_first_chunk().ok_or("no version")?;
        let (horizon, text) = rest.split_first_chunk().ok_or("no horizon")?;
        let horizon = UnixTime::from_secs(u64::from_be_bytes(*horizon));
        if horizon <= now {
            return Err("the horizon has passed");
        }

        let checked = Checked::until(horizon).version(u64::from_be_bytes(*version));
        Ok(if text.is_empty() {
            checked.deletion()
        } else {
            checked
        })
    }
}

pub(crate) fn codec() -> Codec {
    Codec::new(rules(), Scope::Any)
}
