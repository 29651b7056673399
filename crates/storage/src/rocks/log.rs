//! The write-ahead log of a database with payloads, which consists of its log segments.
//!
//! A commit appends one frame and fsyncs it. Only then does it write the rows and the payloads' locations to RocksDB,
//! without RocksDB's own log. RocksDB flushes all column families atomically, so its files always reflect a prefix of
//! the frames. Such a flush is a *checkpoint*. Recovery replays the frames after the last one.

use std::collections::BTreeMap;
use std::io;
use std::path::Path;

use rocksdb::{DB, WriteBatch};
use thiserror::Error;
use trunkline_ports::ColumnFamily;
use trunkline_ports::storage::{AccessPattern, Change};
use trunkline_types::hash64;

use super::segments::{self, DELETIONS, Deletion, Deletions, SegmentTable, Written, handle, is_log, tag};
use crate::error::OpenError;
use crate::segment::{Entry, GAP_BYTES_MAX, Payload, SegmentFolder, SegmentWriter, is_loss};

/// The maximum number of payloads per segment, which bounds the cleaner's memory.
pub(super) const PAYLOADS_MAX: u64 = 512 << 10;

/// A failed write, after which the state on disk is unknown.
#[derive(Debug, Error)]
pub(super) enum WriteError {
    #[error(transparent)]
    Segment(#[from] io::Error),
    #[error(transparent)]
    Database(#[from] rocksdb::Error),
}

/// The end of the log.
#[derive(Debug)]
pub(super) struct Log {
    folder: SegmentFolder,
    file: SegmentWriter,
    tail: Tail,
}

impl Log {
    /// Replays the frames after the last checkpoint, and cuts off a torn last frame. The frames up to the index
    /// `synced` are known to have been fsynced.
    ///
    /// No file is changed unless the log is intact and reaches `synced`.
    pub(super) fn recover(
        path: &Path,
        database: &DB,
        families: &[ColumnFamily],
        synced: u64,
    ) -> Result<(Self, SegmentTable), OpenError> {
        let folder = SegmentFolder::new(path);
        let corrupt = |why: String| OpenError::Corrupt { path: path.to_owned(), why };
        let io_error = |error: io::Error| OpenError::Disk { path: path.to_owned(), why: error.to_string() };
        let rocksdb_error = |error| OpenError::from_rocksdb(path, &error);
        let table = SegmentTable::load(database).map_err(rocksdb_error)?;
        let table = table.ok_or_else(|| corrupt("a row of its segment table is malformed".into()))?;
        let files = folder.list().map_err(io_error)?;

        let mut tail = Tail::at_checkpoint(&table, families);
        let is_new = files.is_empty() && table.lock().is_empty();
        let last = files.iter().copied().rfind(|&segment| is_log(segment)).unwrap_or(0);
        if !is_new {
            loop {
                match tail.replay(database, &table, &folder, synced, tail.segment >= last) {
                    Ok(()) if tail.segment >= last => break,
                    Ok(()) => tail.start_next(),
                    Err(WriteError::Database(error)) => return Err(rocksdb_error(error)),
                    Err(WriteError::Segment(error)) if !is_loss(&error) => return Err(io_error(error)),
                    Err(error) => return Err(corrupt(format!("log segment {}: {error}", tail.segment))),
                }
            }
        }
        if tail.written.last_frame < synced {
            let (found, expected) = (tail.written.last_frame, synced);
            return Err(OpenError::LostWrites { path: path.to_owned(), found, expected });
        }

        let file = folder.append_to(tail.segment, tail.written.bytes).map_err(io_error)?;
        tail.apply(database, &table, WriteBatch::new(), &[]).map_err(rocksdb_error)?;
        // The cleaner was interrupted while it wrote such a file, or before it deleted it.
        for segment in files.into_iter().filter(|segment| !table.lock().contains_key(segment)) {
            folder.remove(segment).map_err(io_error)?;
        }
        let mut log = Self { folder, file, tail };
        // As in RocksDB's own log, the first write marks the database as created.
        if log.last_frame() == 0 {
            log.commit(database, &table, WriteBatch::new(), &[], 0)
                .map_err(|error| io_error(io::Error::other(error)))?;
        }
        Ok((log, table))
    }

    /// Returns the index of the latest frame. Frames are numbered from 1.
    pub(super) fn last_frame(&self) -> u64 {
        self.tail.written.last_frame
    }

    /// Prepares the current segment for a small commit of about `bytes`.
    pub(super) fn preallocate(&mut self, bytes: u64) {
        self.file.preallocate(bytes);
    }

    /// Returns the space that the current segment takes after its last frame.
    pub(super) fn preallocated_bytes(&self) -> u64 {
        self.file.preallocated_bytes()
    }

    /// Starts the next segment if the current one has `segment_bytes` or [`PAYLOADS_MAX`].
    pub(super) fn seal_if_full(
        &mut self,
        database: &DB,
        table: &SegmentTable,
        segment_bytes: u64,
    ) -> Result<(), WriteError> {
        let Written { bytes, payloads, .. } = self.tail.written;
        let is_full = u64::from(bytes) >= segment_bytes || payloads >= PAYLOADS_MAX;
        if is_full { self.seal(database, table, self.tail.segment) } else { Ok(()) }
    }

    /// Makes `rows` and the changes of payloads durable, and then applies them to RocksDB. `now_ms` is the wall-clock time
    /// with which deletions are queued.
    pub(super) fn commit(
        &mut self,
        database: &DB,
        table: &SegmentTable,
        mut rows: WriteBatch,
        payload_changes: &[&Change],
        now_ms: u64,
    ) -> Result<(), WriteError> {
        let (mut payloads, mut deletions) = (Vec::with_capacity(payload_changes.len()), Vec::new());
        for change in payload_changes {
            match change {
                Change::Put(family, key, value) => {
                    payloads.push(Payload {
                        tag: tag(*family),
                        key: key.clone(),
                        parts: vec![value.clone()],
                    });
                }
                Change::PutParts(family, key, parts) => {
                    payloads.push(Payload { tag: tag(*family), key: key.clone(), parts: parts.clone() });
                }
                Change::Delete(family, key) => {
                    deletions.push(Deletion {
                        tag: tag(*family),
                        from: key.to_vec(),
                        to: [key, &[0][..]].concat(),
                    });
                }
                Change::DeleteRange(family, from, to) => {
                    deletions.push(Deletion { tag: tag(*family), from: from.to_vec(), to: to.to_vec() });
                }
            }
        }
        let index = self.last_frame() + 1;
        if !deletions.is_empty() {
            let deletions = Deletions { at_ms: now_ms, ranges: deletions };
            rows.put_cf(handle(database, DELETIONS), index.to_be_bytes(), segments::encode(&deletions));
        }
        payloads.sort_by(|a, b| (a.tag, &a.key).cmp(&(b.tag, &b.key)));
        let entries = self.file.append(index, &payloads, rows.data())?;
        (self.tail.written.bytes, self.tail.written.last_frame) = (self.file.end(), index);
        Ok(self.tail.apply(database, table, rows, &entries)?)
    }

    /// Starts the next log segment if commits still append to `segment`.
    pub(super) fn seal(
        &mut self,
        database: &DB,
        table: &SegmentTable,
        segment: u32,
    ) -> Result<(), WriteError> {
        if segment == self.tail.segment {
            // Recovery accepts bytes after the last frame only in the newest segment.
            self.file.trim()?;
            self.tail.start_next();
            self.file = self.folder.append_to(self.tail.segment, 0)?;
            self.tail.apply(database, table, WriteBatch::new(), &[])?;
        }
        Ok(())
    }
}

/// The state of the last log segment that RocksDB has seen. Commits and recovery advance it in the same way.
#[derive(Debug)]
struct Tail {
    /// The column families of payloads, by tag.
    families: BTreeMap<u8, ColumnFamily>,
    segment: u32,
    written: Written,
    /// The end of the segment's latest payload for each family and hash of a key prefix.
    prefix_ends: BTreeMap<(u8, u64), u32>,
}

impl Tail {
    fn at_checkpoint(table: &SegmentTable, families: &[ColumnFamily]) -> Self {
        let table = table.lock();
        let segment = segments::active(&table).unwrap_or(0);
        let written = table.get(&segment).map(|segment| segment.written).unwrap_or_default();
        let families = families.iter().filter(|family| family.has_payloads);
        let families = families.map(|family| (tag(*family), *family)).collect();
        Self { families, segment, written, prefix_ends: BTreeMap::new() }
    }

    fn start_next(&mut self) {
        self.segment += 2;
        self.written = Written { last_frame: self.written.last_frame, ..Written::default() };
        self.prefix_ends.clear();
    }

    /// Applies the remaining frames of the current segment.
    ///
    /// Each frame is fsynced before the next is written, so only the very last one can be torn. Damage to any other
    /// frame is an error, unless it affects only payloads, which a replica can supply again.
    fn replay(
        &mut self,
        database: &DB,
        table: &SegmentTable,
        folder: &SegmentFolder,
        synced: u64,
        is_last: bool,
    ) -> Result<(), WriteError> {
        let invalid = |why: String| io::Error::new(io::ErrorKind::InvalidData, why).into();
        // A killed process may have left its last frame in the page cache, and a checkpoint must not get ahead of it.
        if folder.sync(self.segment)? < self.written.bytes.into() {
            return Err(invalid(format!("it is shorter than the {} bytes that it had", self.written.bytes)));
        }
        let mut frames = folder.frames(self.segment, self.written.bytes)?;
        while !frames.is_at_end() {
            let index = self.written.last_frame + 1;
            let frame = frames.next();
            let is_incomplete = match &frame {
                Ok(frame) => !frame.corrupt.is_empty(),
                Err(error) => {
                    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
                }
            };
            let may_be_torn = is_incomplete && is_last && index > synced;
            if may_be_torn && !folder.has_frame_after(self.segment, self.written.bytes, index)? {
                break;
            }
            let frame = frame?;
            if frame.index != index {
                return Err(invalid(format!("frame {} is in the place of frame {index}", frame.index)));
            }
            if frame.entries.iter().any(|entry| !self.families.contains_key(&entry.tag)) {
                return Err(invalid(format!("frame {index} has a payload of an unknown column family")));
            }
            // The fsync of the very last frame may have failed.
            let is_in_doubt = is_last
                && index > synced
                && !frames.has_header()?
                && !folder.has_frame_after(self.segment, frames.offset(), index)?;
            if is_in_doubt && folder.durable_end(self.segment, self.written.bytes)? < frames.offset().into() {
                break;
            }
            (self.written.bytes, self.written.last_frame) = (frames.offset(), index);
            self.apply(database, table, WriteBatch::from_data(&frame.rows), &frame.entries)?;
            if is_in_doubt {
                break;
            }
        }
        Ok(())
    }

    /// Writes the rows and locations of a durable frame to RocksDB, together with the position of the log.
    fn apply(
        &mut self,
        database: &DB,
        table: &SegmentTable,
        mut rows: WriteBatch,
        entries: &[Entry],
    ) -> Result<(), rocksdb::Error> {
        for entries in entries.chunk_by(|a, b| a.tag == b.tag) {
            let family = self.families[&entries[0].tag];
            let locations = handle(database, family);
            for entry in entries {
                rows.put_cf(locations, &entry.key, entry.location.encode());
                self.written.payload_bytes += entry.bytes();
            }
            self.count_seeks(family, entries);
        }
        self.written.payloads += entries.len() as u64;
        table.write_appended(database, rows, self.segment, self.written)
    }

    /// Counts the payloads that are far from the previous one with the same key prefix.
    fn count_seeks(&mut self, family: ColumnFamily, entries: &[Entry]) {
        let AccessPattern::Appended { prefix } = family.access else { return };
        let prefix = |entry: &Entry| hash64(entry.key.get(..usize::from(prefix)).unwrap_or(&entry.key));
        for run in entries.chunk_by(|a, b| prefix(a) == prefix(b)) {
            let (first, last) = (&run[0], &run[run.len() - 1]);
            let previous = self.prefix_ends.insert((first.tag, prefix(first)), last.location.end());
            self.written.seeks +=
                u64::from(previous.is_some_and(|end| first.location.offset - end > GAP_BYTES_MAX));
        }
    }
}
