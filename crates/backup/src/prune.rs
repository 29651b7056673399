//! Removes old backups.

use std::collections::BTreeSet;
use std::time::SystemTime;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use serde::Serialize;

use crate::error::Error;
use crate::format::{TopicEntry, TopicIndex};
use crate::location::Location;
use crate::manifest::{Manifest, Root};
use crate::pins;
use crate::restore::restore_id;
use crate::transfer::CONCURRENT_TOPICS;

/// The options of [`prune`].
#[derive(Clone, Debug)]
pub struct PruneOptions {
    /// The number of newest backups to keep, at least 1. If some of them are incomplete, as many complete backups are
    /// kept too.
    pub keep: usize,
    /// Also keeps the backups that started at or after this time.
    pub keep_since: Option<SystemTime>,
    /// Only reports what would be removed.
    pub dry_run: bool,
}

/// The result of [`prune`].
#[derive(Clone, Debug, Serialize)]
pub struct PruneReport {
    /// The numbers of the remaining backups, in ascending order.
    pub retained: Vec<u64>,
    /// The numbers of the removed backups, in ascending order.
    pub removed: Vec<u64>,
    /// The number of deleted objects.
    pub objects: u64,
    /// The size of the deleted objects.
    pub bytes: u64,
}

/// Removes old backups, and deletes the data objects that no remaining backup refers to.
///
/// Keeps the source of each restore that was incomplete during the newest backup, or has begun later and not finished.
/// A concurrent backup fails with [`Error::Conflict`] if this call removes a backup first.
///
/// # Errors
/// - [`Error::NoBackup`] if the location is empty.
/// - [`Error::Damaged`] if a manifest or an index of a remaining backup is damaged. Nothing has been deleted.
/// - [`Error::RecipientsLost`]. Nothing has been deleted.
/// - [`Error::Conflict`] if a backup or another prune committed first. Nothing has been deleted.
/// - [`Error::Store`]. The next call deletes the remaining objects.
pub async fn prune(location: &Location, options: &PruneOptions) -> Result<PruneReport, Error> {
    let latest = Manifest::latest(location).await?.ok_or(Error::NoBackup)?;
    let keep = options.keep.max(1);
    let (mut retained, mut removed, mut complete) = (Vec::new(), Vec::new(), 0);
    let sources = restore_sources(location, &latest.retained).await?;
    for (newer, &number) in latest.retained.iter().rev().enumerate() {
        let mut is_kept = false;
        // A manifest is read only if it matters, so that a damaged old backup can be removed.
        if complete < keep || options.keep_since.is_some() {
            let backup = Root::read(location, number).await?.summary;
            is_kept = newer < keep
                || (complete < keep && backup.missing.is_empty())
                || options.keep_since.is_some_and(|since| backup.started >= since);
            complete += usize::from(backup.missing.is_empty());
        }
        if is_kept || sources.contains(&number) { retained.push(number) } else { removed.push(number) }
    }
    retained.reverse();
    removed.reverse();
    let referenced = referenced_objects(location, &retained).await?;

    // A backup that can still commit has a higher number, and shares objects only with the retained backups.
    let number = latest.number + u64::from(!removed.is_empty());
    if number > latest.number && !options.dry_run {
        let manifest = Manifest::new(latest.format, number, latest.cluster_id, retained.clone(), None);
        manifest.commit(&location.with_stored_recipients().await?).await?;
    }
    let mut unused = location.list("data").await?;
    unused.retain(|object| {
        object.number().is_some_and(|written| written <= number) && !referenced.contains(&object.name)
    });
    let unfinished = location.list_unfinished(number)?;
    let objects = (unused.len() + unfinished.len()) as u64;
    let bytes = unused.iter().chain(&unfinished).map(|object| object.bytes).sum();
    if !options.dry_run {
        location.delete_unfinished(&unfinished)?;
        location.delete(unused).await?;
    }
    Ok(PruneReport { retained, removed, objects, bytes })
}

/// Returns, for each restore that the last of `backups` has found incomplete, the newest backup that can complete it.
/// Also returns the pinned backups.
async fn restore_sources(location: &Location, backups: &[u64]) -> Result<Vec<u64>, Error> {
    let contents =
        |number: u64| async move { Root::read(location, number).await?.read_contents(location).await };
    let Some(&newest) = backups.last() else { return Ok(Vec::new()) };
    let mut wanted = BTreeSet::from_iter(contents(newest).await?.restoring);
    let mut sources = pins::sources(location, newest).await?;
    for &number in backups.iter().rev() {
        if wanted.is_empty() {
            break;
        }
        let topics = match contents(number).await {
            Err(Error::Damaged(_)) => continue,
            other => other?.topics,
        };
        for entry in &topics {
            if wanted.remove(&restore_id(entry)) {
                sources.push(number);
            }
        }
    }
    Ok(sources)
}

/// Returns the names of all data objects of `backups`.
async fn referenced_objects(location: &Location, backups: &[u64]) -> Result<BTreeSet<String>, Error> {
    let mut names = BTreeSet::new();
    for &number in backups {
        let root = Root::read(location, number).await?;
        let topics = root.read_contents(location).await?.topics;
        names.insert(root.contents.name);
        let mut partitions = Vec::from_iter(topics.iter().flat_map(TopicEntry::partitions));
        partitions.retain(|(_, entry)| names.insert(entry.index.name.clone()));
        let reads = stream::iter(&partitions).map(|(_, entry)| location.decode::<TopicIndex>(&entry.index));
        let mut indexes = reads.buffer_unordered(CONCURRENT_TOPICS);
        while let Some(index) = indexes.try_next().await? {
            names.extend(index.objects().map(|object| object.name.clone()));
        }
    }
    Ok(names)
}
