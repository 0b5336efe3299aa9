//! The pack files, which hold the large bodies of a [`RedbBackend`](super::RedbBackend).
//!
//! A pack is a numbered file to which bodies are appended. Each body begins at a block of its own,
//! so that a write never touches a block of an acknowledged body, and a removed body frees whole
//! blocks. Packs have no headers: the database says where each body is, and all other bytes are
//! garbage.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Read as _, Seek as _, SeekFrom, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::{Buf as _, BufMut as _, Bytes};

use super::{
    allocated_bytes, create_private_directory, file_names, marker, pack_number, sync_directory_of,
};
use crate::StoreError;

/// The block size of nearly all file systems.
const BLOCK_BYTES: u64 = 4096;

/// The next commit begins a new pack once the current pack has this size: 64 MiB, or 16,000 files
/// per TB.
const PACK_BYTES: u64 = 64 << 20;

/// A pack with less garbage than this is not worth a compaction.
const MIN_GARBAGE_BYTES: u64 = 1 << 20;

/// The holes that a removal punches at a time. A hole takes from 0.05 to 2 ms, during which no
/// record is written. The other holes wait for [`Packs::punch`], and are never punched if their
/// whole pack becomes empty meanwhile.
const IMMEDIATE_HOLES: usize = 64;

/// The error number of a sector that cannot be read, on all Unix systems.
const EIO: i32 = 5;

/// The location of a body. No location is used twice while a backend is open.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Extent {
    pub(super) pack: u64,
    offset: u64,
    length: u64,
}

impl Extent {
    /// pack:8 offset:8 length:8 checksum:8. Without the checksum, the removal of a body with a
    /// damaged extent would destroy other bodies.
    pub(super) fn to_bytes(self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(32);
        for number in [self.pack, self.offset, self.length, self.checksum()] {
            bytes.put_u64(number);
        }
        bytes
    }

    /// `None` if the bytes are damaged.
    pub(super) fn from_bytes(mut bytes: &[u8]) -> Option<Self> {
        let mut next = || bytes.try_get_u64().ok();
        let pack = next()?;
        let offset = next()?;
        let length = next()?;
        let extent = Self {
            pack,
            offset,
            length,
        };
        (next()? == extent.checksum()).then_some(extent)
    }

    const fn checksum(self) -> u64 {
        let sum = self
            .pack
            .wrapping_mul(3)
            .wrapping_add(self.offset.rotate_left(32));
        !sum.wrapping_add(self.length.wrapping_mul(5))
    }

    /// The bytes of its blocks.
    pub(super) const fn size(self) -> u64 {
        self.length.next_multiple_of(BLOCK_BYTES)
    }

    const fn blocks(self) -> Range<u64> {
        self.offset..self.offset + self.size()
    }

    /// Reads the body. A missing file, a truncated file and an unreadable sector are
    /// [`StoreError::Corrupt`], unless the whole directory of the store `owner` is away.
    pub(super) fn read(self, directory: &Path, owner: u64) -> Result<Bytes, StoreError> {
        let path = path_of(directory, self.pack);
        let read = || -> io::Result<Vec<u8>> {
            let mut file = File::open(&path)?;
            file.seek(SeekFrom::Start(self.offset))?;
            let mut body = vec![0; self.length as usize];
            file.read_exact(&mut body)?;
            Ok(body)
        };
        let error = match read() {
            Ok(body) => return Ok(body.into()),
            Err(error) => error,
        };

        let is_lost = matches!(
            error.kind(),
            io::ErrorKind::NotFound | io::ErrorKind::UnexpectedEof
        );
        let is_bad_sector = cfg!(unix) && error.raw_os_error() == Some(EIO);
        if !is_lost && !is_bad_sector {
            return Err(error.into());
        }
        marker::check_present(directory, owner)?;
        Err(StoreError::Corrupt {
            what: format!("{} cannot be read: {error}", path.display()),
        })
    }
}

/// The packs of a directory, as their only writer sees them.
///
/// Errors in returning space are ignored: the garbage stays until a compaction or the next start.
#[derive(Debug)]
pub(super) struct Packs {
    directory: PathBuf,
    /// The id of the database, for the marker.
    owner: u64,
    usage: BTreeMap<u64, PackUsage>,
    /// The pack to which bodies are appended.
    current: Option<Current>,
    next_number: u64,
    /// The garbage of each pack that waits to become holes.
    garbage: BTreeMap<u64, Vec<Range<u64>>>,
    /// False once the file system has refused to punch a hole.
    pub(super) has_holes: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct PackUsage {
    /// Bytes of the blocks of its bodies.
    live: u64,
    /// Bytes that its file takes on the disk.
    allocated: u64,
    /// Whether a compaction has met a body that it cannot read, and no body was released since.
    is_stuck: bool,
}

#[derive(Debug)]
struct Current {
    number: u64,
    file: File,
    end: u64,
}

impl Packs {
    /// Opens a directory, which need not exist, and frees all bytes outside of the `live` extents.
    pub(super) fn open(directory: PathBuf, owner: u64, mut live: Vec<Extent>) -> io::Result<Self> {
        live.sort_unstable();
        let mut packs = Self {
            owner,
            usage: BTreeMap::new(),
            current: None,
            next_number: 0,
            garbage: BTreeMap::new(),
            has_holes: true,
            directory,
        };
        let names = file_names(&packs.directory)?;
        for number in names.iter().filter_map(|name| pack_number(name)) {
            let allocated = allocated_bytes(&packs.path(number));
            packs.usage.entry(number).or_default().allocated = allocated;
        }
        for extent in &live {
            packs.usage.entry(extent.pack).or_default().live += extent.size();
        }
        packs.next_number = packs.usage.last_key_value().map_or(0, |(last, _)| last + 1);
        for (number, usage) in packs.usage.clone() {
            // A file system may need a block to list the holes of a file.
            if usage.live == 0 || usage.allocated > usage.live + BLOCK_BYTES {
                let first = live.partition_point(|extent| extent.pack < number);
                let extents = live[first..]
                    .iter()
                    .take_while(|extent| extent.pack == number);
                let length = fs::metadata(packs.path(number)).map_or(0, |file| file.len());
                packs.free(number, gaps(extents, length.next_multiple_of(BLOCK_BYTES)));
            }
        }
        packs.punch(IMMEDIATE_HOLES);
        Ok(packs)
    }

    /// Fails if there are packs, but their directory is away.
    pub(super) fn check(&self) -> io::Result<()> {
        if self.usage.is_empty() {
            return Ok(());
        }
        marker::check_present(&self.directory, self.owner)
    }

    /// Appends bodies, and returns their extents once they are durable. Takes one sync, and three
    /// more for a new pack.
    pub(super) fn append(&mut self, bodies: &[&Bytes]) -> Result<Vec<Extent>, StoreError> {
        if bodies.is_empty() {
            return Ok(Vec::new());
        }
        // Bodies in a pack that was deleted from outside would be acknowledged, and could never be
        // read.
        let directory = &self.directory;
        let is_usable = |current: &Current| {
            current.end < PACK_BYTES && path_of(directory, current.number).exists()
        };
        let mut current = match self.current.take().filter(is_usable) {
            Some(current) => current,
            None => self.create()?,
        };
        let number = current.number;
        let start = current.end;
        let appended = current.append(bodies);
        if appended.is_err() {
            current.end = start;
            let _ = current.file.set_len(start);
        }
        let usage = self.usage.entry(number).or_default();
        usage.live += current.end - start;
        usage.allocated += current.end - start;
        self.current = Some(current);
        if usage.live == 0 {
            self.delete(number);
        }
        Ok(appended?)
    }

    fn create(&mut self) -> Result<Current, StoreError> {
        // A new directory would be hidden when the old directory is mounted again.
        self.check()?;

        let number = self.next_number;
        self.next_number += 1;
        let mut options = File::options();
        #[cfg(unix)]
        std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
        create_private_directory(&self.directory)?;
        sync_directory_of(&self.directory)?;
        marker::create(&self.directory, self.owner)?;
        let path = self.path(number);
        let file = options.write(true).create_new(true).open(&path)?;
        sync_directory_of(&path).inspect_err(|_| self.delete(number))?;
        Ok(Current {
            number,
            file,
            end: 0,
        })
    }

    /// Returns the space of bodies to which the database no longer refers.
    pub(super) fn release(&mut self, extents: &[Extent]) {
        for extent in extents {
            if let Some(usage) = self.usage.get_mut(&extent.pack) {
                usage.live = usage.live.saturating_sub(extent.size());
                usage.is_stuck = false;
                self.free(extent.pack, [extent.blocks()]);
            }
        }
        if !extents.is_empty() {
            self.punch(IMMEDIATE_HOLES);
        }
    }

    /// Frees the blocks of bodies to which the database still refers, and all garbage. The bodies
    /// read as zeros afterwards.
    pub(super) fn erase(&mut self, extents: impl Iterator<Item = Extent>) {
        extents.for_each(|extent| self.free(extent.pack, [extent.blocks()]));
        self.punch(usize::MAX);
    }

    /// Marks blocks of a pack as garbage, or deletes the pack if it has no bodies.
    fn free(&mut self, number: u64, blocks: impl IntoIterator<Item = Range<u64>>) {
        if self.usage.get(&number).is_some_and(|usage| usage.live > 0) {
            self.garbage.entry(number).or_default().extend(blocks);
        } else {
            self.delete(number);
        }
    }

    /// Whether garbage waits for [`punch`](Self::punch).
    pub(super) fn has_garbage(&self) -> bool {
        !self.garbage.is_empty()
    }

    /// Turns garbage into at most `limit` holes.
    pub(super) fn punch(&mut self, mut limit: usize) {
        while limit > 0
            && let Some((number, mut garbage)) = self.garbage.pop_first()
        {
            if !self.has_holes {
                continue;
            }
            garbage.sort_unstable_by_key(|blocks| blocks.start);
            let adjacent = garbage.chunk_by(|one, next| one.end == next.start);
            let mut holes =
                Vec::from_iter(adjacent.map(|run| run[0].start..run[run.len() - 1].end));
            if holes.len() > limit {
                self.garbage.insert(number, holes.split_off(limit));
            }
            limit -= holes.len();
            let path = self.path(number);
            let punched = punch_holes(&path, holes);
            self.has_holes =
                !punched.is_err_and(|error| error.kind() == io::ErrorKind::Unsupported);
            self.usage.entry(number).or_default().allocated = allocated_bytes(&path);
        }
    }

    /// Deletes a pack to which the database does not refer.
    fn delete(&mut self, number: u64) {
        self.current.take_if(|current| current.number == number);
        self.usage.remove(&number);
        self.garbage.remove(&number);
        let _ = fs::remove_file(self.path(number));
    }

    /// Chooses the pack to compact: of the packs that are mostly garbage, the one with the fewest
    /// live bytes. No further body is appended to it.
    pub(super) fn choose_for_compaction(&mut self) -> Option<u64> {
        if !self.garbage.is_empty() {
            return None;
        }
        let is_wasteful =
            |usage: &PackUsage| usage.allocated > usage.live + usage.live.max(MIN_GARBAGE_BYTES);
        let wasteful = self
            .usage
            .iter_mut()
            .filter(|(_, usage)| is_wasteful(usage) && !usage.is_stuck);
        let (&number, usage) = wasteful.min_by_key(|(_, usage)| usage.live)?;
        // Some file systems report freed blocks only after seconds.
        usage.allocated = allocated_bytes(&path_of(&self.directory, number));
        if !is_wasteful(usage) {
            return None;
        }
        self.current.take_if(|current| current.number == number);
        Some(number)
    }

    /// Leaves a pack out of compactions until one of its bodies is released.
    pub(super) fn suspend_compaction(&mut self, number: u64) {
        self.usage.entry(number).or_default().is_stuck = true;
    }

    /// The bytes that all packs take on the disk.
    pub(super) fn allocated_bytes(&self) -> u64 {
        self.usage.values().map(|usage| usage.allocated).sum()
    }

    fn path(&self, number: u64) -> PathBuf {
        path_of(&self.directory, number)
    }
}

impl Current {
    fn append(&mut self, bodies: &[&Bytes]) -> io::Result<Vec<Extent>> {
        let mut extents = Vec::with_capacity(bodies.len());
        for body in bodies {
            let extent = Extent {
                pack: self.number,
                offset: self.end,
                length: body.len() as u64,
            };
            self.file.seek(SeekFrom::Start(extent.offset))?;
            self.file.write_all(body)?;
            self.end = extent.blocks().end;
            extents.push(extent);
        }
        self.file.sync_data()?;
        Ok(extents)
    }
}

/// Returns a test of whether an extent lies in a pack that is missing or too short. It measures
/// each pack once.
pub(super) fn loss_detector(directory: &Path) -> impl FnMut(Extent) -> bool {
    let mut lengths = BTreeMap::new();
    move |extent| {
        let measure = || fs::metadata(path_of(directory, extent.pack)).map_or(0, |file| file.len());
        *lengths.entry(extent.pack).or_insert_with(measure) < extent.offset + extent.length
    }
}

fn path_of(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{number:08}"))
}

/// The parts of a pack of this length that lie outside of its ascending extents.
fn gaps<'a>(extents: impl Iterator<Item = &'a Extent>, length: u64) -> Vec<Range<u64>> {
    let mut gaps = Vec::new();
    let mut start = 0;
    for blocks in extents
        .map(|extent| extent.blocks())
        .chain(std::iter::once(length..length))
    {
        if start < blocks.start {
            gaps.push(start..blocks.start);
        }
        start = start.max(blocks.end);
    }
    gaps
}

#[cfg(target_os = "linux")]
fn punch_holes(path: &Path, ranges: Vec<Range<u64>>) -> io::Result<()> {
    use rustix::fs::{FallocateFlags, fallocate};

    let file = File::options().write(true).open(path)?;
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    for range in ranges {
        match fallocate(&file, flags, range.start, range.end - range.start) {
            Err(rustix::io::Errno::OPNOTSUPP) => return Err(io::ErrorKind::Unsupported.into()),
            punched => punched?,
        }
    }
    Ok(())
}

#[cfg(not(target_os = "linux"))]
fn punch_holes(_: &Path, _: Vec<Range<u64>>) -> io::Result<()> {
    Err(io::ErrorKind::Unsupported.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_extent_with_any_flipped_bit_is_damaged() {
        let extent = Extent {
            pack: 7,
            offset: 8192,
            length: 5000,
        };
        assert_eq!(Extent::from_bytes(&extent.to_bytes()), Some(extent));
        assert_eq!(Extent::from_bytes(&[0; 32]), None);
        for bit in 0..256 {
            let mut bytes = extent.to_bytes();
            bytes[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(Extent::from_bytes(&bytes), None, "bit {bit}");
        }
    }
}
