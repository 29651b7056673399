//! Compares one bucket's folder with the store's rows, and deletes the garbage.

use std::collections::{BTreeMap, BTreeSet};

use futures::TryStreamExt as _;
use trunkline_types::archive::{ArchivedObject, ObjectName};
use trunkline_types::{Bucket, TopicId};

use super::error::SweepError;
use super::metrics::SweepMetrics;
use super::peers::{self, OBJECTS_MAX};
use super::verdict::Verdict;
use super::view::{self, Events};
use crate::objects::locations::Location;
use crate::objects::marker;
use crate::rpc_context::RpcContext;

/// The objects that a bucket must have.
pub(super) type Rows = BTreeMap<ObjectName, ArchivedObject>;

/// The result of listing one bucket.
#[derive(Debug, Default)]
pub(super) struct Findings {
    /// The rows whose object is missing or has another size.
    pub(super) missing: Rows,
    /// The partitions that have objects with their next serial, and that serial.
    pub(super) uncommitted: BTreeMap<TopicId, u64>,
    /// The number of objects of each partition that the store does not know.
    pub(super) unknown: BTreeMap<TopicId, u64>,
    /// Whether garbage remains, because a deletion has failed or another datacenter has not confirmed it.
    pub(super) has_garbage: bool,
}

/// The listing of one bucket in this datacenter's location.
pub(super) struct Listing<'a> {
    pub(super) rpc: &'a RpcContext,
    pub(super) metrics: &'a SweepMetrics,
    pub(super) location: &'a Location,
    pub(super) bucket: Bucket,
    /// Whether this store deletes. Otherwise it only searches for missing objects.
    pub(super) deletes: bool,
}

impl Listing<'_> {
    /// Lists the folder. `rows` must have been read before, so that all their objects had been written. The memory does not depend
    /// on the amount of garbage.
    pub(super) async fn compare(&self, rows: &Rows) -> Result<Findings, SweepError> {
        let cluster = self.rpc.locations.cluster();
        let (mut findings, mut present, mut others) = (Findings::default(), BTreeSet::new(), Vec::new());
        let mut listed = self.location.list(ObjectName::bucket_folder(cluster, self.bucket));
        while let Some(object) = listed.try_next().await? {
            let name = ObjectName::from_path(cluster, &object.path);
            let Some(name) = name.filter(|name| name.topic.bucket() == self.bucket) else { continue };
            match rows.get(&name) {
                Some(row) => present.extend((row.bytes == object.bytes).then_some(name)),
                None if self.deletes => others.push(name),
                None => {}
            }
            if others.len() == OBJECTS_MAX {
                self.examine(std::mem::take(&mut others), &mut findings).await?;
            }
        }
        self.examine(others, &mut findings).await?;
        let missing = rows.iter().filter(|(name, _)| !present.contains(*name));
        findings.missing = missing.map(|(name, row)| (*name, *row)).collect();
        Ok(findings)
    }

    /// Judges objects that no row has named, and deletes the garbage among them.
    async fn examine(&self, names: Vec<ObjectName>, findings: &mut Findings) -> Result<(), SweepError> {
        if names.is_empty() {
            return Ok(());
        }
        let (verdicts, mut garbage) =
            (view::judge(self.rpc, self.bucket, &names, Events::Staged).await?, Vec::new());
        for (name, verdict) in names.into_iter().zip(verdicts) {
            match verdict {
                Verdict::Garbage => garbage.push(name),
                Verdict::Uncommitted => findings.uncommitted.extend([(name.topic, name.serial)]),
                Verdict::Unknown => *findings.unknown.entry(name.topic).or_default() += 1,
                Verdict::Needed(_) | Verdict::Undecided => {}
            }
        }
        if garbage.is_empty() {
            return Ok(());
        }
        // A location that refuses deletions must still be repaired.
        let deleted = self.delete(&garbage).await.unwrap_or_else(|error| {
            tracing::debug!(%error, location = %self.location, "failed to delete archived objects");
            0
        });
        findings.has_garbage |= deleted < garbage.len();
        Ok(())
    }

    /// Deletes those of `garbage` that all datacenters confirm, and returns their number.
    async fn delete(&self, garbage: &[ObjectName]) -> Result<usize, SweepError> {
        let confirmed = peers::confirm_garbage(self.rpc, self.bucket, garbage).await?;
        if !confirmed.is_empty() {
            let cluster = self.rpc.locations.cluster();
            marker::verify(&self.rpc.locations, self.location).await?;
            self.location.delete(confirmed.iter().map(|name| name.path(cluster)).collect()).await?;
            self.metrics.deleted.inc_by(confirmed.len() as u64);
        }
        Ok(confirmed.len())
    }
}
