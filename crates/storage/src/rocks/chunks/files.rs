//! The files that hold chunks: one per payload, with its chunks in arrival order.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};

use bytes::{Bytes, BytesMut};
use trunkline_ports::StorageError;
use trunkline_types::checksum;

/// A chunk's position in its payload's file, as stored in its row.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ChunkLocation {
    offset: u64,
    length: u32,
    checksum: u64,
}

impl ChunkLocation {
    pub(super) fn encode(self) -> Bytes {
        let Self { offset, length, checksum } = self;
        [&offset.to_be_bytes()[..], &length.to_be_bytes(), &checksum.to_be_bytes()].concat().into()
    }

    fn decode(row: &[u8]) -> Option<Self> {
        let (offset, rest) = row.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let checksum = u64::from_be_bytes(rest.try_into().ok()?);
        Some(Self { offset: u64::from_be_bytes(*offset), length: u32::from_be_bytes(*length), checksum })
    }
}

/// The files that were written and not yet fsynced.
#[derive(Debug, Default)]
pub(super) struct Unsynced {
    files: BTreeMap<u64, File>,
    /// Whether one of them was newly created, so that the folder needs an fsync too.
    has_new: bool,
}

#[derive(Debug)]
pub(super) struct ChunkFiles {
    folder: PathBuf,
}

impl ChunkFiles {
    pub(super) fn new(database: &Path) -> Self {
        Self { folder: database.join("chunks") }
    }

    /// Creates the folder if necessary. Its parent is always fsynced, because an earlier start may have
    /// crashed before doing so.
    pub(super) fn open(&self) -> std::io::Result<()> {
        fs::create_dir_all(&self.folder)?;
        File::open(self.folder.join(".."))?.sync_all()
    }

    /// Appends a chunk to its payload's file. It is durable once `unsynced` has been passed to
    /// [`Self::sync`].
    pub(super) fn append(
        &self,
        payload: u64,
        chunk: &[u8],
        unsynced: &mut Unsynced,
    ) -> std::io::Result<ChunkLocation> {
        let file = match unsynced.files.entry(payload) {
            Entry::Occupied(file) => file.into_mut(),
            Entry::Vacant(entry) => {
                let path = self.path(payload);
                unsynced.has_new |= !path.exists();
                entry.insert(File::options().append(true).create(true).open(path)?)
            }
        };
        let offset = file.metadata()?.len();
        file.write_all(chunk)?;
        let length = u32::try_from(chunk.len()).map_err(std::io::Error::other)?;
        Ok(ChunkLocation { offset, length, checksum: checksum(chunk) })
    }

    pub(super) fn sync(&self, unsynced: Unsynced) -> std::io::Result<()> {
        unsynced.files.values().try_for_each(File::sync_data)?;
        if unsynced.has_new { File::open(&self.folder)?.sync_all() } else { Ok(()) }
    }

    /// Reads the chunk that the location `row` points to into `buffer`, and verifies its checksum.
    pub(super) fn read(&self, payload: u64, row: &[u8], mut buffer: BytesMut) -> Result<Bytes, StorageError> {
        let path = self.path(payload);
        let corrupt = |problem: &str| StorageError::Corrupt(format!("{}: {problem}", path.display()));
        let location =
            ChunkLocation::decode(row).ok_or_else(|| corrupt("a chunk's location row is invalid"))?;
        buffer.resize(location.length as usize, 0);
        match File::open(&path).and_then(|file| file.read_exact_at(&mut buffer, location.offset)) {
            Ok(()) if checksum(&buffer) == location.checksum => Ok(buffer.freeze()),
            Ok(()) => Err(corrupt("a chunk does not fit its checksum")),
            Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::UnexpectedEof) => {
                Err(corrupt("a chunk is missing"))
            }
            Err(error) => Err(StorageError::Failed(format!("{}: {error}", path.display()))),
        }
    }

    pub(super) fn remove(&self, payload: u64) -> std::io::Result<()> {
        match fs::remove_file(self.path(payload)) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error),
            _ => Ok(()),
        }
    }

    /// Returns the IDs of the payloads that have a file.
    pub(super) fn payloads(&self) -> std::io::Result<Vec<u64>> {
        let number = |entry: fs::DirEntry| u64::from_str_radix(entry.file_name().to_str()?, 16).ok();
        fs::read_dir(&self.folder)?.filter_map(|entry| entry.map(number).transpose()).collect()
    }

    fn path(&self, payload: u64) -> PathBuf {
        self.folder.join(format!("{payload:016x}"))
    }
}
