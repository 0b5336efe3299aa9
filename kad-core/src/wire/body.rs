//! Reads and writes frame bodies value by value; public for messages that a transport adds. Except
//! for derives, only this file uses bincode.
//!
//! bincode defines the encoding of integers, options and list lengths. This file protects the
//! decoder: it reads lists in its own loop, after it has checked their length against a limit and
//! against the rest of the frame, so bincode never allocates. All reads count against a total
//! limit, and trailing bytes are an error.

use alloc::vec::Vec;

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use bincode::de::read::{BorrowReader, Reader};
use bincode::de::{BorrowDecode, Decode, Decoder as _, DecoderImpl};
use bincode::enc::write::Writer;
use bincode::enc::{Encode, Encoder as _, EncoderImpl};
use bytes::Bytes;

use super::{
    DecodeError, EncodeError, FLAGS_MUST_UNDERSTAND, HEADER_BYTES, INITIAL_CAPACITY,
    MAX_EXTENSION_BYTES, MAX_EXTENSIONS, MAX_FRAME, VERSION,
};

/// The limit counts the width of integers, not their encoded size. Valid messages stay below it.
type Config = Configuration<LittleEndian, Varint, Limit<MAX_FRAME>>;
const CONFIG: Config = bincode::config::standard().with_limit::<MAX_FRAME>();

/// The header of a frame.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Header {
    /// The kind of message.
    pub kind: u8,
    /// The flags. None of them is an unknown mandatory one.
    pub flags: u8,
}

/// Reads the header of a frame.
///
/// # Errors
/// If the frame is too large, truncated or of another version.
pub fn open(frame: &Bytes) -> Result<(Header, BodyReader<'_>), DecodeError> {
    open_up_to(frame, VERSION)
}

/// Like [`open`], for a frame of any version up to `newest`.
pub(super) fn open_up_to(
    frame: &Bytes,
    newest: u8,
) -> Result<(Header, BodyReader<'_>), DecodeError> {
    if frame.len() > MAX_FRAME {
        return Err(DecodeError::TooLarge);
    }
    let Some((&[version, kind, flags], body)) = frame.split_first_chunk::<HEADER_BYTES>() else {
        return Err(DecodeError::Truncated);
    };
    if !(VERSION..=newest).contains(&version) {
        return Err(DecodeError::UnknownVersion(version));
    }
    if flags & FLAGS_MUST_UNDERSTAND != 0 {
        return Err(DecodeError::UnknownFlags(flags & FLAGS_MUST_UNDERSTAND));
    }
    Ok((Header { kind, flags }, BodyReader::new(body)))
}

/// Reads a body from start to end.
pub struct BodyReader<'a> {
    decoder: DecoderImpl<Unread<'a>, Config, ()>,
    pub(super) reads_locators: bool,
}

impl<'a> BodyReader<'a> {
    /// A reader of these bytes.
    #[must_use]
    pub fn new(body: &'a [u8]) -> Self {
        Self {
            decoder: DecoderImpl::new(Unread(body), CONFIG, ()),
            reads_locators: false,
        }
    }

    /// Makes [`read_located`](super::read_located) return locators. They are skipped by default, as a
    /// node that dials sockets must not pass them on.
    #[must_use]
    pub const fn with_locators(mut self) -> Self {
        self.reads_locators = true;
        self
    }

    /// Reads a byte, an integer, a fixed array, an option of these, or a tuple or struct that has
    /// bincode's `Decode`.
    ///
    /// # Errors
    /// If the bytes are not such a value.
    pub fn value<T: Decode<()>>(&mut self) -> Result<T, DecodeError> {
        T::decode(&mut self.decoder).map_err(decode_error)
    }

    /// Reads a byte string without copying it.
    ///
    /// # Errors
    /// If it is longer than the body.
    pub fn bytes(&mut self) -> Result<&'a [u8], DecodeError> {
        BorrowDecode::borrow_decode(&mut self.decoder).map_err(decode_error)
    }

    /// Reads the length of a list whose elements have at least `min_size` bytes each.
    ///
    /// # Errors
    /// If there are more than `max` elements, or more than fit into the body. `name` appears in the
    /// error.
    pub fn count(
        &mut self,
        name: &'static str,
        max: usize,
        min_size: usize,
    ) -> Result<usize, DecodeError> {
        let count = self.value::<u64>()?;
        let count = usize::try_from(count).ok().filter(|&count| count <= max);
        let count = count.ok_or(DecodeError::TooManyElements(name))?;
        if count * min_size > self.remaining() {
            Err(DecodeError::Truncated)
        } else {
            Ok(count)
        }
    }

    /// Reads `count` elements, a number that [`count`](Self::count) has checked.
    pub(super) fn elements<T>(
        &mut self,
        count: usize,
        mut read: impl FnMut(&mut Self) -> Result<T, DecodeError>,
    ) -> Result<Vec<T>, DecodeError> {
        let mut elements = Vec::with_capacity(count);
        for _ in 0..count {
            elements.push(read(self)?);
        }
        Ok(elements)
    }

    /// Skips all extensions and checks that no bytes follow.
    ///
    /// # Errors
    /// If bytes follow, or the extensions exceed their limits.
    pub fn finish(self) -> Result<(), DecodeError> {
        self.finish_with([]).map(drop)
    }

    /// Like [`finish`](Self::finish), but returns the payloads of the extensions with the numbers
    /// `known`.
    ///
    /// # Errors
    /// As [`finish`](Self::finish), and if a known extension occurs twice.
    pub fn finish_with<const N: usize>(
        mut self,
        known: [u16; N],
    ) -> Result<[Option<&'a [u8]>; N], DecodeError> {
        let mut bytes = 0;
        let mut found = [None; N];
        for _ in 0..self.count("extensions", MAX_EXTENSIONS, 2)? {
            let number = self.value::<u16>()?;
            let payload = self.bytes()?;
            bytes += payload.len();
            let index = known.iter().position(|known| *known == number);
            if index.is_some_and(|index| found[index].replace(payload).is_some()) {
                return Err(DecodeError::TooManyElements("extensions of one number"));
            }
        }
        if bytes > MAX_EXTENSION_BYTES {
            return Err(DecodeError::TooManyExtensionBytes);
        }
        match self.remaining() {
            0 => Ok(found),
            _ => Err(DecodeError::TrailingBytes),
        }
    }

    /// The unread bytes.
    #[must_use]
    pub fn rest(mut self) -> &'a [u8] {
        self.decoder.reader().0
    }

    /// Number of unread bytes.
    pub fn remaining(&mut self) -> usize {
        self.decoder.reader().0.len()
    }
}

/// Writes a frame: header, body and extensions.
pub struct BodyWriter(EncoderImpl<Frame, Config>);

impl BodyWriter {
    /// Starts a frame of this kind with capacity for a body of `size_hint` bytes.
    #[must_use]
    pub fn new(kind: u8, flags: u8, size_hint: usize) -> Self {
        Self::in_version(VERSION, kind, flags, size_hint)
    }

    pub(super) fn in_version(version: u8, kind: u8, flags: u8, size_hint: usize) -> Self {
        let mut frame = Vec::with_capacity((HEADER_BYTES + size_hint + 1).min(MAX_FRAME));
        frame.extend([version, kind, flags]);
        Self(EncoderImpl::new(Frame(frame), CONFIG))
    }

    /// Starts a fragment without header and extensions.
    #[must_use]
    pub const fn part() -> Self {
        Self(EncoderImpl::new(Frame(Vec::new()), CONFIG))
    }

    /// The bytes of a fragment.
    #[must_use]
    pub fn into_part(self) -> Vec<u8> {
        self.0.into_writer().0
    }

    /// Bytes written, header included.
    pub fn written(&mut self) -> usize {
        self.0.writer().0.len()
    }

    /// The counterpart of [`BodyReader::value`].
    ///
    /// # Errors
    /// If the frame is full.
    pub fn value<T: Encode>(&mut self, value: &T) -> Result<(), EncodeError> {
        // The only possible error with this writer and these types is a full frame.
        value.encode(&mut self.0).map_err(|_| EncodeError::TooLarge)
    }

    /// The counterpart of [`BodyReader::bytes`].
    ///
    /// # Errors
    /// If the frame is full.
    pub fn bytes(&mut self, bytes: &[u8]) -> Result<(), EncodeError> {
        bytes.encode(&mut self.0).map_err(|_| EncodeError::TooLarge)
    }

    /// The counterpart of [`BodyReader::count`].
    ///
    /// # Errors
    /// If the frame is full.
    pub fn count(&mut self, count: usize) -> Result<(), EncodeError> {
        self.value(&(count as u64))
    }

    /// Writes a list of at most `max` elements. `name` appears in the error.
    pub(super) fn list<T>(
        &mut self,
        name: &'static str,
        max: usize,
        elements: impl IntoIterator<Item = T, IntoIter: Clone>,
        mut write: impl FnMut(&mut Self, T) -> Result<(), EncodeError>,
    ) -> Result<(), EncodeError> {
        let mut elements = elements.into_iter();
        let count = elements.clone().count();
        if count > max {
            return Err(EncodeError::TooManyElements(name));
        }
        self.count(count)?;
        elements.try_for_each(|element| write(self, element))
    }

    /// Ends the frame without extensions.
    ///
    /// # Errors
    /// If the frame is full.
    pub fn finish(self) -> Result<Bytes, EncodeError> {
        self.finish_with(&[])
    }

    /// Ends the frame with those of the extensions that are `Some`.
    ///
    /// # Errors
    /// If the frame is full.
    pub fn finish_with(
        mut self,
        extensions: &[Option<(u16, &[u8])>],
    ) -> Result<Bytes, EncodeError> {
        self.count(extensions.iter().flatten().count())?;
        for (number, payload) in extensions.iter().flatten() {
            self.value(number)?;
            self.bytes(payload)?;
        }
        Ok(self.0.into_writer().0.into())
    }
}

/// The unread part of a body.
struct Unread<'a>(&'a [u8]);

impl Reader for Unread<'_> {
    #[inline]
    fn read(&mut self, bytes: &mut [u8]) -> Result<(), bincode::error::DecodeError> {
        bytes.copy_from_slice(self.take_bytes(bytes.len())?);
        Ok(())
    }

    #[inline]
    fn peek_read(&mut self, n: usize) -> Option<&[u8]> {
        self.0.get(..n)
    }

    #[inline]
    fn consume(&mut self, n: usize) {
        self.0 = self.0.get(n..).unwrap_or_default();
    }
}

impl<'a> BorrowReader<'a> for Unread<'a> {
    #[inline]
    fn take_bytes(&mut self, length: usize) -> Result<&'a [u8], bincode::error::DecodeError> {
        let Some((taken, rest)) = self.0.split_at_checked(length) else {
            let additional = length - self.0.len();
            return Err(bincode::error::DecodeError::UnexpectedEnd { additional });
        };
        self.0 = rest;
        Ok(taken)
    }
}

/// A buffer that refuses to exceed [`MAX_FRAME`].
struct Frame(Vec<u8>);

impl Writer for Frame {
    #[inline]
    fn write(&mut self, bytes: &[u8]) -> Result<(), bincode::error::EncodeError> {
        if bytes.len() > MAX_FRAME - self.0.len() {
            return Err(bincode::error::EncodeError::UnexpectedEnd);
        }
        if self.0.capacity() - self.0.len() < bytes.len() {
            // The contacts behind a large record must not make the buffer twice as large.
            let spare = bytes.len().min(INITIAL_CAPACITY);
            self.0.reserve(bytes.len() + spare);
        }
        self.0.extend_from_slice(bytes);
        Ok(())
    }
}

/// A value beyond the limit cannot fit into the frame, so the frame counts as truncated.
#[cold]
fn decode_error(error: bincode::error::DecodeError) -> DecodeError {
    use bincode::error::DecodeError as Inner;
    match error {
        Inner::UnexpectedEnd { .. } | Inner::LimitExceeded => DecodeError::Truncated,
        _ => DecodeError::Body,
    }
}

#[cfg(test)]
mod tests {
    use alloc::vec;

    use super::*;

    #[test]
    fn an_impossible_list_length_is_refused_before_reading() {
        // 252 starts a u32: six bytes claim a list of 2^30 elements.
        let claim = [252, 0, 0, 0, 64, 0];
        assert_eq!(
            BodyReader::new(&claim).count("things", 32, 1),
            Err(DecodeError::TooManyElements("things"))
        );
        assert_eq!(
            BodyReader::new(&[32, 0, 0]).count("things", 32, 1),
            Err(DecodeError::Truncated)
        );
        assert_eq!(BodyReader::new(&claim).bytes(), Err(DecodeError::Truncated));
    }

    #[test]
    fn contacts_behind_a_large_record_do_not_double_the_memory_of_a_frame() {
        let mut body = BodyWriter::new(0, 0, INITIAL_CAPACITY);
        body.bytes(&vec![0; 65_536]).unwrap();
        for _ in 0..20 {
            body.value(&[0_u8; 64]).unwrap();
        }
        let frame = body.finish().unwrap().try_into_mut().unwrap();
        assert!(frame.capacity() <= frame.len() + INITIAL_CAPACITY);
    }

    #[test]
    fn extensions_are_skipped_within_their_limits() {
        let finish = |body: &[u8]| BodyReader::new(body).finish();
        assert_eq!(finish(&[0]), Ok(()));
        assert_eq!(finish(&[2, 7, 0, 251, 0, 1, 3, 1, 2, 3]), Ok(()));
        assert_eq!(finish(&[]), Err(DecodeError::Truncated));
        assert_eq!(finish(&[1, 7]), Err(DecodeError::Truncated));
        assert_eq!(finish(&[1, 7, 2, 0]), Err(DecodeError::Truncated));
        assert_eq!(finish(&[0, 0]), Err(DecodeError::TrailingBytes));
        assert_eq!(
            finish(&[17; 64]),
            Err(DecodeError::TooManyElements("extensions"))
        );
        let largest = |size: u16| {
            let [low, high] = size.to_le_bytes();
            let mut body = vec![1, 7, 251, low, high];
            body.resize(body.len() + usize::from(size), 0);
            finish(&body)
        };
        assert_eq!(largest(MAX_EXTENSION_BYTES as u16), Ok(()));
        assert_eq!(
            largest(MAX_EXTENSION_BYTES as u16 + 1),
            Err(DecodeError::TooManyExtensionBytes)
        );
    }

    #[test]
    fn a_frame_never_exceeds_the_maximum_size() {
        let mut body = BodyWriter::new(1, 0, 0);
        assert_eq!(body.bytes(&vec![0; MAX_FRAME]), Err(EncodeError::TooLarge));
        let mut body = BodyWriter::new(1, 0, usize::MAX / 2);
        // Three bytes of header, five of the length, one of the extensions.
        assert_eq!(body.bytes(&vec![0; MAX_FRAME - 9]), Ok(()));
        assert_eq!(body.finish().map(|frame| frame.len()), Ok(MAX_FRAME));
    }
}
