//! Encryption of chunks: without the secret of a file, its chunks can be neither read nor forged.
//!
//! The content is padded with one byte 0x80 and zeros until its last chunk has a multiple of
//! 32 KiB, so holders do not learn the exact length. Each chunk is encrypted for its position with
//! the STREAM construction (Hoang, Reyhanitabar, Rogaway and Vizár, "Online
//! Authenticated-Encryption and its Nonce-Reuse Misuse-Resistance", 2015):
//!
//! ```text
//!   nonce = "nautilus file 1" ‖ chunk number, 8 bytes, big-endian ‖ 1 for the last chunk, else 0
//!   chunk = XChaCha20-Poly1305(key of the file, nonce, no associated data, content) ‖ tag, 16 bytes
//! ```
//!
//! So decryption detects chunks that are reordered, removed from the end or appended: they have
//! another nonce. Each file has a random salt, and its key is derived from the secret and the salt.
//! So no pair of key and nonce occurs twice, however many files have one secret. Callers cannot
//! choose the salt.

use std::fmt;

use bytes::BytesMut;
use chacha20poly1305::aead::{AeadInOut as _, KeyInit as _};
use chacha20poly1305::{Tag, XChaCha20Poly1305, XNonce};
use kad_dht::unstable::Environment;
use zeroize::Zeroizing;

/// Length of a secret in bytes: 256 bits.
const SECRET_BYTES: usize = 32;

/// Length of the authentication tag of a chunk, in bytes.
pub(super) const TAG_BYTES: usize = 16;

/// Bytes of the last chunk besides its content and the zeros: the end mark and the tag.
pub(super) const OVERHEAD_OF_LAST_CHUNK: u64 = 1 + TAG_BYTES as u64;

/// Length of the salt of a file in bytes.
const SALT_BYTES: usize = 32;

/// Length of a commitment in bytes: the salt and a hash.
pub(super) const COMMITMENT_BYTES: usize = SALT_BYTES + blake3::OUT_LEN;

/// The beginning of every nonce.
const NONCE_PREFIX: [u8; 15] = *b"nautilus file 1";

const KEY_CONTEXT: &str = "nautilus-kad 2026-11 file seal key";
const COMMITMENT_CONTEXT: &str = "nautilus-kad 2026-11 file seal commitment";

/// The first byte of the padding after the content.
const PADDING_MARKER: u8 = 0x80;

/// Encrypts and decrypts any number of files. The network never sees it. Its text has 64
/// hexadecimal digits.
///
/// It is erased from memory when it is dropped, and `Debug` does not print it;
/// [`reveal`](Self::reveal) does.
#[derive(Clone)]
pub struct Secret(Zeroizing<[u8; SECRET_BYTES]>);

/// The salt of a file and a hash of its secret and salt, stored in its index nodes. It reveals
/// whether a secret belongs to the file, but not whether two files have the same secret. It also
/// makes the secret unique, which authentication tags do not guarantee.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Commitment(pub(super) [u8; COMMITMENT_BYTES]);

impl Secret {
    /// Generates a secret from the operating system's entropy.
    ///
    /// # Panics
    /// If the operating system provides no random bytes.
    #[must_use]
    pub fn generate() -> Self {
        Self::random(&Environment::default())
    }

    /// The secret of a new file, which depends on the seed in a simulation.
    pub(super) fn random(environment: &Environment) -> Self {
        let mut secret = Zeroizing::new([0; SECRET_BYTES]);
        environment.fill(secret.as_mut());
        Self(secret)
    }

    pub(super) const fn from_bytes(secret: Zeroizing<[u8; SECRET_BYTES]>) -> Self {
        Self(secret)
    }

    pub(super) fn bytes(&self) -> &[u8; SECRET_BYTES] {
        &self.0
    }
}

/// A secret with the salt of one file.
#[derive(Clone)]
pub(super) struct SaltedSecret {
    pub(super) secret: Secret,
    pub(super) salt: [u8; SALT_BYTES],
}

impl SaltedSecret {
    /// Draws the salt of a new file.
    pub(super) fn new(secret: Secret, environment: &Environment) -> Self {
        Self {
            secret,
            salt: environment.random(),
        }
    }

    /// The commitment in the index nodes of the file.
    pub(super) fn commitment(&self) -> Commitment {
        let mut commitment = [0; COMMITMENT_BYTES];
        commitment[..SALT_BYTES].copy_from_slice(&self.salt);
        commitment[SALT_BYTES..].copy_from_slice(self.derive(COMMITMENT_CONTEXT).as_ref());
        Commitment(commitment)
    }

    fn derive(&self, context: &str) -> Zeroizing<[u8; blake3::OUT_LEN]> {
        let material = Zeroizing::new([&self.secret.0[..], &self.salt].concat());
        Zeroizing::new(blake3::derive_key(context, &material))
    }
}

impl Commitment {
    /// The cipher of the file; `None` if the file has another secret.
    pub(super) fn open(&self, secret: &Secret) -> Option<Cipher> {
        let salted = SaltedSecret {
            secret: secret.clone(),
            salt: *self.0.first_chunk()?,
        };
        (salted.commitment() == *self).then(|| Cipher::new(&salted))
    }
}

/// Compares in constant time.
impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        blake3::Hash::from_bytes(*self.0) == blake3::Hash::from_bytes(*other.0)
    }
}

impl Eq for Secret {}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

/// Encrypts and decrypts the chunks of one file.
pub(super) struct Cipher(XChaCha20Poly1305);

impl fmt::Debug for Cipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Cipher(..)")
    }
}

impl Cipher {
    pub(super) fn new(secret: &SaltedSecret) -> Self {
        let key = secret.derive(KEY_CONTEXT);
        Self(XChaCha20Poly1305::new(&(*key).into()))
    }

    /// Encrypts the content of a chunk in place. The last chunk is padded to `padded` bytes with
    /// its tag, which must leave space for the end mark.
    pub(super) fn encrypt(&self, chunk: u64, last: bool, padded: usize, content: &mut BytesMut) {
        if last {
            content.extend([PADDING_MARKER]);
            content.resize(padded - TAG_BYTES, 0);
        }
        let tag = self
            .0
            .encrypt_inout_detached(&nonce(chunk, last), b"", content.as_mut().into())
            .expect("a chunk is far shorter than the limit of the cipher");
        content.extend_from_slice(&tag);
    }

    /// Decrypts a chunk. `None` if it was not encrypted with this secret for this position.
    pub(super) fn decrypt(&self, chunk: u64, last: bool, encrypted: &[u8]) -> Option<Vec<u8>> {
        let (content, tag) = encrypted.split_last_chunk::<TAG_BYTES>()?;
        let mut content = content.to_vec();
        self.0
            .decrypt_inout_detached(
                &nonce(chunk, last),
                b"",
                content.as_mut_slice().into(),
                &Tag::from(*tag),
            )
            .ok()?;
        if last {
            let end = content.iter().rposition(|byte| *byte != 0)?;
            if content[end] != PADDING_MARKER {
                return None;
            }
            content.truncate(end);
        }
        Some(content)
    }
}

fn nonce(chunk: u64, last: bool) -> XNonce {
    let mut nonce = [0; 24];
    let (prefix, position) = nonce.split_at_mut(NONCE_PREFIX.len());
    prefix.copy_from_slice(&NONCE_PREFIX);
    position[..8].copy_from_slice(&chunk.to_be_bytes());
    position[8] = u8::from(last);
    nonce.into()
}

#[cfg(test)]
pub(super) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// A predictable secret and salt.
    pub(crate) fn secret(byte: u8) -> SaltedSecret {
        SaltedSecret {
            secret: Secret(Zeroizing::new([byte; SECRET_BYTES])),
            salt: [6; SALT_BYTES],
        }
    }

    fn encrypted(secret_byte: u8, chunk: u64, last: bool, content: &[u8]) -> Vec<u8> {
        let mut bytes = BytesMut::from(content);
        Cipher::new(&secret(secret_byte)).encrypt(chunk, last, 64 + TAG_BYTES, &mut bytes);
        bytes.to_vec()
    }

    #[test]
    fn secrets_are_unique_and_debug_does_not_print_them() {
        let secret = Secret::generate();
        assert_eq!(
            format!("{secret:?} {:?}", Cipher::new(&self::secret(1))),
            "Secret(..) Cipher(..)"
        );
        assert!(secret != Secret::generate() && secret == secret.clone());
    }

    #[test]
    fn the_last_chunk_has_the_same_length_whatever_its_content() {
        for length in [0, 1, 62, 63] {
            let content = vec![PADDING_MARKER; length];
            let encrypted = encrypted(1, 7, true, &content);
            assert_eq!(encrypted.len(), 64 + TAG_BYTES);
            assert_eq!(
                Cipher::new(&secret(1)).decrypt(7, true, &encrypted),
                Some(content)
            );
        }
        let mut unpadded = BytesMut::from(&[0; 64][..]);
        let cipher = Cipher::new(&secret(1));
        cipher.encrypt(7, false, 64, &mut unpadded);
        assert_eq!(cipher.decrypt(7, false, &unpadded), Some(vec![0; 64]));
        let tag =
            cipher
                .0
                .encrypt_inout_detached(&nonce(7, true), b"", (&mut unpadded[..64]).into());
        unpadded.truncate(64);
        unpadded.extend_from_slice(&tag.unwrap());
        assert_eq!(
            cipher.decrypt(7, true, &unpadded),
            None,
            "the padding must begin with its mark"
        );
    }

    proptest! {
        #[test]
        fn a_chunk_is_decrypted_only_with_its_secret_and_position(
            content in prop::collection::vec(any::<u8>(), 64),
            position in (0_u64..4, any::<bool>(), 0_u8..3),
            other in (0_u64..4, any::<bool>(), 0_u8..3),
        ) {
            let (chunk, last, key) = position;
            let content = &content[..if last { 63 } else { 64 }];
            let encrypted = encrypted(key, chunk, last, content);
            let opened = Cipher::new(&secret(other.2)).decrypt(other.0, other.1, &encrypted);
            prop_assert_eq!(opened, (position == other).then(|| content.to_vec()));
        }

        #[test]
        fn every_flipped_bit_and_every_other_length_is_detected(
            content in prop::collection::vec(any::<u8>(), 0..64),
            bit in 0_usize..(64 + TAG_BYTES) * 8,
            length in 0_usize..64 + TAG_BYTES,
        ) {
            let cipher = Cipher::new(&secret(1));
            let mut encrypted = encrypted(1, 3, true, &content);
            prop_assert_eq!(cipher.decrypt(3, true, &encrypted[..length]), None);
            encrypted.push(0);
            prop_assert_eq!(cipher.decrypt(3, true, &encrypted), None);
            encrypted.pop();
            encrypted[bit / 8] ^= 1 << (bit % 8);
            prop_assert_eq!(cipher.decrypt(3, true, &encrypted), None);
        }
    }
}
