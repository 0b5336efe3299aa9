//! Encoding and validation of a single index node.

use bytes::Bytes;
use kad_core::Key;
use kad_core::record::ReplicaClass;
use kad_core::routing::ID_BYTES;

use super::super::code::ErasureCode;
use super::super::encryption::{COMMITMENT_BYTES, Commitment};
use super::{Format, HEADER_BYTES, IndexError, MAX_LEVEL, Shape, SizeLimits};

const VERSION: u8 = 3;
/// The only encryption scheme, STREAM.
const STREAM: u8 = 1;

/// An index node whose fields are consistent with each other.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Index {
    pub(super) level: u8,
    pub(super) total: u64,
    pub(super) shape: Shape,
    /// Keys of the children: at least one, at most [`Shape::max_children`].
    keys: Bytes,
}

impl Index {
    /// Parses a node for any position in a tree.
    pub(super) fn parse(bytes: &Bytes, limits: SizeLimits) -> Result<Self, IndexError> {
        let short = || IndexError::Length(bytes.len());
        let (header, rest) = bytes
            .split_first_chunk::<HEADER_BYTES>()
            .ok_or_else(short)?;
        let [version, level, total @ .., data, parity, scheme, replicas] = *header;
        let total = u64::from_be_bytes(total);
        if version != VERSION {
            return Err(IndexError::Version(version));
        }

        let code = match (data, parity) {
            (0, 0) => None,
            _ => Some(
                ErasureCode::new(data, parity).map_err(|_| IndexError::Code { data, parity })?,
            ),
        };
        let commitment = match scheme {
            0 => None,
            STREAM => Some(Commitment(
                *rest.first_chunk::<COMMITMENT_BYTES>().ok_or_else(short)?,
            )),
            other => return Err(IndexError::Encryption(other)),
        };
        let replicas = ReplicaClass::PLACED.get(usize::from(replicas)).copied();
        let format = Format {
            code,
            commitment,
            replicas: replicas.ok_or(IndexError::Replicas(header[HEADER_BYTES - 1]))?,
        };

        if level == 0 || level > MAX_LEVEL {
            return Err(IndexError::Level(level));
        }
        let shape = limits.shape(format).ok_or(IndexError::MaxValueTooSmall)?;

        // The total size must fit into a subtree of this level. In an encrypted file, the last
        // chunk must also have a padded length.
        if total == 0
            || total > shape.capacity(level)
            || (format.commitment.is_some()
                && shape.padded(total % shape.chunk) != total % shape.chunk)
        {
            return Err(IndexError::Total { total, level });
        }

        // The rest of the node lists its children, whose number follows from the level and the
        // size.
        let keys = bytes.slice(format.header()..);
        if !keys.len().is_multiple_of(ID_BYTES) {
            return Err(short());
        }
        let found = (keys.len() / ID_BYTES) as u64;
        let expected = shape.children(level, total);
        if found != expected {
            return Err(IndexError::Children { found, expected });
        }

        Ok(Self {
            level,
            total,
            shape,
            keys,
        })
    }

    /// Parses a root, which must have the lowest level that its total fits into. A plain file of
    /// one chunk has no index node.
    pub(super) fn parse_root(bytes: &Bytes, limits: SizeLimits) -> Result<Self, IndexError> {
        let root = Self::parse(bytes, limits)?;
        let total = root.total;
        let level = root.level;
        let shape = root.shape;
        let fits_lower_level = total <= shape.capacity(level - 1);
        // The single chunk of an encrypted file has a root, which holds the commitment.
        if fits_lower_level && !(level == 1 && shape.format.commitment.is_some()) {
            return Err(IndexError::Total { total, level });
        }
        Ok(root)
    }

    /// Parses a node for a position below a root of this shape.
    pub(super) fn parse_at(
        bytes: &Bytes,
        level: u8,
        total: u64,
        limits: SizeLimits,
        shape: Shape,
    ) -> Result<Self, IndexError> {
        let node = Self::parse(bytes, limits)?;
        if node.shape.format != shape.format {
            return Err(IndexError::OtherFormat);
        }
        if node.level != level {
            return Err(IndexError::OtherLevel {
                found: node.level,
                expected: level,
            });
        }
        if node.total != total {
            return Err(IndexError::OtherTotal {
                found: node.total,
                expected: total,
            });
        }
        Ok(node)
    }

    pub(super) fn key(&self, position: u64) -> Option<Key> {
        let start = usize::try_from(position).ok()?.checked_mul(ID_BYTES)?;
        let key = self.keys.get(start..)?.first_chunk()?;
        Some(Key::from_bytes(*key))
    }

    /// The key of a child node and the bytes of the data chunks below it, or `None` after the last
    /// child. Only for levels above 1.
    pub(super) fn child(&self, position: u64) -> Option<(Key, u64)> {
        let key = self.key(position)?;
        let full = self.shape.capacity(self.level - 1);
        let rest = self.total.checked_sub(full.checked_mul(position)?)?;
        Some((key, rest.min(full)))
    }

    pub(super) fn write(format: Format, level: u8, total: u64, keys: &[u8]) -> Bytes {
        let mut bytes = Vec::with_capacity(format.header() + keys.len());
        bytes.extend([VERSION, level]);
        bytes.extend(total.to_be_bytes());
        bytes.extend(
            format
                .code
                .map_or([0, 0], |code| [code.data(), code.parity()]),
        );
        bytes.extend([
            if format.commitment.is_some() {
                STREAM
            } else {
                0
            },
            format.replicas.to_u8(),
        ]);
        bytes.extend(format.commitment.iter().flat_map(|commitment| commitment.0));
        bytes.extend(keys);
        bytes.into()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::super::shape::tests::{limits, shape};
    use super::super::{MAX_CHILDREN, MAX_CHUNK};
    use super::*;

    fn keys(children: u8) -> Vec<u8> {
        (0..children).flat_map(|child| [child; ID_BYTES]).collect()
    }

    fn node(level: u8, total: u64, children: u8) -> Bytes {
        Index::write(Format::default(), level, total, &keys(children))
    }

    fn changed(node: &Bytes, at: usize, to: u8) -> Bytes {
        let mut bytes = node.to_vec();
        bytes[at] = to;
        bytes.into()
    }

    #[test]
    fn an_index_node_has_the_documented_layout() {
        let bytes = node(2, 0x0102_0304, 2);
        let header = [3, 2, 0, 0, 0, 0, 1, 2, 3, 4, 0, 0, 0, 0];
        assert_eq!(bytes[..HEADER_BYTES], header);
        assert_eq!(
            bytes[HEADER_BYTES..],
            [[0; ID_BYTES], [1; ID_BYTES]].concat()
        );
        assert_eq!(MAX_CHILDREN, 8191);
        let largest = HEADER_BYTES as u64 + MAX_CHILDREN * ID_BYTES as u64;
        assert!(largest <= MAX_CHUNK && largest + ID_BYTES as u64 > MAX_CHUNK);
    }

    #[test]
    fn the_code_and_the_commitment_of_a_file_precede_the_keys() {
        let format = Format {
            code: ErasureCode::new(10, 6).ok(),
            commitment: Some(Commitment([9; COMMITMENT_BYTES])),
            replicas: ReplicaClass::Chunk,
        };
        let bytes = Index::write(format, 1, 0x0102_0304, &keys(2));
        let header = [3, 1, 0, 0, 0, 0, 1, 2, 3, 4, 10, 6, 1, 1];
        assert_eq!(bytes[..14], header);
        assert_eq!(bytes[14..78], [9; 64]);
        assert_eq!(bytes[78..], keys(2));
        let erasure_coded = Index::write(
            Format {
                commitment: None,
                ..format
            },
            1,
            1,
            &keys(2),
        );
        assert_eq!(
            (erasure_coded[10..14].to_vec(), erasure_coded[14..].to_vec()),
            (vec![10, 6, 0, 1], keys(2))
        );
    }

    #[test]
    fn malformed_index_nodes_are_refused_with_the_reason() {
        let limits = limits(10, 3);
        let good = node(2, 61, 3);
        assert!(Index::parse_root(&good, limits).is_ok());
        let changed = |at: usize, to: u8| changed(&good, at, to);
        let refusals = [
            (Bytes::new(), IndexError::Length(0)),
            (good.slice(..HEADER_BYTES - 1), IndexError::Length(13)),
            (good.slice(..good.len() - 1), IndexError::Length(109)),
            (changed(0, 2), IndexError::Version(2)),
            (changed(0, 4), IndexError::Version(4)),
            (changed(13, 2), IndexError::Replicas(2)),
            (changed(1, 0), IndexError::Level(0)),
            (changed(1, 5), IndexError::Level(5)),
            (changed(9, 0), IndexError::Total { total: 0, level: 2 }),
            (
                changed(9, 91),
                IndexError::Total {
                    total: 91,
                    level: 2,
                },
            ),
            (
                changed(2, 255),
                IndexError::Total {
                    total: 255 << 56 | 61,
                    level: 2,
                },
            ),
            (
                changed(9, 60),
                IndexError::Children {
                    found: 3,
                    expected: 2,
                },
            ),
            (
                good.slice(..HEADER_BYTES),
                IndexError::Children {
                    found: 0,
                    expected: 3,
                },
            ),
            (
                node(1, 10, 1),
                IndexError::Total {
                    total: 10,
                    level: 1,
                },
            ),
        ];
        for (bytes, refusal) in refusals {
            assert_eq!(Index::parse_root(&bytes, limits), Err(refusal));
            assert!(!refusal.to_string().is_empty());
        }
        let shape = shape(10, 3);
        let found = 2;
        let expected = 1;
        assert_eq!(
            Index::parse_at(&good, 1, 61, limits, shape),
            Err(IndexError::OtherLevel { found, expected })
        );
        let found = 61;
        let expected = 62;
        assert_eq!(
            Index::parse_at(&good, 2, 62, limits, shape),
            Err(IndexError::OtherTotal { found, expected })
        );
        assert!(
            Index::parse_at(&node(1, 10, 1), 1, 10, limits, shape).is_ok(),
            "the last node of a level may be small"
        );
    }

    #[test]
    fn malformed_index_nodes_of_erasure_coded_or_encrypted_files_are_refused_with_the_reason() {
        let limits = limits(10, 8);
        let erasure_coded = Format {
            code: ErasureCode::new(3, 2).ok(),
            commitment: None,
            ..Format::default()
        };
        let encrypted = Format {
            code: None,
            commitment: Some(Commitment([9; COMMITMENT_BYTES])),
            ..Format::default()
        };
        let good = Index::write(erasure_coded, 1, 21, &keys(5));
        assert!(Index::parse_root(&good, limits).is_ok());
        let codes = [(10, 0), (11, 0), (10, 129), (11, 129)].map(|(at, to)| {
            let bytes = changed(&good, at, to);
            let data = bytes[10];
            let parity = bytes[11];
            (bytes, IndexError::Code { data, parity })
        });
        let neither = changed(&changed(&good, 10, 0), 11, 0);
        let found = 5;
        let expected = 4;
        let others = [
            (neither, IndexError::Children { found, expected: 3 }),
            (changed(&good, 12, 2), IndexError::Encryption(2)),
            (changed(&good, 10, 7), IndexError::MaxValueTooSmall),
            (good.slice(..13), IndexError::Length(13)),
            (changed(&good, 12, 1).slice(..45), IndexError::Length(45)),
            (
                changed(&good, 9, 11),
                IndexError::Children { found, expected },
            ),
            (
                changed(&good, 9, 10),
                IndexError::Children { found, expected: 3 },
            ),
            (
                Index::write(erasure_coded, 1, 10, &keys(3)),
                IndexError::Total {
                    total: 10,
                    level: 1,
                },
            ),
            (
                Index::write(encrypted, 1, 10, &keys(1)),
                IndexError::MaxValueTooSmall,
            ),
        ];
        for (bytes, refusal) in codes.into_iter().chain(others) {
            assert_eq!(Index::parse_root(&bytes, limits), Err(refusal), "{bytes:?}");
            assert!(!refusal.to_string().is_empty());
        }
        let shape = shape(10, 8);
        assert_eq!(
            Index::parse_at(&good, 1, 21, limits, shape),
            Err(IndexError::OtherFormat)
        );

        let limits = super::super::shape::tests::limits(20, 8);
        let only = Index::write(encrypted, 1, 20, &keys(1));
        assert!(
            Index::parse_root(&only, limits).is_ok(),
            "a single encrypted chunk has a root"
        );
        for total in [19, 21, 50] {
            let bytes = Index::write(encrypted, 1, total, &keys(total.div_ceil(20) as u8));
            let refusal = IndexError::Total { total, level: 1 };
            assert_eq!(
                Index::parse_root(&bytes, limits),
                Err(refusal),
                "the last encrypted chunk is padded"
            );
        }
        let total = 20;
        let refusal = IndexError::Total { total, level: 2 };
        let high = Index::write(encrypted, 2, total, &keys(1));
        assert_eq!(
            Index::parse_root(&high, limits),
            Err(refusal),
            "a root of level 1 suffices"
        );
    }

    #[test]
    fn the_total_of_a_child_follows_from_its_position() {
        let index = Index::parse(&node(2, 61, 3), limits(10, 3)).unwrap();
        let totals: Vec<_> = (0..)
            .map_while(|i| index.child(i))
            .map(|(_, total)| total)
            .collect();
        assert_eq!(totals, [30, 30, 1]);
        assert_eq!(index.child(u64::MAX), None);
    }

    proptest! {
        #[test]
        fn the_parser_never_panics_and_accepts_only_what_the_writer_produces(
            header in prop::collection::vec(0_u8..4, 0..16),
            keys in prop::collection::vec(any::<u8>(), 0..180),
            chunk in 2_u64..1000,
            fan_out in 2_u64..5,
        ) {
            let bytes = Bytes::from([header, keys].concat());
            if let Ok(index) = Index::parse(&bytes, limits(chunk, fan_out)) {
                let format = index.shape.format;
                prop_assert_eq!(&Index::write(format, index.level, index.total, &index.keys), &bytes);
                prop_assert!(index.total <= index.shape.capacity(index.level));
                if index.level > 1 {
                    let children: Vec<_> = (0..).map_while(|i| index.child(i)).collect();
                    prop_assert_eq!(children.len() * ID_BYTES, index.keys.len());
                    prop_assert_eq!(children.iter().map(|(_, total)| total).sum::<u64>(), index.total);
                    prop_assert!(children.iter().all(|(_, total)| *total > 0));
                }
            }
        }
    }
}
