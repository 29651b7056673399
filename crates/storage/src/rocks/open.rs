//! Opens the database with all its column families, and checks its format version.

use std::path::Path;

use rocksdb::{ColumnFamilyDescriptor, DB, WriteOptions};
use trunkline_ports::ColumnFamily;

use super::log::Log;
use super::segments::{DELETIONS, SEGMENTS, SegmentTable, tag};
use super::{tuning, wal};
use crate::directory::create_durably;
use crate::error::OpenError;
use crate::memory::SharedMemory;
use crate::options::Options;
use crate::segment::SegmentFolder;

/// The column family for this crate's own keys. RocksDB always creates it, so callers cannot use the name.
pub(crate) const DEFAULT_FAMILY: &str = "default";
const FORMAT_KEY: &[u8] = b"format";
/// The layout of the database. A change of the stored data gets a new feature version instead (ADR 6).
const FORMAT: u32 = 5;
/// The version of a database with payloads, to which [`FORMAT`] is raised when it is opened. It keeps the previous release
/// from replaying the log, because that release's checkpoints would leave out a store's journal.
const PAYLOADS_FORMAT: u32 = 6;

pub(super) fn has_payloads(families: &[ColumnFamily]) -> bool {
    families.iter().any(|family| family.has_payloads)
}

/// Returns the caller's column families, and those that this crate needs for them.
pub(super) fn all_families(declared: &[ColumnFamily]) -> Vec<ColumnFamily> {
    let mut tags: Vec<_> =
        declared.iter().filter(|family| family.has_payloads).map(|family| tag(*family)).collect();
    tags.sort_unstable();
    assert!(tags.is_sorted_by(|a, b| a < b), "two column families of payloads have the same tag; rename one");
    declared
        .iter()
        .copied()
        .chain([SEGMENTS, DELETIONS].into_iter().filter(|_| has_payloads(declared)))
        .collect()
}

/// An open database that has recovered from its write-ahead log.
pub(super) struct Recovered {
    pub(super) database: DB,
    /// The database's options, which hold its statistics counters.
    pub(super) tuning: rocksdb::Options,
    /// `None` for a database without payloads.
    pub(super) log: Option<Log>,
    pub(super) segments: SegmentTable,
}

/// Returns the number of the latest durable write.
pub(super) fn last_write(database: &DB, log: Option<&Log>) -> u64 {
    log.map_or_else(|| database.latest_sequence_number(), Log::last_frame)
}

/// Opens the database, and checks that it contains the write with the number `synced`.
pub(super) fn recover(
    path: &Path,
    families: &[ColumnFamily],
    options: &Options,
    memory: &SharedMemory,
    synced: u64,
) -> Result<Recovered, OpenError> {
    wal::drop_torn_record(path)?;
    let (database, tuning) = open(path, families, options, memory)?;
    if has_payloads(families) {
        let (log, segments) = Log::recover(path, &database, families, synced)?;
        return Ok(Recovered { database, tuning, log: Some(log), segments });
    }
    match last_write(&database, None) {
        found if found < synced => {
            Err(OpenError::LostWrites { path: path.to_owned(), found, expected: synced })
        }
        _ => Ok(Recovered { database, tuning, log: None, segments: SegmentTable::default() }),
    }
}

pub(super) fn open(
    path: &Path,
    families: &[ColumnFamily],
    options: &Options,
    memory: &SharedMemory,
) -> Result<(DB, rocksdb::Options), OpenError> {
    let mut names: Vec<_> = families.iter().map(|family| family.name).chain([DEFAULT_FAMILY]).collect();
    names.sort_unstable();
    assert!(names.windows(2).all(|pair| pair[0] != pair[1]), "column family names must be unique: {names:?}");
    let disk_error =
        |error: std::io::Error| OpenError::Disk { path: path.to_owned(), why: error.to_string() };
    create_durably(path).map_err(disk_error)?;
    let has_payloads = has_payloads(families);
    let db_options = tuning::database_options(has_payloads, options, memory);
    // RocksDB requires opening every existing column family, so unknown ones are opened and left untouched.
    let present = if path.join("CURRENT").try_exists().map_err(disk_error)? {
        DB::list_cf(&db_options, path).map_err(|error| OpenError::from_rocksdb(path, &error))?
    } else {
        Vec::new()
    };
    if has_payloads {
        // The folder is checked before RocksDB changes any file. It is created before the database, so that an
        // interrupted first start is not mistaken for damage.
        let folder = SegmentFolder::new(path);
        if !present.is_empty() && !folder.exists().map_err(disk_error)? {
            let why = "its folder `segments` is missing".into();
            return Err(OpenError::Corrupt { path: path.to_owned(), why });
        }
        folder.create_folder().map_err(disk_error)?;
    }
    let unknown = present.into_iter().filter(|name| families.iter().all(|family| family.name != name));
    let names = families
        .iter()
        .map(|family| (family.name.to_owned(), Some(*family)))
        .chain(unknown.map(|name| (name, None)))
        .chain([(DEFAULT_FAMILY.to_owned(), None)])
        .collect::<std::collections::BTreeMap<_, _>>();
    let descriptors = names.into_iter().map(|(name, family)| {
        ColumnFamilyDescriptor::new(name, tuning::family_options(family, options, memory))
    });
    let database = DB::open_cf_descriptors(&db_options, path, descriptors)
        .map_err(|error| OpenError::from_rocksdb(path, &error))?;
    check_format(&database, path, if has_payloads { PAYLOADS_FORMAT } else { FORMAT })?;
    Ok((database, db_options))
}

fn put_format(database: &DB, format: u32) -> Result<(), rocksdb::Error> {
    let mut durable = WriteOptions::default();
    durable.set_sync(true);
    database.put_opt(FORMAT_KEY, format.to_string(), &durable)
}

fn check_format(database: &DB, path: &Path, known: u32) -> Result<(), OpenError> {
    let convert = |error: rocksdb::Error| OpenError::from_rocksdb(path, &error);
    let corrupt = |problem: &str| OpenError::Corrupt { path: path.to_owned(), why: problem.to_owned() };
    let Some(stored) = database.get(FORMAT_KEY).map_err(convert)? else {
        if database.latest_sequence_number() > 0 {
            return Err(corrupt("it has no format version"));
        }
        return put_format(database, known).map_err(convert);
    };
    let found = std::str::from_utf8(&stored).ok().and_then(|text| text.parse::<u32>().ok());
    match found {
        None => Err(corrupt("its format version is not a number")),
        Some(found) if found == known => Ok(()),
        Some(FORMAT) => put_format(database, known).map_err(convert),
        Some(found) => Err(OpenError::UnsupportedFormat { path: path.to_owned(), found, known }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FAMILY: ColumnFamily = ColumnFamily::new("rows");

    fn reopen_after(change: impl FnOnce(&DB)) -> Result<DB, OpenError> {
        let directory = tempfile::tempdir().unwrap();
        let options = Options::small();
        let memory = SharedMemory::new(&options);
        change(&open(directory.path(), &[FAMILY], &options, &memory).unwrap().0);
        open(directory.path(), &[FAMILY], &options, &memory).map(|(database, _)| database)
    }

    #[test]
    fn current_format_reopens() {
        assert!(reopen_after(|_| ()).is_ok());
    }

    #[test]
    fn database_with_payloads_is_raised_to_its_own_format() {
        let (directory, options) = (tempfile::tempdir().unwrap(), Options::small());
        let (families, memory) = ([ColumnFamily::for_payloads("payloads")], SharedMemory::new(&options));
        let reopen = || open(directory.path(), &families, &options, &memory).unwrap().0;
        put_format(&reopen(), FORMAT).unwrap();
        assert_eq!(reopen().get(FORMAT_KEY).unwrap().unwrap(), b"6");
    }

    #[test]
    fn other_format_is_rejected() {
        let error = reopen_after(|database| database.put(FORMAT_KEY, "7").unwrap()).unwrap_err();
        assert!(matches!(error, OpenError::UnsupportedFormat { found: 7, known: FORMAT, .. }), "{error}");
        assert!(
            error.to_string().contains(
                "has format 7, but this version reads only format 5; start the version that wrote it"
            )
        );
    }

    #[test]
    fn missing_or_invalid_format_is_corrupt() {
        let missing = reopen_after(|database| database.delete(FORMAT_KEY).unwrap()).unwrap_err();
        let unreadable = reopen_after(|database| database.put(FORMAT_KEY, "one").unwrap()).unwrap_err();
        for error in [missing, unreadable] {
            assert!(matches!(error, OpenError::Corrupt { .. }), "{error}");
        }
    }
}
