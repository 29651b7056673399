//! Checks that a location belongs to this cluster, and that this store has its key.
//!
//! The *marker*, `<cluster>/marker`, is a small encrypted object. A store writes to a location, or deletes there, only while it can
//! read the marker. The marker is first written when every store has written a *probe* there, and has read and decrypted those of
//! all others. A voter of group 0 directs these [steps](run_step):
//!
//! - for `trunkline archive set`, before the cluster map changes;
//! - on its own for the locations of a cluster's first map, as soon as all stores run. That changes no map, and needs no operator.
//!   Until then [`verify`] fails, so nothing is archived.
//!
//! [`verify`] regularly encrypts the marker again to the store's current keys. The marker thus follows a rotation that first adds
//! a key and later removes the old one, but a store whose key was replaced cannot read it.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use thiserror::Error;
use tokio::time::Instant;
use trunkline_ports::objects::{KeyError, ObjectError};
use trunkline_types::archive::ObjectName;
use trunkline_types::{ClusterId, MutexExt as _, NodeId, hash64};
use trunkline_wire::internal::{CheckLocationRequest, CheckLocationResponse, LocationStep};

use super::encryption::{DecodeError, ObjectCipher};
use super::location::{Location, VerifiedMarker};
use super::locations::Locations;

/// How long [`verify`] relies on a marker that it has read.
const VERIFIED_FOR: Duration = Duration::from_secs(60);
/// How often [`verify`] encrypts the marker again. It cannot find out whether the keys have changed.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(600);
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
    /// The first field describes the object.
    #[error("{0} cannot be decrypted, because the store lacks its key: {1}")]
    WrongKey(String, KeyError),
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

/// Checks that `location` has this cluster's marker, and that the current keys decrypt it. Makes no request for a minute after a
/// success, unless a read has failed since. A missing marker or key, or a broken credentials file, becomes the location's
/// [failure](Location::failure).
pub(crate) async fn verify(locations: &Locations, location: &Location) -> Result<(), MarkerError> {
    locations.check_configuration(location)?;
    let cached = location.verified.locked().clone();
    // The key file may have been replaced since.
    let is_valid = |marker: &VerifiedMarker| {
        Instant::now() < marker.until && decode(locations, &marker.stored, "the marker").is_ok()
    };
    if !location.fails_reads() && cached.as_ref().is_some_and(is_valid) {
        return Ok(());
    }
    let (stored, now) = (read_marker(locations, location).await?, Instant::now());
    let mut renew_at = cached.map_or(now, |marker| marker.renew_at);
    // Only a write ends the failure of writes, and this store may have nothing else to write.
    if renew_at <= now || location.failure().is_some() {
        let renewed = encode(locations)?;
        // Only keys that decrypt the marker may replace it. They can have changed since the read.
        decode(locations, &stored, "the marker")?;
        if location.put(marker_path(locations), vec![renewed]).await.is_ok() {
            renew_at = now + RENEWAL_INTERVAL;
        }
    }
    *location.verified.locked() = Some(VerifiedMarker { stored, until: now + VERIFIED_FOR, renew_at });
    Ok(())
}

/// Writes the marker, which allows all stores to use `location`.
pub(crate) async fn create(locations: &Locations, location: &Location) -> Result<(), MarkerError> {
    Ok(location.put(marker_path(locations), vec![encode(locations)?]).await?)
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
            LocationStep::WriteProbe => Ok(location.put(own_probe, vec![encode(locations)?]).await?),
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

/// Returns the stored marker, and records the outcome in `location`.
async fn read_marker(locations: &Locations, location: &Location) -> Result<Bytes, MarkerError> {
    let stored = read(locations, location, marker_path(locations), "the marker").await;
    // A key ring that still decrypts may be unable to encrypt, which stops uploads too.
    let result = stored.and_then(|stored| Ok(encode(locations).map(|_| stored)?));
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
        match read(locations, location, path, &format!("the object that {name} has just written")).await {
            Err(MarkerError::Missing) => Err(MarkerError::NotShared(name)),
            result => result.map(drop),
        }
    };
    stream::iter(writers.clone()).map(read_probe).buffered(PROBE_READS_MAX).try_collect().await
}

/// Returns a marker or a probe as it is stored, if the current keys decrypt it.
async fn read(
    locations: &Locations,
    location: &Location,
    path: String,
    description: &str,
) -> Result<Bytes, MarkerError> {
    match location.get(path, None).await {
        Ok(stored) => decode(locations, &stored, description).map(|()| stored),
        Err(ObjectError::Missing) => Err(MarkerError::Missing),
        Err(error) => Err(error.into()),
    }
}

/// Returns a marker or a probe: an encrypted footer with the cluster's ID, and a hash that distinguishes damage from a wrong key.
fn encode(locations: &Locations) -> Result<Bytes, KeyError> {
    let content = locations.cluster().0.to_be_bytes().to_vec();
    let footer = ObjectCipher::generate(locations.keys()?)?.into_footer(content);
    Ok([&footer[..], &hash64(&footer).to_be_bytes()].concat().into())
}

fn decode(locations: &Locations, stored: &[u8], description: &str) -> Result<(), MarkerError> {
    let intact = stored.split_last_chunk().filter(|(footer, hash)| hash64(footer).to_be_bytes() == **hash);
    let (footer, _) = intact.ok_or(MarkerError::Missing)?;
    match ObjectCipher::from_footer(locations.keys()?, footer) {
        Ok((_, content)) if content[..] == locations.cluster().0.to_be_bytes() => Ok(()),
        Ok(_) | Err(DecodeError::Damaged(_)) => Err(MarkerError::Missing),
        Err(DecodeError::Key(error)) => Err(MarkerError::WrongKey(description.to_owned(), error)),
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
