//! Sizes of trees, derived from the network's parameters and the format of a file.

use kad_core::record::{Content, ReplicaClass};
use kad_core::routing::ID_BYTES;

use super::super::code::ErasureCode;
use super::super::encryption::{self, Commitment};
use super::{HEADER_BYTES, MAX_CHUNK, MAX_LEVEL};

/// The last chunk of an encrypted file is padded to a multiple of this many bytes, which hides the
/// exact size.
const PADDING: u64 = 32 * 1024;

/// The format of a stored file. By default its chunks are plain, without parity, and have all
/// replicas.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Format {
    /// The erasure code, if there is parity.
    pub(crate) code: Option<ErasureCode>,
    /// Commitment to the secret that encrypts the chunks, if they are encrypted.
    pub(crate) commitment: Option<Commitment>,
    /// The replica class of the chunks.
    pub(crate) replicas: ReplicaClass,
}

impl Format {
    /// The content type of the chunks' records.
    pub(crate) const fn chunks(self) -> Content {
        Content::Plain(self.replicas)
    }

    /// Bytes of an index node before its keys.
    pub(super) const fn header(self) -> usize {
        match self.commitment {
            None => HEADER_BYTES,
            Some(_) => HEADER_BYTES + encryption::COMMITMENT_BYTES,
        }
    }
}

/// The largest records of a tree. They follow from the network's parameters, so all nodes of a
/// network agree.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct SizeLimits {
    /// Largest chunk in bytes.
    chunk: u64,
    /// Largest index node in bytes.
    index: u64,
}

impl SizeLimits {
    /// Limits of a network with this largest value in bytes: at most [`MAX_CHUNK`].
    pub(crate) fn of_network(max_value: usize) -> Self {
        let chunk = MAX_CHUNK.min(max_value as u64);
        Self {
            chunk,
            index: chunk,
        }
    }

    /// The sizes of all trees of a format. `None` if an index node cannot hold two children or one
    /// stripe, or if an encrypted chunk has no space for content.
    pub(crate) fn shape(self, format: Format) -> Option<Shape> {
        let fan_out = self.index.saturating_sub(format.header() as u64) / ID_BYTES as u64;
        let (data, parity) = format.code.map_or((1, 0), |code| {
            (u64::from(code.data()), u64::from(code.parity()))
        });
        let shape = Shape {
            format,
            // Reed-Solomon works on pairs of bytes.
            chunk: self.chunk & !1,
            fan_out,
            data,
            parity,
            stripes: fan_out / (data + parity),
        };
        (fan_out >= 2 && shape.stripes > 0 && shape.payload() > 0).then_some(shape)
    }
}

/// The sizes shared by all trees of a network and a format.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Shape {
    pub(crate) format: Format,
    /// Bytes of every chunk but the last: 1 to [`MAX_CHUNK`].
    pub(crate) chunk: u64,
    /// Most children of an index node above level 1.
    fan_out: u64,
    /// Data chunks of a full stripe; 1 if the file is not erasure-coded.
    pub(crate) data: u64,
    /// Parity chunks of every stripe; 0 if the file is not erasure-coded.
    pub(crate) parity: u64,
    /// Stripes of a full index node of level 1.
    pub(crate) stripes: u64,
}

impl Shape {
    /// Bytes of file content in a full chunk: all, less the authentication tag if it is encrypted.
    pub(crate) const fn payload(self) -> u64 {
        match self.format.commitment {
            Some(_) => self.chunk.saturating_sub(encryption::TAG_BYTES as u64),
            None => self.chunk,
        }
    }

    /// The length of the last chunk of an encrypted file, if its content, end mark and tag have
    /// this many bytes.
    pub(crate) fn padded(self, length: u64) -> u64 {
        length.next_multiple_of(PADDING).min(self.chunk)
    }

    /// Most children of an index node of a level.
    pub(crate) const fn max_children(self, level: u8) -> u64 {
        match level {
            0 | 1 => self.stripes * (self.data + self.parity),
            _ => self.fan_out,
        }
    }

    /// Bytes of the data chunks below a full node of a level; level 0 is a chunk. Saturates at
    /// `u64::MAX`.
    pub(super) fn capacity(self, level: u8) -> u64 {
        let Some(above) = level.checked_sub(1) else {
            return self.chunk;
        };
        let leaf = self.chunk.saturating_mul(self.stripes * self.data);
        leaf.saturating_mul(self.fan_out.saturating_pow(u32::from(above)))
    }

    /// Number of children of a node with this total, parity chunks included.
    pub(crate) fn children(self, level: u8, total: u64) -> u64 {
        match level {
            0 | 1 => {
                let chunks = total.div_ceil(self.chunk);
                chunks + chunks.div_ceil(self.data) * self.parity
            }
            _ => total.div_ceil(self.capacity(level - 1)),
        }
    }

    /// Number of index nodes of a tree with this total.
    pub(crate) fn index_nodes(self, total: u64) -> u64 {
        let per_level = (1..=MAX_LEVEL).map(|level| total.div_ceil(self.capacity(level)));
        let below_root: u64 = per_level.filter(|nodes| *nodes > 1).sum();
        below_root + 1
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use super::super::MAX_CHILDREN;
    use super::*;

    /// Limits for small trees: chunks of `chunk` bytes, and `fan_out` children per index node.
    pub(crate) fn limits(chunk: u64, fan_out: u64) -> SizeLimits {
        SizeLimits {
            chunk,
            index: HEADER_BYTES as u64 + fan_out * ID_BYTES as u64,
        }
    }

    /// The shape of plain files within such limits.
    pub(crate) fn shape(chunk: u64, fan_out: u64) -> Shape {
        limits(chunk, fan_out).shape(Format::default()).unwrap()
    }

    fn of_network(max_value: usize) -> Option<Shape> {
        SizeLimits::of_network(max_value).shape(Format::default())
    }

    #[test]
    fn the_largest_value_of_the_network_determines_the_shape() {
        let usual = of_network(256 * 1024).unwrap();
        assert_eq!(usual, shape(MAX_CHUNK, MAX_CHILDREN));
        assert!(
            usual.capacity(MAX_LEVEL) > 1 << 59,
            "the capacity of the highest level does not overflow"
        );
        assert_eq!(of_network(1024), Some(shape(1024, 31)));
        assert_eq!(of_network(HEADER_BYTES + 2 * ID_BYTES), Some(shape(78, 2)));
        assert_eq!(of_network(HEADER_BYTES + 2 * ID_BYTES - 1), None);
        assert_eq!(shape(u64::MAX, 3).capacity(4), u64::MAX);
    }

    #[test]
    fn codes_and_encryption_reduce_the_keys_that_fit_into_an_index_node() {
        let commitment = Some(Commitment([7; encryption::COMMITMENT_BYTES]));
        let code = Some(ErasureCode::new(10, 6).unwrap());

        let erasure_coded = SizeLimits::of_network(256 * 1024)
            .shape(Format {
                code,
                ..Format::default()
            })
            .unwrap();
        assert_eq!(
            (
                erasure_coded.stripes,
                erasure_coded.max_children(1),
                erasure_coded.max_children(2)
            ),
            (511, 8176, 8191)
        );
        assert_eq!(
            (erasure_coded.chunk, erasure_coded.payload()),
            (262_144, 262_144)
        );
        assert_eq!(erasure_coded.capacity(1), 5110 * 262_144);

        let both = SizeLimits::of_network(256 * 1024)
            .shape(Format {
                code,
                commitment,
                ..Format::default()
            })
            .unwrap();
        assert_eq!((both.payload(), both.max_children(2)), (262_128, 8189));

        let widest = Some(ErasureCode::new(128, 128).unwrap());
        let widest = SizeLimits::of_network(256 * 1024)
            .shape(Format {
                code: widest,
                commitment,
                ..Format::default()
            })
            .unwrap();
        assert_eq!(widest.stripes, 31);
        assert!(widest.capacity(MAX_LEVEL) > 1 << 57);

        // Chunk lengths are even, and an index node must hold a whole stripe.
        let odd = SizeLimits::of_network(1023)
            .shape(Format {
                code,
                ..Format::default()
            })
            .unwrap();
        assert_eq!((odd.chunk, odd.stripes), (1022, 1));
        assert_eq!(
            SizeLimits::of_network(HEADER_BYTES + 16 * ID_BYTES - 1).shape(Format {
                code,
                ..Format::default()
            }),
            None
        );
    }

    #[test]
    fn the_size_of_an_encrypted_file_is_known_to_32_kib() {
        let commitment = Some(Commitment([7; encryption::COMMITMENT_BYTES]));
        let format = Format {
            commitment,
            ..Format::default()
        };
        let shape = SizeLimits::of_network(256 * 1024).shape(format).unwrap();
        for (size, total) in [
            (0, 32_768),
            (32_751, 32_768),
            (32_752, 65_536),
            (262_127, 262_144),
            (262_128, 294_912),
        ] {
            let last = shape.padded(size % shape.payload() + encryption::OVERHEAD_OF_LAST_CHUNK);
            assert_eq!(size / shape.payload() * shape.chunk + last, total);
        }
    }

    #[test]
    fn a_level_1_node_lists_its_data_chunks_and_the_parity_of_each_stripe() {
        let code = ErasureCode::new(3, 2);
        let format = Format {
            code: code.ok(),
            commitment: None,
            ..Format::default()
        };
        let shape = SizeLimits {
            chunk: 10,
            index: (HEADER_BYTES + 11 * ID_BYTES) as u64,
        }
        .shape(format)
        .unwrap();
        assert_eq!(
            (shape.stripes, shape.max_children(1), shape.max_children(2)),
            (2, 10, 11)
        );
        for (total, children) in [(1, 3), (10, 3), (11, 4), (30, 5), (31, 8), (60, 10)] {
            assert_eq!(shape.children(1, total), children, "{total}");
        }
        assert_eq!((shape.children(2, 61), shape.capacity(2)), (2, 660));
    }
}
