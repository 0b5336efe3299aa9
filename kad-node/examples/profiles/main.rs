//! A daemon for profiles that an Ethereum wallet signs: the whole `kad-node` CLI, with one record type.
//!
//! `npm start` in this directory runs a network of these daemons, and serves the pages that use it.

use std::process::ExitCode;
use std::time::{Duration, UNIX_EPOCH};

use k256::ecdsa::{RecoveryId, Signature, VerifyingKey};
use kad_node::cli::Daemon;
use kad_node::{Checked, RecordType, RecordTypeId, UnixTime};
use sha3::{Digest as _, Keccak256};

fn main() -> ExitCode {
    Daemon::new("profiles", env!("CARGO_PKG_VERSION"))
        .record_type(Profiles)
        .run()
}

// The first lines of the messages. They name the application and the version of the format, so that a
// signature for another purpose is never a valid profile.
const PUBLISH_FOR_A_YEAR: &str = "Publish this profile for 1 year on example.org/profiles/1";
const PUBLISH_FOR_A_DAY: &str = "Publish this profile for 24 hours on example.org/profiles/1";
const DELETE: &str = "Delete my profile on example.org/profiles/1";

const DAY: Duration = Duration::from_hours(24);
const YEAR: Duration = Duration::from_hours(365 * 24);

/// How far a profile may be dated in the future. Such a profile blocks updates until its date.
const MAX_CLOCK_OFFSET: Duration = Duration::from_mins(10);

const MAX_MESSAGE_BYTES: usize = 1024;

/// Profiles under their Ethereum address, as lowercase text. `web/profile.js` has the same rules.
///
/// The value is a signature of 65 bytes, followed by the message that the wallet shows to its user.
struct Profiles;

impl RecordType for Profiles {
    const ID: RecordTypeId = RecordTypeId::new(16);

    /// A gateway can keep a profile alive beyond the maximum TTL, for as long as its message says.
    const HAS_HORIZON: bool = true;

    fn check(&self, key: &[u8], value: &[u8], now: UnixTime) -> Result<Checked, &'static str> {
        let (signature, message) = value.split_first_chunk().ok_or("no signature")?;
        let profile = Profile::parse(message).ok_or("malformed profile")?;
        if profile.address.as_bytes() != key {
            return Err("the profile belongs to another address");
        }

        let issued = UnixTime::from_secs(profile.issued_millis / 1000);
        if issued > now + MAX_CLOCK_OFFSET {
            return Err("the profile is dated in the future");
        }
        if recover_signer(message, signature).as_deref() != Some(profile.address) {
            return Err("invalid signature");
        }

        // The version and the horizon come from the signed time, so a replay can neither replace a
        // newer profile nor prolong an old profile.
        let checked = Checked::until(issued + profile.validity).version(profile.issued_millis);
        if profile.is_deletion {
            return Ok(checked.deletion());
        }
        Ok(checked)
    }
}

/// The fields of a message that the daemon needs.
struct Profile<'a> {
    address: &'a str,
    /// Milliseconds since the Unix epoch.
    issued_millis: u64,
    validity: Duration,
    is_deletion: bool,
}

impl<'a> Profile<'a> {
    fn parse(message: &'a [u8]) -> Option<Self> {
        if message.len() > MAX_MESSAGE_BYTES {
            return None;
        }
        let lines: Vec<&str> = str::from_utf8(message).ok()?.split('\n').collect();
        let [heading, "", ref fields @ .., address, issued] = lines[..] else {
            return None;
        };

        let has_fields = matches!(
            fields,
            [name, status] if name.starts_with("Name: ") && status.starts_with("Status: ")
        );
        let validity = match heading {
            PUBLISH_FOR_A_YEAR if has_fields => YEAR,
            PUBLISH_FOR_A_DAY if has_fields => DAY,
            // A deletion has to outlast every earlier profile.
            DELETE if fields.is_empty() => YEAR,
            _ => return None,
        };
        Some(Self {
            address: address.strip_prefix("Address: ")?,
            issued_millis: parse_millis(issued.strip_prefix("Issued: ")?)?,
            validity,
            is_deletion: heading == DELETE,
        })
    }
}

/// Accepts only the format of JavaScript's `toISOString`, so that daemons and pages agree.
fn parse_millis(text: &str) -> Option<u64> {
    let time = humantime::parse_rfc3339(text).ok()?;
    if humantime::format_rfc3339_millis(time).to_string() != text {
        return None;
    }
    let since_epoch = time.duration_since(UNIX_EPOCH).ok()?;
    since_epoch.as_millis().try_into().ok()
}

/// The address that has signed a message with `personal_sign` (EIP-191).
///
/// Anyone can rewrite a signature with another `v` or the negated `s`, which would be a second record
/// of the same version. So `v` must be 27 or 28, and k256 accepts only the lower `s` (EIP-2).
fn recover_signer(message: &[u8], signature: &[u8; 65]) -> Option<String> {
    let [r_and_s @ .., v @ (27 | 28)] = signature else {
        return None;
    };
    let signature = Signature::from_slice(r_and_s).ok()?;
    let recovery_id = RecoveryId::from_byte(v - 27)?;
    let hash = hash_message(message);
    let public_key = VerifyingKey::recover_from_prehash(&hash, &signature, recovery_id).ok()?;

    // An address is the last 20 bytes of the hash of the coordinates, which follow a tag byte.
    let point = public_key.to_encoded_point(false);
    let digits = format!("{:x}", Keccak256::digest(&point.as_bytes()[1..]));
    Some(format!("0x{}", &digits[24..]))
}

/// The hash that `personal_sign` signs.
fn hash_message(message: &[u8]) -> [u8; 32] {
    Keccak256::new()
        .chain_update(format!("\x19Ethereum Signed Message:\n{}", message.len()))
        .chain_update(message)
        .finalize()
        .into()
}

#[cfg(test)]
mod tests {
    use k256::ecdsa::SigningKey;

    use super::*;

    const ADDRESS: &str = "0x7e5f4552091a69125d5dfcb7b8c2659029395bdf";
    const MESSAGE: &str = "\
Publish this profile for 24 hours on example.org/profiles/1

Name: Ada
Status: In a café
Address: 0x7e5f4552091a69125d5dfcb7b8c2659029395bdf
Issued: 2027-01-01T00:00:00.250Z";
    const ISSUED: UnixTime = UnixTime::from_secs(1_798_761_600);

    /// The result of viem's `signMessage` with the private key 1.
    const R_AND_S: &str = "d607de235133e0dec257f31f220f872521e73f3b9eac1fe8151e9838136ec869\
                           05e17828644c26e7d872ebc0a15fa77194b0df2bc4f25573a09b215d6d20df9c";
    const V: u8 = 27;

    fn signature() -> Signature {
        R_AND_S.parse().unwrap()
    }

    fn value(signature: Signature, v: u8, message: &str) -> Vec<u8> {
        [&signature.to_bytes()[..], &[v], message.as_bytes()].concat()
    }

    /// The value of a message that the owner of [`ADDRESS`] has signed.
    fn signed(message: &str) -> Vec<u8> {
        let mut secret = [0; 32];
        secret[31] = 1;
        let key = SigningKey::from_slice(&secret).unwrap();
        let hash = hash_message(message.as_bytes());
        let (signature, recovery_id) = key.sign_prehash_recoverable(&hash).unwrap();
        value(signature, 27 + recovery_id.to_byte(), message)
    }

    fn check(value: &[u8]) -> Result<Checked, &'static str> {
        Profiles.check(ADDRESS.as_bytes(), value, ISSUED)
    }

    #[test]
    fn a_profile_that_viem_has_signed_is_valid_for_a_day() {
        let expected = Checked::until(ISSUED + DAY).version(1_798_761_600_250);
        assert_eq!(check(&value(signature(), V, MESSAGE)), Ok(expected));
    }

    #[test]
    fn a_profile_and_a_deletion_are_valid_for_a_year() {
        let expected = Checked::until(ISSUED + YEAR).version(1_798_761_600_250);
        let profile = MESSAGE.replace("24 hours", "1 year");
        assert_eq!(check(&signed(&profile)), Ok(expected));

        let with_fields = MESSAGE.replace(PUBLISH_FOR_A_DAY, DELETE);
        let deletion = with_fields.replace("Name: Ada\nStatus: In a café\n", "");
        assert_eq!(check(&signed(&deletion)), Ok(expected.deletion()));

        let without_fields = deletion.replace(DELETE, PUBLISH_FOR_A_YEAR);
        for mixed in [with_fields, without_fields] {
            assert_eq!(check(&signed(&mixed)), Err("malformed profile"));
        }
    }

    #[test]
    fn a_profile_is_invalid_under_another_address() {
        let other = ADDRESS.replace('7', "8");
        let result = Profiles.check(other.as_bytes(), &value(signature(), V, MESSAGE), ISSUED);
        assert_eq!(result, Err("the profile belongs to another address"));
    }

    #[test]
    fn a_changed_message_is_invalid() {
        for (from, to, reason) in [
            ("Ada", "Eve", "invalid signature"),
            ("24 hours", "1 year", "invalid signature"),
            ("T00:00", "T00:11", "the profile is dated in the future"),
            ("profiles/1", "profiles/2", "malformed profile"),
            ("Ada", "Ada\nStatus: Away", "malformed profile"),
            (".250Z", ".25Z", "malformed profile"),
        ] {
            let changed = value(signature(), V, &MESSAGE.replace(from, to));
            assert_eq!(check(&changed), Err(reason), "{to}");
        }
    }

    #[test]
    fn a_signature_has_only_one_valid_form() {
        let (r, s) = signature().split_scalars();
        let negated = Signature::from_scalars(r, -s).unwrap();
        for (rewritten, v) in [(negated, 27), (negated, 28), (signature(), V - 27)] {
            let result = check(&value(rewritten, v, MESSAGE));
            assert_eq!(result, Err("invalid signature"));
        }
    }
}
