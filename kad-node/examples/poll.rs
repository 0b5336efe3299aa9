//! The daemon of `docs/tutorial.md`: the whole `kad-node` CLI, with a record type for votes.
//!
//! `cargo run -p kad-node --example poll -- run --network poll` starts a node.

use std::process::ExitCode;
use std::time::Duration;

use kad_node::cli::Daemon;
use kad_node::{Checked, PublicKey, RecordType, RecordTypeId, Subkey, UnixTime, topic_key};

fn main() -> ExitCode {
    Daemon::new("poll", env!("CARGO_PKG_VERSION"))
        .record_type(Votes)
        .run()
}

const MINUTE: Duration = Duration::from_secs(60);

/// Votes under the name of their poll. Each voter has one vote, which only that voter can change.
pub(crate) struct Votes;

impl RecordType for Votes {
    const ID: RecordTypeId = RecordTypeId::new(16);

    fn check(&self, poll: &[u8], vote: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        let (voter, rest) = vote.split_first_chunk().ok_or("no public key")?;
        let (signature, rest) = rest.split_first_chunk().ok_or("no signature")?;
        let (time, choice) = rest.split_first_chunk().ok_or("no time")?;
        if !PublicKey::from_bytes(*voter).verifies(&signed_bytes(poll, time, choice), signature) {
            return Err("invalid signature");
        }

        let seconds = u64::from_be_bytes(*time);
        if UnixTime::from_secs(seconds) > now + 10 * MINUTE {
            return Err("the vote is dated in the future");
        }
        let expiry = UnixTime::from_secs(seconds) + 60 * MINUTE;
        Ok(Checked::until(expiry)
            .subkey(Subkey::of(voter))
            .version(seconds))
    }
}

/// The signature covers the application and the poll, so that a vote is valid nowhere else.
pub(crate) fn signed_bytes(poll: &[u8], time: &[u8; 8], choice: &[u8]) -> Vec<u8> {
    [
        b"example.org/poll/1".as_slice(),
        &topic_key(poll).to_bytes(),
        time,
        choice,
    ]
    .concat()
}
