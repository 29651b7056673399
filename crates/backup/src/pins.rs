//! Keeps a prune from removing the source of a restore that no backup has recorded yet.
//!
//! A pin is an empty object called `pins/<newest manifest>/<source>-<hash of the topic names>`. It ends with the first backup
//! that began after it, so an abandoned restore cannot keep erased data forever.

use bytes::Bytes;
use trunkline_types::hash64;

use crate::error::Error;
use crate::location::Location;
use crate::manifest::Manifest;
use crate::selection::Selection;

/// Pins the source of a restore. A failure is ignored, because a restore must work with read-only access.
pub(crate) async fn add(location: &Location, selection: &Selection) {
    if let Ok(Some(newest)) = Manifest::latest(location).await {
        let _ = location.create(&format!("pins/{}{}", newest.number, suffix(selection)), Bytes::new()).await;
    }
}

/// Removes the pins of all attempts of a restore. After a failure, they end by themselves.
pub(crate) async fn remove(location: &Location, selection: &Selection) {
    let mut pins = location.list("pins").await.unwrap_or_default();
    pins.retain(|pin| pin.name.ends_with(&suffix(selection)));
    let _ = location.delete(pins).await;
}

/// Returns the numbers of the pinned backups.
pub(crate) async fn sources(location: &Location, newest_backup: u64) -> Result<Vec<u64>, Error> {
    let pins = location.list("pins").await?;
    let sources = pins.iter().filter_map(|pin| {
        let (manifest, source) = pin.name.strip_prefix("pins/")?.split_once('-')?.0.split_once('/')?;
        // The backup that follows this manifest may have begun before the restore.
        let is_active = newest_backup.saturating_sub(1) <= manifest.parse::<u64>().ok()?;
        source.parse::<u64>().ok().filter(|_| is_active)
    });
    Ok(sources.collect())
}

fn suffix(selection: &Selection) -> String {
    let names = Vec::from_iter(selection.topics.iter().map(|topic| topic.name.as_str()));
    format!("/{}-{:x}", selection.backup.number, hash64(names.join(" ").as_bytes()))
}
