//! Erasure coding: Reed-Solomon parity over the chunks of a stripe.
//!
//! A stripe has up to [`ErasureCode::data`] data chunks and [`ErasureCode::parity`] parity chunks.
//! Any [`ErasureCode::data`] of them restore the others. `docs/apps/protocol.md` defines the
//! code with a formula, and a test here compares the library with it.
//!
//! The library allocates tables of 8 MiB on first use and never frees them.
//!
//! This module does not detect wrong chunks; callers verify them against their keys.

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;
use reed_solomon_simd::engine::DefaultEngine;
use reed_solomon_simd::rate::{
    HighRateDecoder, HighRateEncoder, RateDecoder as _, RateEncoder as _,
};

/// The most data chunks of a stripe. A stripe with missing chunks is held in memory, 64 MiB for 256
/// chunks.
pub const MAX_DATA: u8 = 128;

/// The most parity chunks of a stripe, for the same reasons as [`MAX_DATA`].
pub const MAX_PARITY: u8 = 128;

/// Bytes of each chunk that are encoded at a time; a multiple of the code's blocks of 64 bytes.
///
/// The encoder copies its input. For whole chunks that takes 6 MiB with the default code, which
/// glibc's allocator would then keep for each thread that has encoded a stripe.
const SLICE_BYTES: usize = 4096;

/// An erasure code: `10+6` adds 6 parity chunks to every 10 data chunks.
///
/// ```
/// # mod kad_node { pub use {kad_apps::*, kad_dht::*}; }
/// use kad_node::files::ErasureCode;
///
/// let code: ErasureCode = "10+6".parse()?;
/// assert_eq!((code.data(), code.parity(), code.to_string().as_str()), (10, 6, "10+6"));
/// assert_eq!(code, ErasureCode::new(10, 6)?);
/// assert!("10".parse::<ErasureCode>().is_err());
/// # Ok::<(), kad_node::files::ErasureCodeError>(())
/// ```
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub struct ErasureCode {
    data: u8,
    parity: u8,
}

/// The default erasure code. With 5 replicas of each chunk, a large file takes 6.3 times its size
/// across the network instead of 20 times, and is lost less often (`kad-sim run files`).
pub const DEFAULT_CODE: ErasureCode = match ErasureCode::new(20, 5) {
    Ok(code) => code,
    Err(_) => panic!("the default code is within the limits"),
};

/// The parity of files: an erasure code, or `none`. The default is [`DEFAULT_CODE`].
///
/// Without parity, a chunk is lost with its last replica. Parity adds nothing while each storing
/// node holds every chunk.
///
/// ```
/// # mod kad_node { pub use {kad_apps::*, kad_dht::*}; }
/// use kad_node::files::{ErasureCode, Parity};
///
/// assert_eq!("none".parse(), Ok(Parity::None));
/// assert_eq!("20+5".parse(), Ok(Parity::default()));
/// assert_eq!(Parity::from(ErasureCode::new(4, 2)?).to_string(), "4+2");
/// # Ok::<(), kad_node::files::ErasureCodeError>(())
/// ```
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Parity {
    /// No parity chunks.
    None,
    /// Parity chunks of this code.
    Code(ErasureCode),
}

impl Parity {
    /// The erasure code, if there is parity.
    #[must_use]
    pub const fn code(self) -> Option<ErasureCode> {
        match self {
            Self::None => None,
            Self::Code(code) => Some(code),
        }
    }
}

impl Default for Parity {
    fn default() -> Self {
        Self::Code(DEFAULT_CODE)
    }
}

impl From<ErasureCode> for Parity {
    fn from(code: ErasureCode) -> Self {
        Self::Code(code)
    }
}

impl FromStr for Parity {
    type Err = ErasureCodeError;

    fn from_str(text: &str) -> Result<Self, ErasureCodeError> {
        match text {
            "none" => Ok(Self::None),
            code => code.parse().map(Self::Code),
        }
    }
}

impl fmt::Debug for Parity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl fmt::Display for Parity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Code(code) => code.fmt(f),
        }
    }
}

/// Why a code is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ErasureCodeError {
    /// The text is not two numbers joined by a plus sign.
    #[error("a code is written as DATA+PARITY, such as 10+6")]
    Syntax,
    /// The number of data chunks is out of range.
    #[error("parity needs 1 to {MAX_DATA} data chunks, not {0}")]
    Data(u8),
    /// The number of parity chunks is out of range.
    #[error("parity needs 1 to {MAX_PARITY} parity chunks, not {0}")]
    Parity(u8),
}

impl ErasureCode {
    /// A code with 1 to [`MAX_DATA`] data chunks and 1 to [`MAX_PARITY`] parity chunks per stripe.
    ///
    /// # Errors
    /// [`ErasureCodeError::Data`] or [`ErasureCodeError::Parity`].
    pub const fn new(data: u8, parity: u8) -> Result<Self, ErasureCodeError> {
        if data == 0 || data > MAX_DATA {
            return Err(ErasureCodeError::Data(data));
        }
        if parity == 0 || parity > MAX_PARITY {
            return Err(ErasureCodeError::Parity(parity));
        }
        Ok(Self { data, parity })
    }

    /// Data chunks per stripe. The last stripe of a file may have fewer.
    #[must_use]
    pub const fn data(self) -> u8 {
        self.data
    }

    /// Parity chunks per stripe: the number of chunks that a stripe can lose.
    #[must_use]
    pub const fn parity(self) -> u8 {
        self.parity
    }

    /// The code for a file of this many chunks, from 1. A file that fits into one stripe gets no
    /// more parity chunks than data chunks.
    pub(super) fn for_file(self, chunks: u64) -> Self {
        let chunks = u8::try_from(chunks)
            .ok()
            .filter(|chunks| *chunks <= self.data);
        let parity = chunks.map_or(self.parity, |chunks| chunks.clamp(1, self.parity));
        Self { parity, ..self }
    }

    /// The parity chunks to configure, at least 2. A single parity chunk would be the sum of the
    /// data chunks, so in a stripe of one chunk it would equal that chunk and share its key.
    fn recovery_shards(self) -> usize {
        usize::from(self.parity).max(2)
    }

    /// Computes the parity chunks of a stripe from its data chunks in order.
    pub(super) fn encode(self, data: &[Bytes]) -> Vec<Bytes> {
        let length = shard_length(data.iter().map(Bytes::len).max().unwrap_or_default());
        let data = Vec::from_iter(data.iter().map(|chunk| padded(chunk, length)));
        let encode = || {
            let shards = self.recovery_shards();
            let engine = DefaultEngine::new();
            let mut encoder =
                HighRateEncoder::new(data.len(), shards, length.min(SLICE_BYTES), engine, None)?;
            let mut parity = Vec::from_iter((0..self.parity).map(|_| Vec::with_capacity(length)));
            for start in (0..length).step_by(SLICE_BYTES) {
                let slice = start..length.min(start + SLICE_BYTES);
                encoder.reset(data.len(), shards, slice.len())?;
                for chunk in &data {
                    encoder.add_original_shard(&chunk[slice.clone()])?;
                }
                let encoded = encoder.encode()?;
                for (chunk, shard) in parity.iter_mut().zip(encoded.recovery_iter()) {
                    chunk.extend_from_slice(shard);
                }
            }
            Ok::<_, reed_solomon_simd::Error>(parity.into_iter().map(Bytes::from).collect())
        };
        encode().expect(
            "all shards have the same even length, and an ErasureCode is within the limits of the \
             library",
        )
    }

    /// Restores the missing data chunks of a stripe. Returns each with its position, padded with
    /// zeros to `length`, the length of the parity chunks. `None` if there are fewer chunks than
    /// data chunks in the stripe.
    pub(super) fn restore(
        self,
        data: &[Option<Bytes>],
        parity: &[Option<Bytes>],
        length: usize,
    ) -> Option<Vec<(usize, Bytes)>> {
        let engine = DefaultEngine::new();
        let mut decoder =
            HighRateDecoder::new(data.len(), self.recovery_shards(), length, engine, None).ok()?;
        for (i, chunk) in data.iter().enumerate() {
            if let Some(chunk) = chunk {
                decoder.add_original_shard(i, padded(chunk, length)).ok()?;
            }
        }
        for (i, chunk) in parity.iter().enumerate() {
            if let Some(chunk) = chunk {
                decoder.add_recovery_shard(i, chunk).ok()?;
            }
        }
        let decoded = decoder.decode().ok()?;
        let copy = |(i, chunk)| (i, Bytes::copy_from_slice(chunk));
        Some(decoded.restored_original_iter().map(copy).collect())
    }
}

/// The length of parity chunks, given that of the longest data chunk. The code works on pairs of
/// bytes.
pub(super) const fn shard_length(longest: usize) -> usize {
    longest.next_multiple_of(2)
}

/// Pads the last chunk of a file with zeros; all others have the length of their parity.
fn padded(chunk: &Bytes, length: usize) -> Bytes {
    if chunk.len() >= length {
        return chunk.clone();
    }
    let mut padded = chunk.to_vec();
    padded.resize(length, 0);
    padded.into()
}

impl fmt::Display for ErasureCode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}+{}", self.data, self.parity)
    }
}

impl FromStr for ErasureCode {
    type Err = ErasureCodeError;

    fn from_str(text: &str) -> Result<Self, ErasureCodeError> {
        let number = |digits: &str| digits.parse().map_err(|_| ErasureCodeError::Syntax);
        let (data, parity) = text.split_once('+').ok_or(ErasureCodeError::Syntax)?;
        Self::new(number(data)?, number(parity)?)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::sample::subsequence;

    use super::*;

    /// A simple implementation of GF(2^16): polynomials over GF(2) modulo x^16 + x^5 + x^3 + x^2 +
    /// 1, and the numbers that represent them.
    struct Field {
        /// The element that a number represents.
        element: Vec<u16>,
        /// The number that represents an element.
        number: Vec<u16>,
    }

    /// Bit i of a number represents the i-th of these elements.
    const BASIS: [u16; 16] = [
        0x0001, 0xacca, 0x3c0e, 0x163e, 0xc582, 0xed2e, 0x914c, 0x4012, 0x6c98, 0x10d8, 0x6a72,
        0xb900, 0xfdb8, 0xfb34, 0xff38, 0x991e,
    ];

    impl Field {
        fn new() -> Self {
            let mut field = Self {
                element: vec![0; 1 << 16],
                number: vec![0; 1 << 16],
            };
            for number in 0..=u16::MAX {
                let bits = (0..16).filter(|bit| number >> bit & 1 == 1);
                let element = bits.fold(0, |sum, bit| sum ^ BASIS[bit]);
                field.element[usize::from(number)] = element;
                field.number[usize::from(element)] = number;
            }
            field
        }

        fn multiply(a: u16, b: u16) -> u16 {
            let mut product = 0;
            let mut a = u32::from(a);
            for bit in 0..16 {
                if b >> bit & 1 == 1 {
                    product ^= a as u16;
                }
                a <<= 1;
                if a >> 16 == 1 {
                    a ^= 0x1_002d;
                }
            }
            product
        }

        fn invert(a: u16) -> u16 {
            // By Fermat's little theorem, the inverse is a^(2^16 - 2).
            let mut result = 1;
            let mut square = a;
            for _ in 1..16 {
                square = Self::multiply(square, square);
                result = Self::multiply(result, square);
            }
            result
        }

        /// The factor of data chunk `data` in parity chunk `parity` of `count`, by the formula in
        /// `docs/apps/protocol.md`.
        fn coefficient(&self, data: u16, parity: u16, count: u16) -> u16 {
            let m = count.max(2).next_power_of_two();
            let at = |number: u16| self.element[usize::from(number)];
            let others = (0..m).filter(|other| *other != parity);
            others.fold(1, |product, other| {
                let above = at(m + data) ^ at(other);
                let below = at(parity) ^ at(other);
                Self::multiply(product, Self::multiply(above, Self::invert(below)))
            })
        }

        /// The symbols of a chunk, in the layout of `docs/apps/protocol.md`.
        fn symbols(&self, chunk: &[u8]) -> Vec<u16> {
            let blocks = chunk.chunks(64).flat_map(|block| {
                let (low, high) = block.split_at(block.len() / 2);
                low.iter()
                    .zip(high)
                    .map(|(low, high)| u16::from_le_bytes([*low, *high]))
            });
            blocks
                .map(|number| self.element[usize::from(number)])
                .collect()
        }
    }

    fn noise(seed: usize, length: usize) -> Bytes {
        let mut bytes = vec![0; length];
        blake3::Hasher::new()
            .update(&seed.to_le_bytes())
            .finalize_xof()
            .fill(&mut bytes);
        bytes.into()
    }

    #[test]
    fn parity_matches_the_documented_formula() {
        let field = Field::new();
        for (data, parity, length) in [
            (1, 1, 2),
            (10, 6, 130),
            (3, 9, 64),
            (5, 2, 1),
            (128, 3, 66),
            (2, 128, 6),
            (3, 2, SLICE_BYTES),
            (3, 2, 2 * SLICE_BYTES + 71),
        ] {
            let chunks: Vec<Bytes> = (0..data).map(|i| noise(i, length)).collect();
            let made = ErasureCode::new(data as u8, parity as u8)
                .unwrap()
                .encode(&chunks);
            assert_eq!(made.len(), usize::from(parity));
            let symbols: Vec<_> = chunks
                .iter()
                .map(|chunk| field.symbols(&padded(chunk, shard_length(length))))
                .collect();
            for (j, made) in (0..).zip(made) {
                let mut sum = vec![0; shard_length(length) / 2];
                for (i, symbols) in (0..).zip(&symbols) {
                    let coefficient = field.coefficient(i, j, parity);
                    for (sum, symbol) in sum.iter_mut().zip(symbols) {
                        *sum ^= Field::multiply(coefficient, *symbol);
                    }
                }
                assert_eq!(field.symbols(&made), sum, "{data}+{parity}, chunk {j}");
            }
        }
    }

    #[test]
    fn the_single_chunk_of_a_stripe_differs_from_all_of_its_parity_chunks() {
        let field = Field::new();
        for count in [1, 2, 6, 16, 100, 128] {
            for data in [0, 1, 9, 127] {
                let mut coefficients: Vec<_> = (0..count)
                    .map(|j| field.coefficient(data, j, count))
                    .collect();
                coefficients.push(1);
                coefficients.sort_unstable();
                coefficients.dedup();
                assert_eq!(
                    coefficients.len(),
                    usize::from(count) + 1,
                    "{data} of {count}"
                );
            }
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]
        #[test]
        fn a_10_plus_6_stripe_survives_the_loss_of_any_six_chunks_but_not_of_seven(
            lost in subsequence((0..16).collect::<Vec<usize>>(), 0..=7),
            length in 1_usize..200,
            last in 1_usize..200,
        ) {
            let code = ErasureCode::new(10, 6).unwrap();
            let mut data: Vec<_> = (0..10).map(|i| noise(i, length)).collect();
            data[9].truncate(last);
            let mut found: Vec<_> = data.iter().cloned().chain(code.encode(&data)).map(Some).collect();
            for i in &lost {
                found[*i] = None;
            }
            let (found_data, found_parity) = found.split_at(10);
            match code.restore(found_data, found_parity, shard_length(length)) {
                None => prop_assert_eq!(lost.len(), 7),
                Some(restored) => {
                    prop_assert!(lost.len() < 7);
                    let expected: Vec<_> = lost.iter().copied().filter(|i| *i < 10).collect();
                    prop_assert_eq!(restored.iter().map(|(i, _)| *i).collect::<Vec<_>>(), expected);
                    for (i, chunk) in restored {
                        prop_assert_eq!(chunk, padded(&data[i], shard_length(length)));
                    }
                }
            }
        }
    }

    #[test]
    fn invalid_codes_are_refused_with_the_reason() {
        for text in [
            "", "10", "+", "10+", "+6", "10-6", "10+6+1", "300+1", "-1+2", "a+b",
        ] {
            assert_eq!(
                text.parse::<ErasureCode>(),
                Err(ErasureCodeError::Syntax),
                "{text}"
            );
        }
        assert_eq!("0+6".parse::<ErasureCode>(), Err(ErasureCodeError::Data(0)));
        assert_eq!(
            "129+6".parse::<ErasureCode>(),
            Err(ErasureCodeError::Data(129))
        );
        assert_eq!(
            "10+0".parse::<ErasureCode>(),
            Err(ErasureCodeError::Parity(0))
        );
        assert_eq!(
            "10+129".parse::<ErasureCode>(),
            Err(ErasureCodeError::Parity(129))
        );
        assert!("128+128".parse::<ErasureCode>().is_ok());
    }
}
