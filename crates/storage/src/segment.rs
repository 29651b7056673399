//! Segment files: append-only files that hold a store's payloads and serve as its write-ahead log.
//!
//! A segment is a sequence of frames. Numbers are big-endian, and checksums are XXH3-64 or its low 32 bits.
//!
//! ```text
//! header   frame index (8) | sizes of entries, rows and values (4 each) | checksum of entries and rows (8) |
//!          checksum of the header and its position (4)
//! entries  for each payload: family tag (1) | key size (1) | key | value size (4) | checksum of the value (4)
//! rows     the other changes of the commit, as a RocksDB write batch
//! values   the payloads, in the order of their entries
//! ```
//!
//! Each value has its own checksum, so a damaged value does not affect the rest of its frame. The newest log segment
//! may end with preallocated zeros, which are no valid header.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, IoSlice, Read as _, Seek as _, SeekFrom, Write as _};
use std::num::NonZero;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use bytes::{Buf as _, BufMut as _, Bytes};
use trunkline_types::{Checksum, hash64};

use crate::directory::create_durably;
use crate::{page_cache, preallocation};

const HEADER_SIZE: u32 = 32;
const HEADER_BYTES: usize = HEADER_SIZE as usize;
/// The size of an entry without its key.
const ENTRY_BYTES: usize = 10;
const READ_BUFFER_BYTES: usize = 256 << 10;
/// Values that are at most this far apart are fetched with one read. A hard disk passes over such a gap in a
/// fraction of the time of a seek.
pub(crate) const GAP_BYTES_MAX: u32 = 64 << 10;
/// A read that spans gaps is split at this size, which bounds its buffer.
const SPAN_BYTES_MAX: u32 = 1 << 20;

/// The place and checksum of a payload. This is the value of the payload's row in RocksDB.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Location {
    pub(crate) segment: u32,
    pub(crate) offset: u32,
    pub(crate) size: u32,
    checksum: u32,
}

impl Location {
    pub(crate) fn encode(self) -> [u8; 16] {
        let mut row = [0; 16];
        let mut rest = &mut row[..];
        [self.segment, self.offset, self.size, self.checksum]
            .into_iter()
            .for_each(|field| rest.put_u32(field));
        row
    }

    pub(crate) fn decode(mut row: &[u8]) -> Option<Self> {
        (row.len() == 16).then(|| Self {
            segment: row.get_u32(),
            offset: row.get_u32(),
            size: row.get_u32(),
            checksum: row.get_u32(),
        })
    }

    pub(crate) fn end(self) -> u32 {
        self.offset + self.size
    }
}

/// A payload to append.
#[derive(Debug)]
pub(crate) struct Payload {
    /// Identifies the column family.
    pub(crate) tag: u8,
    pub(crate) key: Bytes,
    /// The value is the concatenation of these.
    pub(crate) parts: Vec<Bytes>,
}

/// A payload in a segment.
#[derive(Clone, Debug)]
pub(crate) struct Entry {
    pub(crate) tag: u8,
    pub(crate) key: Bytes,
    pub(crate) location: Location,
}

impl Entry {
    /// Returns the space that the payload takes in a segment, including this entry.
    pub(crate) fn bytes(&self) -> u64 {
        (ENTRY_BYTES + self.key.len()) as u64 + u64::from(self.location.size)
    }
}

/// A frame whose header, entries and rows are intact.
#[derive(Debug)]
pub(crate) struct Frame {
    pub(crate) index: u64,
    pub(crate) entries: Vec<Entry>,
    pub(crate) rows: Vec<u8>,
    /// The entries whose values do not match their checksums.
    pub(crate) corrupt: Vec<Entry>,
}

/// The result of [`SegmentFolder::read`].
#[derive(Debug, Default)]
pub(crate) struct Values {
    pub(crate) values: Vec<Bytes>,
    /// The number of separate places on disk that were read.
    pub(crate) seeks: u64,
}

/// Returns whether `error` proves that stored bytes are wrong or gone.
pub(crate) fn is_loss(error: &io::Error) -> bool {
    matches!(error.kind(), ErrorKind::InvalidData | ErrorKind::UnexpectedEof | ErrorKind::NotFound)
}

/// Returns whether `error` is a reason to fetch a payload from a replica, unlike a lack of file descriptors, for example.
/// That includes an error of the device, which may be temporary.
pub(crate) fn is_damage(error: &io::Error) -> bool {
    is_loss(error) || page_cache::is_device_error(error)
}

/// The folder of a database's segments.
#[derive(Clone, Debug)]
pub(crate) struct SegmentFolder(PathBuf);

impl SegmentFolder {
    pub(crate) fn new(database: &Path) -> Self {
        Self(database.join("segments"))
    }

    pub(crate) fn exists(&self) -> io::Result<bool> {
        self.0.try_exists()
    }

    pub(crate) fn create_folder(&self) -> io::Result<()> {
        create_durably(&self.0)
    }

    pub(crate) fn path(&self, segment: u32) -> PathBuf {
        self.0.join(format!("{segment:010}.seg"))
    }

    /// Returns the numbers of all segments, in ascending order.
    pub(crate) fn list(&self) -> io::Result<Vec<u32>> {
        let mut segments = Vec::new();
        for file in fs::read_dir(&self.0)? {
            let name = file?.file_name();
            segments.extend(name.to_str().and_then(|name| name.strip_suffix(".seg")?.parse::<u32>().ok()));
        }
        segments.sort_unstable();
        Ok(segments)
    }

    /// Deletes a segment, if it exists.
    pub(crate) fn remove(&self, segment: u32) -> io::Result<()> {
        match fs::remove_file(self.path(segment)) {
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
            result => result,
        }
    }

    /// Opens a segment for appending at `end`, and cuts off any bytes after that. Creates the segment if necessary.
    /// The file and its first `end` bytes are durable afterwards.
    pub(crate) fn append_to(&self, segment: u32, end: u32) -> io::Result<SegmentWriter> {
        let path = self.path(segment);
        let mut file = File::options().write(true).create(true).truncate(false).mode(0o600).open(path)?;
        file.set_len(end.into())?;
        file.sync_all()?;
        File::open(&self.0)?.sync_all()?;
        file.seek(SeekFrom::Start(end.into()))?;
        Ok(SegmentWriter { file, segment, end, zeros_end: 0 })
    }

    /// Returns a reader of the frames from `offset` on.
    pub(crate) fn frames(&self, segment: u32, offset: u32) -> io::Result<FrameReader> {
        let mut file = File::open(self.path(segment))?;
        let file_bytes = file.metadata()?.len();
        file.seek(SeekFrom::Start(offset.into()))?;
        Ok(FrameReader {
            file: BufReader::with_capacity(READ_BUFFER_BYTES, file),
            file_bytes,
            segment,
            offset,
        })
    }

    /// Fsyncs a segment, and returns its size.
    pub(crate) fn sync(&self, segment: u32) -> io::Result<u64> {
        let file = File::open(self.path(segment))?;
        file.sync_data()?;
        Ok(file.metadata()?.len())
    }

    /// Returns the [`page_cache::durable_end`] of an fsynced segment.
    pub(crate) fn durable_end(&self, segment: u32, start: u32) -> io::Result<u64> {
        page_cache::durable_end(&File::open(self.path(segment))?, start.into())
    }

    /// Returns whether a valid header of a frame after `index` starts anywhere from `offset` on.
    pub(crate) fn has_frame_after(&self, segment: u32, offset: u32, index: u64) -> io::Result<bool> {
        let (mut file, mut rest) = (File::open(self.path(segment))?, Vec::new());
        file.seek(SeekFrom::Start(offset.into()))?;
        file.read_to_end(&mut rest)?;
        let later = index + 1..=index + (rest.len() / HEADER_BYTES) as u64;
        Ok(rest.windows(HEADER_BYTES).zip(offset..).any(|(header, offset)| {
            later.contains(&{ header }.get_u64()) && Header::decode(header, segment, offset).is_some()
        }))
    }

    /// Drops a part of a segment from the page cache, so that the next read comes from the disk.
    pub(crate) fn evict(&self, segment: u32, offset: u32, bytes: u64) {
        if let (Ok(file), bytes @ Some(_)) = (File::open(self.path(segment)), NonZero::new(bytes)) {
            page_cache::evict(&file, offset.into(), bytes);
        }
    }

    /// Reads the values at `locations` in their order on disk, and returns them in the order of `locations`.
    ///
    /// # Errors
    /// An error for which [`is_damage`] holds if a value is missing or does not match its checksum.
    pub(crate) fn read(&self, locations: &[Location]) -> io::Result<Values> {
        let mut sorted: Vec<(Location, usize)> = locations.iter().copied().zip(0..).collect();
        sorted.sort_unstable();
        let mut read = Values { values: vec![Bytes::new(); locations.len()], seeks: 0 };
        for in_segment in sorted.chunk_by(|(a, _), (b, _)| a.segment == b.segment) {
            let path = self.path(in_segment[0].0.segment);
            let with_path = |error: io::Error| {
                let kind = if is_damage(&error) { ErrorKind::InvalidData } else { error.kind() };
                io::Error::new(kind, format!("{}: {error}", path.display()))
            };
            let file = File::open(&path).map_err(with_path)?;
            let is_near = |a: &Location, b: &Location| b.offset.saturating_sub(a.end()) <= GAP_BYTES_MAX;
            for mut near in in_segment.chunk_by(|(a, _), (b, _)| is_near(a, b)) {
                read.seeks += 1;
                while let Some((first, _)) = near.first() {
                    let fitting = near.partition_point(|(at, _)| at.end() - first.offset <= SPAN_BYTES_MAX);
                    let (span, rest) = near.split_at(fitting.max(1));
                    read_span(&file, span, &mut read.values).map_err(with_path)?;
                    near = rest;
                }
            }
        }
        Ok(read)
    }
}

/// Reads neighboring values with one system call, and puts each at its index in `values`.
fn read_span(file: &File, span: &[(Location, usize)], values: &mut [Bytes]) -> io::Result<()> {
    let start = span[0].0.offset;
    let end = span.iter().fold(start, |end, (at, _)| end.max(at.end()));
    let mut buffer = vec![0; (end - start) as usize];
    file.read_exact_at(&mut buffer, start.into())?;
    let buffer = Bytes::from(buffer);
    // A slice keeps the whole buffer alive, which is wasteful if it consists mostly of gaps.
    let is_sparse = span.iter().map(|(at, _)| at.size as usize).sum::<usize>() < buffer.len() / 2;
    for &(at, index) in span {
        let value = buffer.slice((at.offset - start) as usize..(at.end() - start) as usize);
        if checksum32(&value) != at.checksum {
            return Err(damage(format!("the payload at offset {} does not match its checksum", at.offset)));
        }
        values[index] = if is_sparse { Bytes::copy_from_slice(&value) } else { value };
    }
    Ok(())
}

/// Appends frames to one segment.
#[derive(Debug)]
pub(crate) struct SegmentWriter {
    file: File,
    segment: u32,
    end: u32,
    /// The end of the latest preallocation.
    zeros_end: u64,
}

impl SegmentWriter {
    /// Returns the end of the last frame.
    pub(crate) fn end(&self) -> u32 {
        self.end
    }

    /// Returns the number of zeros after the last frame.
    pub(crate) fn preallocated_bytes(&self) -> u64 {
        self.zeros_end.saturating_sub(self.end.into())
    }

    /// Extends the file with zeros, unless those that it has suffice for a frame of `frame_bytes`.
    pub(crate) fn preallocate(&mut self, frame_bytes: u64) {
        if self.preallocated_bytes() < frame_bytes {
            self.zeros_end = preallocation::extend(&self.file, self.zeros_end.max(self.end.into()));
        }
    }

    /// Cuts off the preallocated zeros durably.
    pub(crate) fn trim(&mut self) -> io::Result<()> {
        if self.preallocated_bytes() > 0 {
            self.file.set_len(self.end.into())?;
            self.file.sync_all()?;
            self.zeros_end = 0;
        }
        Ok(())
    }

    /// Appends one frame and fsyncs it. After an error, the end of the file is unknown.
    pub(crate) fn append(&mut self, index: u64, payloads: &[Payload], rows: &[u8]) -> io::Result<Vec<Entry>> {
        let size = |bytes: usize| u32::try_from(bytes).expect("a segment is smaller than 4 GiB");
        let entries_bytes: usize = payloads.iter().map(|payload| ENTRY_BYTES + payload.key.len()).sum();
        let mut head = Vec::with_capacity(HEADER_BYTES + entries_bytes + rows.len());
        head.resize(HEADER_BYTES, 0);
        let values_start = self.end as usize + HEADER_BYTES + entries_bytes + rows.len();
        let (mut entries, mut end) = (Vec::with_capacity(payloads.len()), values_start);
        for Payload { tag, key, parts } in payloads {
            let (offset, checksum) = (size(end), checksum32_of_parts(parts));
            let bytes: usize = parts.iter().map(Bytes::len).sum();
            let location = Location { segment: self.segment, offset, size: size(bytes), checksum };
            head.put_u8(*tag);
            head.put_u8(key.len().try_into().expect("the key of a payload has at most 255 bytes"));
            head.put_slice(key);
            head.put_u32(location.size);
            head.put_u32(checksum);
            entries.push(Entry { tag: *tag, key: key.clone(), location });
            end += bytes;
        }
        head.put_slice(rows);
        let header = Header {
            index,
            entries_bytes: size(entries_bytes),
            rows_bytes: size(rows.len()),
            values_bytes: size(end - values_start),
            checksum: hash64(&head[HEADER_BYTES..]),
        };
        head[..HEADER_BYTES].copy_from_slice(&header.encode(self.segment, self.end));

        let parts = std::iter::once(&head[..])
            .chain(payloads.iter().flat_map(|payload| &payload.parts).map(|part| &part[..]));
        let mut parts: Vec<_> = parts.filter(|part| !part.is_empty()).map(IoSlice::new).collect();
        let mut unwritten = &mut parts[..];
        while !unwritten.is_empty() {
            match self.file.write_vectored(unwritten) {
                Ok(0) => return Err(ErrorKind::WriteZero.into()),
                Ok(bytes) => IoSlice::advance_slices(&mut unwritten, bytes),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
        self.file.sync_data()?;
        self.end = size(end);
        Ok(entries)
    }
}

/// Reads the frames of one segment in order.
#[derive(Debug)]
pub(crate) struct FrameReader {
    file: BufReader<File>,
    file_bytes: u64,
    segment: u32,
    offset: u32,
}

impl FrameReader {
    /// Returns the offset of the next frame.
    pub(crate) fn offset(&self) -> u32 {
        self.offset
    }

    pub(crate) fn is_at_end(&self) -> bool {
        u64::from(self.offset) == self.file_bytes
    }

    /// Returns whether a valid header follows.
    pub(crate) fn has_header(&self) -> io::Result<bool> {
        if u64::from(self.offset) + u64::from(HEADER_SIZE) > self.file_bytes {
            return Ok(false);
        }
        let mut header = [0; HEADER_BYTES];
        self.file.get_ref().read_exact_at(&mut header, self.offset.into())?;
        Ok(Header::decode(&header, self.segment, self.offset).is_some())
    }

    /// Reads the next frame.
    ///
    /// # Errors
    /// An error for which [`is_damage`] holds if there is no intact frame.
    pub(crate) fn next(&mut self) -> io::Result<Frame> {
        let start = self.offset;
        let broken = |what: &str| damage(format!("the frame at offset {start} {what}"));
        let header = self.bytes(HEADER_BYTES)?;
        let header =
            Header::decode(&header, self.segment, start).ok_or_else(|| broken("has no valid header"))?;
        let table_bytes = header.entries_bytes as usize + header.rows_bytes as usize;
        let values_start = start + HEADER_SIZE + header.entries_bytes + header.rows_bytes;
        if u64::from(values_start) + u64::from(header.values_bytes) > self.file_bytes {
            return Err(broken("is incomplete"));
        }
        let (mut table, values) = (self.bytes(table_bytes)?, self.bytes(header.values_bytes as usize)?);
        self.offset = values_start + header.values_bytes;
        if hash64(&table) != header.checksum {
            return Err(broken("does not match its checksum"));
        }
        let rows = table.split_off(header.entries_bytes as usize);
        let entries =
            decode_entries(&table, self.segment, values_start).ok_or_else(|| broken("is malformed"))?;
        let is_corrupt = |entry: &&Entry| {
            let at = entry.location;
            let value = values.get((at.offset - values_start) as usize..(at.end() - values_start) as usize);
            value.map(checksum32) != Some(at.checksum)
        };
        let corrupt = entries.iter().filter(is_corrupt).cloned().collect();
        Ok(Frame { index: header.index, entries, rows, corrupt })
    }

    fn bytes(&mut self, size: usize) -> io::Result<Vec<u8>> {
        let mut bytes = vec![0; size];
        self.file.read_exact(&mut bytes).map(|()| bytes)
    }
}

fn decode_entries(mut table: &[u8], segment: u32, mut offset: u32) -> Option<Vec<Entry>> {
    let mut entries = Vec::new();
    while !table.is_empty() {
        let (tag, key_bytes) = (table.try_get_u8().ok()?, table.try_get_u8().ok()?);
        let key = Bytes::copy_from_slice(table.split_off(..usize::from(key_bytes))?);
        let (size, checksum) = (table.try_get_u32().ok()?, table.try_get_u32().ok()?);
        entries.push(Entry { tag, key, location: Location { segment, offset, size, checksum } });
        offset = offset.checked_add(size)?;
    }
    Some(entries)
}

#[derive(Clone, Copy, Debug)]
struct Header {
    index: u64,
    entries_bytes: u32,
    rows_bytes: u32,
    values_bytes: u32,
    /// Covers the entries and the rows.
    checksum: u64,
}

impl Header {
    /// The header's checksum includes its position, so that a frame is invalid in any other place.
    fn encode(self, segment: u32, offset: u32) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(HEADER_BYTES + 4);
        bytes.put_u64(self.index);
        [self.entries_bytes, self.rows_bytes, self.values_bytes]
            .into_iter()
            .for_each(|size| bytes.put_u32(size));
        bytes.put_u64(self.checksum);
        bytes.put_u32(segment);
        bytes.put_u32(offset);
        let checksum = checksum32(&bytes);
        bytes.truncate(HEADER_BYTES - 4);
        bytes.put_u32(checksum);
        bytes
    }

    fn decode(bytes: &[u8], segment: u32, offset: u32) -> Option<Self> {
        let mut fields = bytes;
        let header = Self {
            index: fields.get_u64(),
            entries_bytes: fields.get_u32(),
            rows_bytes: fields.get_u32(),
            values_bytes: fields.get_u32(),
            checksum: fields.get_u64(),
        };
        (header.encode(segment, offset) == bytes).then_some(header)
    }
}

#[allow(clippy::cast_possible_truncation, reason = "keeps the low 32 bits")]
fn checksum32(bytes: &[u8]) -> u32 {
    hash64(bytes) as u32
}

/// Returns the [`checksum32`] of the concatenation of `parts`.
#[allow(clippy::cast_possible_truncation, reason = "keeps the low 32 bits")]
fn checksum32_of_parts(parts: &[Bytes]) -> u32 {
    if let [whole] = parts {
        return checksum32(whole);
    }
    let mut hasher = Checksum::default();
    parts.iter().for_each(|part| hasher.update(part));
    hasher.get() as u32
}

fn damage(why: String) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn folder() -> (tempfile::TempDir, SegmentFolder) {
        let directory = tempfile::tempdir().unwrap();
        let folder = SegmentFolder::new(directory.path());
        folder.create_folder().unwrap();
        (directory, folder)
    }

    fn payload(key: &'static str, value: impl Into<Bytes>) -> Payload {
        Payload { tag: 7, key: key.into(), parts: vec![value.into()] }
    }

    #[test]
    fn frame_encoding_is_stable() {
        let (_directory, folder) = folder();
        folder.append_to(2, 0).unwrap().append(9, &[payload("k", "value")], b"rows").unwrap();
        let file = fs::read(folder.path(2)).unwrap();
        let table = [&[7, 1, b'k', 0, 0, 0, 5][..], &checksum32(b"value").to_be_bytes(), b"rows"].concat();
        assert_eq!(file[..20], [0, 0, 0, 0, 0, 0, 0, 9, 0, 0, 0, 11, 0, 0, 0, 4, 0, 0, 0, 5]);
        assert_eq!(file[20..28], hash64(&table).to_be_bytes());
        assert_eq!(file[HEADER_BYTES..], [&table[..], b"value"].concat());
    }

    #[test]
    fn every_flipped_bit_is_detected() {
        let (_directory, folder) = folder();
        folder
            .append_to(2, 0)
            .unwrap()
            .append(1, &[payload("a", "one"), payload("b", "two")], b"rows")
            .unwrap();
        let intact = fs::read(folder.path(2)).unwrap();
        for at in 0..intact.len() {
            let mut file = intact.clone();
            file[at] ^= 1 << (at % 8);
            fs::write(folder.path(2), file).unwrap();
            match folder.frames(2, 0).unwrap().next() {
                Ok(frame) => assert!(at >= intact.len() - 6 && frame.corrupt.len() == 1, "byte {at}"),
                Err(error) => assert!(at < intact.len() - 6 && is_damage(&error), "byte {at}: {error}"),
            }
        }
    }

    #[test]
    fn frame_is_invalid_in_another_segment() {
        let (_directory, folder) = folder();
        folder.append_to(2, 0).unwrap().append(1, &[], b"rows").unwrap();
        fs::copy(folder.path(2), folder.path(4)).unwrap();
        assert!(folder.frames(2, 0).unwrap().next().is_ok());
        assert!(is_damage(&folder.frames(4, 0).unwrap().next().unwrap_err()));
    }

    #[test]
    fn neighboring_values_need_one_seek() {
        let (_directory, folder) = folder();
        let far = vec![0; 2 * SPAN_BYTES_MAX as usize];
        let payloads =
            [payload("a", "1"), payload("b", ""), payload("c", "3"), payload("d", far), payload("e", "5")];
        let entries = folder.append_to(2, 0).unwrap().append(1, &payloads, &[]).unwrap();
        for (wanted, seeks) in [(&[2, 0, 1][..], 1), (&[4, 0], 2), (&[0, 3, 4, 4], 1)] {
            let read =
                folder.read(&wanted.iter().map(|&at| entries[at].location).collect::<Vec<_>>()).unwrap();
            assert!(read.values.iter().eq(wanted.iter().map(|&at| &payloads[at].parts[0])), "{wanted:?}");
            assert_eq!(read.seeks, seeks, "{wanted:?}");
        }
    }
}
