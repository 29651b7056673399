//! Writes the generated files and the certificates to a directory.
//!
//! The file `.generated` lists the files of the previous run. Only those are overwritten or deleted.

use std::collections::BTreeSet;
use std::path::{Component, Path};
use std::{fs, io};

use serde::Serialize;
use trunkline_auth::atomic_file::{self, PUBLIC, SECRET};
use trunkline_auth::issue::{Directory, LEAF_TTL};
use trunkline_cli::{MapFile, archive_keys};

use crate::GenerateError;
use crate::cluster::Cluster;
use crate::files::{ARCHIVE_CREDENTIALS, Content, Files, MACHINES};

const LIST: &str = ".generated";
const MAP: &str = "map.toml";
const EXECUTABLE: u32 = 0o755;

/// The differences between a directory and its previous state.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Changes {
    /// Whether the directory had no generated files.
    pub is_first_run: bool,
    /// Whether the cluster map is new or has changed.
    pub map_changed: bool,
    /// Whether the map has other archive locations than the previous one.
    pub locations_changed: bool,
    /// Whether the key of the archive was created.
    pub is_archive_key_new: bool,
    /// The changes of the map that an initialized cluster rejects.
    pub changed_fixed_numbers: Vec<FixedNumber>,
    /// The machines that are new, or whose files have changed.
    pub changed_machines: BTreeSet<String>,
    /// The machines that no longer run one of their processes, or any.
    pub reduced_machines: BTreeSet<String>,
}

/// A changed number that is fixed when a cluster is initialized.
#[derive(Debug, PartialEq, Eq, Serialize)]
pub struct FixedNumber {
    /// The key in the description, such as `buckets`.
    pub key: &'static str,
    /// The value in the previous map.
    pub previous: u32,
    /// The value in the new map.
    pub current: u32,
}

pub(crate) fn write(files: &Files, cluster: &Cluster, directory: &Path) -> Result<Changes, GenerateError> {
    let (map, previous) = (&cluster.map, read_list(directory)?);
    let is_foreign =
        |name: &&String| !previous.contains(*name) && directory.join(name).symlink_metadata().is_ok();
    if let Some(name) = files.contents().keys().find(is_foreign) {
        return Err(GenerateError::Invalid(format!(
            "{} exists, and this command has not written it; move it away, or choose another directory with --out",
            directory.join(name).display()
        )));
    }
    let mut changes = Changes { is_first_run: previous.is_empty(), ..Changes::default() };
    let certs = directory.join("certs");
    prepare_certificates(&certs, &map.name, &cluster.client_hosts(), changes.is_first_run)?;
    // A map that is missing or damaged is only replaced.
    let previous_map = MapFile::read(&directory.join(MAP)).ok();
    if let Some(previous_map) = &previous_map {
        changes.changed_fixed_numbers = changed_fixed_numbers(previous_map, map);
        changes.locations_changed =
            map.archive.iter().any(|(name, url)| previous_map.archive.get(name) != Some(url));
    }
    changes.is_archive_key_new = prepare_archive_key(&certs, previous_map.as_ref(), map)?;
    for (name, content) in files.contents() {
        if let Content::Credential(file) = content
            && file.ends_with(archive_keys::FILE)
        {
            archive_keys::check_replacement(&directory.join(name), &certs.join(file))?;
        }
    }

    for name in previous.iter().filter(|name| !files.contents().contains_key(*name)) {
        remove(directory, name)?;
        if name.ends_with(".toml") && !name.ends_with(ARCHIVE_CREDENTIALS) {
            changes.reduced_machines.extend(machine_of(name));
        }
    }
    // The list comes first, so that the files of an interrupted run do not count as the user's.
    let list: String = files.contents().keys().flat_map(|name| [name.as_str(), "\n"]).collect();
    update(&directory.join(LIST), list.as_bytes(), PUBLIC)?;
    for (name, content) in files.contents() {
        let path = directory.join(name);
        let has_changed = match content {
            Content::Text(text) => update(&path, text.as_bytes(), PUBLIC)?,
            Content::Script(text) => update(&path, text.as_bytes(), EXECUTABLE)?,
            Content::Credential(file) => {
                let source = certs.join(file);
                let is_public = [".pem", ".crt", ".json"].iter().any(|suffix| file.ends_with(suffix));
                let bytes = fs::read(&source).map_err(file_error("read", &source))?;
                update(&path, &bytes, if is_public { PUBLIC } else { SECRET })?
            }
            Content::ArchiveCredentials => {
                let source = cluster.archive_credentials.as_ref().expect("the description has the file");
                update(&path, &fs::read(source).map_err(file_error("read", source))?, SECRET)?
            }
        };
        if has_changed {
            changes.map_changed |= name == MAP;
            changes.changed_machines.extend(machine_of(name));
        }
    }
    Ok(changes)
}

/// Ignores a number that `current` omits, because an existing cluster then keeps its own.
fn changed_fixed_numbers(previous: &MapFile, current: &MapFile) -> Vec<FixedNumber> {
    let previous = previous.map(&[]);
    let numbers = [
        ("buckets", previous.buckets, Some(current.buckets)),
        ("ordering-groups", previous.ordering_groups.into(), current.ordering_groups.map(u32::from)),
        ("position-groups", previous.position_groups.into(), current.position_groups.map(u32::from)),
        ("store-workers", previous.store_worker_count().into(), current.store_workers.map(u32::from)),
    ];
    let mut changed = Vec::new();
    for (key, previous, current) in numbers {
        if let Some(current) = current.filter(|current| *current != previous) {
            changed.push(FixedNumber { key, previous, current });
        }
    }
    changed
}

fn prepare_certificates(
    path: &Path,
    cluster: &str,
    hosts: &[String],
    is_first_run: bool,
) -> Result<(), GenerateError> {
    if Directory::exists(path) {
        let directory = Directory::open(path)?;
        if directory.cluster() != cluster {
            return Err(GenerateError::Invalid(format!(
                "{} belongs to the cluster {}, and a cluster cannot be renamed; choose another directory with --out",
                path.display(),
                directory.cluster()
            )));
        }
        directory.add_hosts(hosts)?;
    } else if is_first_run {
        Directory::init(path, cluster, hosts, LEAF_TTL)?;
    } else {
        return Err(GenerateError::Invalid(format!(
            "{} lacks ca.pem or private/, and the machines would not trust new keys; restore it from your backup",
            path.display()
        )));
    }
    Ok(())
}

/// Creates the key of the archive, if the cluster starts to archive. Returns whether it has.
fn prepare_archive_key(
    certs: &Path,
    previous: Option<&MapFile>,
    map: &MapFile,
) -> Result<bool, GenerateError> {
    let (has_archived, exists) =
        (previous.is_some_and(|map| !map.archive.is_empty()), archive_keys::exists(certs));
    if map.archive.is_empty() && has_archived {
        return Err(GenerateError::Invalid(format!(
            "the description no longer has `archive`, but a cluster cannot stop archiving, and its stores would lose their \
             key; put it back, or delete {MAP} first if the cluster never had these locations"
        )));
    } else if map.archive.is_empty() {
        return Ok(false);
    } else if has_archived && !exists {
        return Err(GenerateError::Invalid(format!(
            "{} lacks message-store/{}, and no other key decrypts the archived messages; restore it from your backup or \
             from a store",
            certs.display(),
            archive_keys::FILE
        )));
    }
    archive_keys::create_if_missing(certs)?;
    Ok(!exists)
}

/// Returns the files of the previous run. Ignores lines that lead out of the directory.
fn read_list(directory: &Path) -> Result<BTreeSet<String>, GenerateError> {
    let path = directory.join(LIST);
    let text = match trunkline_text::read_to_string(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => String::new(),
        result => result.map_err(file_error("read", &path))?,
    };
    let is_inside =
        |line: &&str| Path::new(line).components().all(|part| matches!(part, Component::Normal(_)));
    Ok(text.lines().filter(|line| !line.is_empty()).filter(is_inside).map(str::to_owned).collect())
}

fn machine_of(name: &str) -> Option<String> {
    let (machine, _) = name.strip_prefix(MACHINES)?.strip_prefix('/')?.split_once('/')?;
    Some(machine.to_owned())
}

/// Writes a file unless it already has `content`. Returns whether it has changed.
fn update(path: &Path, content: &[u8], mode: u32) -> Result<bool, GenerateError> {
    if fs::read(path).is_ok_and(|old| old == content) {
        return Ok(false);
    }
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(file_error("create", parent))?;
    }
    atomic_file::write(path, content, mode).map_err(file_error("write", path))?;
    Ok(true)
}

/// Deletes a file, and the subdirectories that this leaves empty.
fn remove(directory: &Path, name: &str) -> Result<(), GenerateError> {
    let path = directory.join(name);
    match fs::remove_file(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {}
        result => result.map_err(file_error("remove", &path))?,
    }
    for parent in path.ancestors().skip(1).take_while(|parent| *parent != directory) {
        if fs::remove_dir(parent).is_err() {
            break;
        }
    }
    Ok(())
}

fn file_error(action: &'static str, path: &Path) -> impl FnOnce(io::Error) -> GenerateError {
    let path = path.to_owned();
    move |error| GenerateError::File { action, path, error }
}
