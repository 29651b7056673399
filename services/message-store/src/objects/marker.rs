//! Checks that a location belongs to this cluster, and that this store has its key.
//!
//! A store writes to a location, or deletes there, only while it can read the *marker*, `<cluster>/marker`, and has a key that is
//! valid in the location's [`KeyRecords`]. Both are first written when every store has written an encrypted *probe* there, and has
//! read and decrypted those of all others. A voter of group 0 directs these [steps](run_step):
//!
//! - for `trunkline archive set`, before the cluster map changes;
//! - on its own for the locations of a cluster's first map, as soon as all stores run. That changes no map, and needs no operator.
//!   Until then [`verify`] fails, so nothing is archived.
//!
//! The marker is not encrypted, so it stays valid when the keys change, and a late write of it does no harm. It has the IDs of its
//! writer's keys, but only to distinguish a wrong key from a location that has lost its records.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use thiserror::Error;
use tokio::time::Instant;
use trunkline_ports::objects::{KeyError, KeyRing, ObjectError};
use trunkline_types::archive::ObjectName;
use trunkline_types::{ClusterId, MutexExt as _, NodeId, hash64};
use trunkline_wire::internal::{CheckLocationRequest, CheckLocationResponse, LocationStep};

use super::encryption::{DecodeError, ObjectCipher};
use super::key_records::{KeyRecords, decode_ids, encode_ids};
use super::location::{Location, VerifiedMarker};
use super::locations::Locations;

/// How long [`verify`] relies on a marker that it has read.
const VERIFIED_FOR: Duration = Duration::from_secs(60);
/// The number of listed objects among which a check searches for those of another cluster.
const LISTED_OBJECTS_MAX: usize = 2_000;
const PROBE_READS_MAX: usize = 16;

/// The reason why a store must not use a location.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub(crate) enum MarkerError {
    #[error(transparent)]
    Request(#[from] ObjectError),
    #[error(
        "the cluster's marker is missing or damaged; if the location is the right one and is mounted, run `trunkline archive set`"
    )]
    Missing,
    #[error(
        "the store has none of the cluster's current keys; all stores need the same archive.key-file, and a rotation must add the new \
         key before it removes the old one"
    )]
    WrongKey,
    /// The first field is the name of the store that has written the probe.
    #[error("the object that {0} has just written cannot be decrypted, because the store lacks its key: {1}")]
    KeysDiffer(String, KeyError),
    #[error(transparent)]
    NoKey(#[from] KeyError),
    #[error(
        "cluster {0} uses it; choose another prefix, or delete that cluster's objects if it no longer exists"
    )]
    OtherCluster(ClusterId),
    /// The field is the name of the store that has written the probe.
    #[error(
        "the object that {0} has just written is missing or damaged; a directory must be shared by all stores"
    )]
    NotShared(String),
}

/// The result of a successful [`read_marker`].
struct Findings<'a> {
    /// The marker as it is stored.
    marker: Bytes,
    records: KeyRecords<'a>,
}

/// Like [`verify`], but first checks the store's configuration, which reads the credentials file.
pub(crate) async fn verify_with_configuration(
    locations: &Locations,
    location: &Location,
) -> Result<(), MarkerError> {
    locations.check_configuration(location)?;
    verify(locations, location).await
}

/// Checks that `location` has this cluster's marker, and that one of the current keys is valid there. Records the changes of the
/// keys. Makes no request for a minute after a success, unless a read has failed or the keys have changed. A missing marker or key becomes the
/// location's [failure](Location::failure). Also fails if the latest check of the configuration has failed.
pub(crate) async fn verify(locations: &Locations, location: &Location) -> Result<(), MarkerError> {
    if let Some(error) = location.configuration_error() {
        return Err(error.into());
    }
    let key_ids = locations.keys().and_then(KeyRing::ids).unwrap_or_default();
    let is_valid = |marker: &VerifiedMarker| Instant::now() < marker.until && marker.key_ids == key_ids;
    if !location.fails_reads() && location.verified.locked().as_ref().is_some_and(is_valid) {
        return Ok(());
    }
    let Findings { marker, records } = read_marker(locations, location).await?;
    let until = Instant::now() + VERIFIED_FOR;
    // The location reports a failed update, and the next check repeats it.
    let is_updated = records.update().await.is_ok();
    // Only a write ends the failure of writes, and this store may have nothing else to write.
    if is_updated && location.failure().is_some() {
        let _ = location.put(marker_path(locations), vec![marker]).await;
    }
    *location.verified.locked() = Some(VerifiedMarker { key_ids: records.into_ids(), until });
    Ok(())
}

/// Records this store's keys and writes the marker, which allows all stores with one of those keys to use `location`.
pub(crate) async fn create(locations: &Locations, location: &Location) -> Result<(), MarkerError> {
    let ids = locations.keys()?.ids()?;
    let marker = encode_ids(&ids);
    let records = KeyRecords::read(location, locations.cluster(), ids).await?;
    records.update().await?;
    Ok(location.put(marker_path(locations), vec![marker]).await?)
}

/// Serves `CheckLocation` on the store `me`.
pub(crate) async fn run_step(
    locations: &Locations,
    me: NodeId,
    request: &CheckLocationRequest,
) -> CheckLocationResponse {
    let location = &locations.open(&request.datacenter.as_str().into(), &request.url);
    let own_probe = probe_path(locations, request.nonce, me);
    let step = async {
        match request.step() {
            LocationStep::ReadMarker => read_marker_or_owner(locations, location).await,
            LocationStep::WriteProbe => Ok(location.put(own_probe, vec![encode_probe(locations)?]).await?),
            LocationStep::ReadProbes => {
                read_probes(locations, location, request.nonce, &request.writers).await
            }
            LocationStep::DeleteProbe => Ok(location.delete(vec![own_probe]).await?),
            LocationStep::WriteMarker => create(locations, location).await,
            LocationStep::Unspecified => Err(ObjectError::Refused("the step is unknown".to_owned()).into()),
        }
    };
    let response = CheckLocationResponse { node: me.0, ..CheckLocationResponse::default() };
    match step.await {
        Ok(()) => response,
        Err(MarkerError::Missing) => CheckLocationResponse { lacks_marker: true, ..response },
        Err(error) => CheckLocationResponse {
            is_temporary: matches!(error, MarkerError::Request(ObjectError::Unavailable(_))),
            error: error.to_string(),
            ..response
        },
    }
}

/// Calls [`read_marker_and_keys`], and records the outcome in `location`.
async fn read_marker<'a>(locations: &Locations, location: &'a Location) -> Result<Findings<'a>, MarkerError> {
    let result = read_marker_and_keys(locations, location).await;
    match &result {
        Ok(_) => location.set_marker_error(None),
        Err(MarkerError::Request(_)) => {}
        Err(error) => {
            *location.verified.locked() = None;
            location.set_marker_error(Some(error.to_string()));
        }
    }
    result
}

/// Fails unless `location` has the marker, and one of the current keys is valid there. Writes nothing.
async fn read_marker_and_keys<'a>(
    locations: &Locations,
    location: &'a Location,
) -> Result<Findings<'a>, MarkerError> {
    let marker = read(location, marker_path(locations)).await?;
    let ids_of_writer = decode_ids(&marker).ok_or(MarkerError::Missing)?;
    let records = KeyRecords::read(location, locations.cluster(), locations.keys()?.ids()?).await?;
    if records.has_valid_key() {
        return Ok(Findings { marker, records });
    }
    // A write of the marker can arrive after the location was emptied.
    let records_of_writer = KeyRecords::read(location, locations.cluster(), ids_of_writer).await?;
    Err(if records_of_writer.is_empty() { MarkerError::Missing } else { MarkerError::WrongKey })
}

/// Like [`read_marker`], but fails with [`MarkerError::OtherCluster`] if that is why the marker is missing.
async fn read_marker_or_owner(locations: &Locations, location: &Location) -> Result<(), MarkerError> {
    locations.check_configuration(location)?;
    match read_marker(locations, location).await {
        Err(MarkerError::Missing) => {}
        result => return result.map(drop),
    }
    let mut listing = location.list(String::new()).take(LISTED_OBJECTS_MAX);
    while let Some(object) = listing.try_next().await? {
        if let Some(other) = owner(&object.path).filter(|owner| *owner != locations.cluster()) {
            return Err(MarkerError::OtherCluster(other));
        }
    }
    Err(MarkerError::Missing)
}

/// Returns the cluster whose marker or archived object has this path.
fn owner(path: &str) -> Option<ClusterId> {
    let (folder, name) = path.split_once('/')?;
    let cluster = ClusterId::try_from(folder.to_owned()).ok()?;
    (name == "marker" || ObjectName::from_path(cluster, path).is_some()).then_some(cluster)
}

async fn read_probes(
    locations: &Locations,
    location: &Location,
    nonce: u64,
    writers: &BTreeMap<u64, String>,
) -> Result<(), MarkerError> {
    // A listing may lack new objects, so this only tests the permission.
    location.list(probe_folder(locations)).try_next().await?;
    let read_probe = |(writer, name): (u64, String)| async move {
        let path = probe_path(locations, nonce, NodeId(writer));
        match read(location, path).await.and_then(|stored| check_probe(locations, &stored, &name)) {
            Err(MarkerError::Missing) => Err(MarkerError::NotShared(name)),
            result => result,
        }
    };
    stream::iter(writers.clone()).map(read_probe).buffered(PROBE_READS_MAX).try_collect().await
}

/// Returns a marker or a probe as it is stored.
async fn read(location: &Location, path: String) -> Result<Bytes, MarkerError> {
    match location.get(path, None).await {
        Err(ObjectError::Missing) => Err(MarkerError::Missing),
        result => result.map_err(MarkerError::Request),
    }
}

/// Returns an encrypted footer with the cluster's ID, and a hash that distinguishes damage from a wrong key.
fn encode_probe(locations: &Locations) -> Result<Bytes, KeyError> {
    let content = locations.cluster().0.to_be_bytes().to_vec();
    let footer = ObjectCipher::generate(locations.keys()?)?.into_footer(content);
    Ok([&footer[..], &hash64(&footer).to_be_bytes()].concat().into())
}

/// Checks that the current keys decrypt the probe of the store `writer`.
fn check_probe(locations: &Locations, stored: &[u8], writer: &str) -> Result<(), MarkerError> {
    let intact = stored.split_last_chunk().filter(|(footer, hash)| hash64(footer).to_be_bytes() == **hash);
    let (footer, _) = intact.ok_or(MarkerError::Missing)?;
    match ObjectCipher::from_footer(locations.keys()?, footer) {
        Ok((_, content)) if content[..] == locations.cluster().0.to_be_bytes() => Ok(()),
        Ok(_) | Err(DecodeError::Damaged(_)) => Err(MarkerError::Missing),
        Err(DecodeError::Key(error)) => Err(MarkerError::KeysDiffer(writer.to_owned(), error)),
    }
}

fn marker_path(locations: &Locations) -> String {
    format!("{}/marker", ObjectName::cluster_folder(locations.cluster()))
}

fn probe_folder(locations: &Locations) -> String {
    format!("{}/probes", ObjectName::cluster_folder(locations.cluster()))
}

fn probe_path(locations: &Locations, nonce: u64, writer: NodeId) -> String {
    format!("{}/{nonce:016x}-{writer}", probe_folder(locations))
}
