//! Checks of index nodes, stripes and encrypted chunks, for the target `file` of `tests/fuzz`.
//!
//! An input describes the records of a file, with the root last:
//!
//! ```text
//!   max-value:1  encrypted:1  ( lost:1  content:1  length:1  value… )…
//! ```
//!
//! A fuzzer cannot compute hashes, so an index node names an earlier record by a placeholder: 31
//! bytes of `#` and the number of the record.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use kad_core::Key;
use kad_core::record::{Content, immutable_key};
use kad_core::routing::ID_BYTES;
use zeroize::Zeroizing;

use super::encryption::{Cipher, SaltedSecret, Secret, TAG_BYTES};
use super::faulty::Map;
use super::tree::SizeLimits;
use super::{
    ErasureCode, GetFileOptions, OpenFile, Plan, Progress, PutFileOptions, Reference, get, put,
};

/// Limits the work for a tree that names the same records many times.
const MAX_BYTES: u64 = 16 * 1024;

const PLACEHOLDER: [u8; ID_BYTES - 1] = [b'#'; ID_BYTES - 1];

fn secret() -> SaltedSecret {
    SaltedSecret {
        secret: Secret::from_bytes(Zeroizing::new([1; 32])),
        salt: [2; 32],
    }
}

fn plan(max_value: u8) -> Plan {
    Plan {
        limits: SizeLimits::of_network(max_value.into()),
        parallel: 4,
        retry_delay: Duration::ZERO,
    }
}

/// Fetches the file that the input describes, with and without its lost records. Returns whether
/// both succeed.
///
/// # Panics
/// If a download exceeds or misreports its size, or if parity restores other bytes than those that
/// were lost.
pub async fn check_file(input: &[u8]) -> bool {
    let &[max_value, encrypted, ref records @ ..] = input else {
        return false;
    };
    let complete = Map::default();
    let lossy = Map::default();
    let mut rest = records;
    let mut keys = Vec::<Key>::new();
    while let &[lost, content, length, ref tail @ ..] = rest
        && let Some(content) = Content::from_u8(content)
        && let Some((value, tail)) = tail.split_at_checked(length.min(max_value).into())
    {
        let mut value = value.to_vec();
        for field in value.rchunks_exact_mut(ID_BYTES) {
            if field.starts_with(&PLACEHOLDER)
                && let Some(key) = keys.get(usize::from(field[ID_BYTES - 1]))
            {
                field.copy_from_slice(&key.to_bytes());
            }
        }
        let key = immutable_key(content, &value);
        if lost & 1 == 0 {
            lossy.replace(key, content, value.clone());
        }
        complete.replace(key, content, value);
        keys.push(key);
        rest = tail;
    }
    let Some(&key) = keys.last() else {
        return false;
    };
    let secret = (encrypted & 1 == 1).then(|| secret().secret);
    let plan = plan(max_value);
    let file = Reference { key, secret };
    let whole = fetch(&complete, plan, &file).await;
    let restored = fetch(&lossy, plan, &file).await;
    let Some((whole, restored)) = whole.zip(restored) else {
        return false;
    };
    assert_eq!(whole, restored);
    true
}

async fn fetch(map: &Map, plan: Plan, file: &Reference) -> Option<Vec<u8>> {
    let mut sink = Vec::new();
    let mut last = Progress::default();
    let options = GetFileOptions::default().max_bytes(MAX_BYTES);
    let file = OpenFile::open(map.clone(), plan, Arc::default(), file)
        .await
        .ok()?;
    let fetched = get::write(&file, &mut sink, options, |progress| last = progress).await;
    let written = sink.len() as u64;
    assert!(written <= MAX_BYTES);
    assert_eq!((fetched.ok()?.bytes, last.total), (written, Some(written)));
    Some(sink)
}

/// Decrypts the bytes as a last chunk: unchanged, and after encrypting them without padding, as a
/// publisher could.
///
/// # Panics
/// If a forged chunk or invalid padding is accepted, or valid padding is not.
pub fn check_chunk(bytes: &[u8]) {
    let cipher = Cipher::new(&secret());
    assert_eq!(cipher.decrypt(u64::MAX, true, bytes), None);
    let mut chunk = BytesMut::from(bytes);
    // A payload of this length has no space for the padding.
    cipher.encrypt(u64::MAX, true, bytes.len() + TAG_BYTES, &mut chunk);
    let mut unpadded = bytes;
    while let [content @ .., 0] = unpadded {
        unpadded = content;
    }
    assert_eq!(
        cipher.decrypt(u64::MAX, true, &chunk).as_deref(),
        unpadded.strip_suffix(&[0x80])
    );
}

/// Valid inputs of [`check_file`]: files of up to two levels in each format. Erasure-coded files
/// of several chunks lack one.
///
/// # Panics
/// If a file cannot be stored.
pub async fn seeds() -> Vec<Vec<u8>> {
    const MAX_VALUE: u8 = 206;
    let mut seeds = Vec::new();
    for length in [200, 300, 1000] {
        for code in [None, ErasureCode::new(2, 1).ok()] {
            for secret in [None, Some(secret())] {
                let mut seed = vec![MAX_VALUE, secret.is_some().into()];
                let map = Map::default();
                let options = PutFileOptions::default()
                    .parity(code.map_or(super::Parity::None, super::Parity::Code));
                let bytes: Vec<u8> = (0..=250).cycle().take(length).collect();
                let stored = put::store(&map, plan(MAX_VALUE), options, secret, &bytes[..], |_| ());
                stored.await.expect("the map has no faults");
                seed.extend(describe(map, code.is_some() && length > MAX_VALUE.into()));
                seeds.push(seed);
            }
        }
    }
    seeds
}

fn describe(map: Map, loses_chunk: bool) -> Vec<u8> {
    let mut records = Vec::from_iter(map.values.lock().expect("no thread has panicked").drain());
    // Chunks come first, then index nodes by their level.
    records.sort_by_key(|(key, (content, value))| {
        ((*content == Content::Index).then(|| value[1]), *key)
    });
    let mut input = Vec::new();
    for (number, (_, (content, value))) in records.iter().enumerate() {
        let mut value = value.to_vec();
        for field in value.rchunks_exact_mut(ID_BYTES) {
            if let Some(child) = records.iter().position(|(key, _)| key.to_bytes() == *field) {
                field.copy_from_slice(&[&PLACEHOLDER[..], &[child as u8]].concat());
            }
        }
        input.extend([
            (loses_chunk && number == 0).into(),
            content.to_u8(),
            value.len() as u8,
        ]);
        input.extend(value);
    }
    input
}
