//! Writes messages as objects to all locations.
//!
//! A new object stays in memory until every location has it, and only the failed requests are repeated. Each object has a random
//! key, and therefore a new name. Building it again would thus leave garbage in the locations that work.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{StreamExt as _, stream};
use tokio::sync::SemaphorePermit;
use tokio::task::yield_now;
use tokio::time::Instant;
use trunkline_rpc::Backoff;
use trunkline_types::archive::{ArchivedObject, ENTRY_OBJECTS_MAX};
use trunkline_types::{ClusterMap, MessageId, TopicId};

use crate::archive::context::ArchiveContext;
use crate::archive::error::UploadError;
use crate::archive::group::{Upload, has_same_locations};
use crate::archive::partitions;
use crate::archive::policy::Due;
use crate::archive::source::{Content, Source};
use crate::objects::format::{BLOCK_BYTES, ObjectReader, ObjectWriter};
use crate::objects::locations::Location;
use crate::objects::marker;

/// The number of objects of one partition that are being built or written at a time.
const PIPELINE_OBJECTS: usize = 3;
/// An object ends at this many ranges in its footer, which keeps that at about 1 MiB.
const RANGES_MAX: usize = 32_000;
/// The pauses between the attempts to write one object to one location.
const PUT_BACKOFF: Backoff = Backoff::new(Duration::from_millis(250), Duration::from_secs(20));
/// The number of those attempts after which the failure is logged.
const LOGGED_FAILURES: u64 = 6;

/// The bounds of an upload of local messages.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) topic: TopicId,
    pub(super) serial: u64,
    pub(super) from: MessageId,
    /// No object extends beyond this ID.
    pub(super) below_max: MessageId,
    pub(super) due: Due,
    /// No further object starts after this time.
    pub(super) time_max: Duration,
}

/// Writes the first due messages of `plan` as at least one object. It waits for a location that fails, until the upload is
/// overtaken. After another failure, it returns the objects that are complete.
pub(super) async fn write_local(context: &ArchiveContext, plan: &Plan) -> Result<Upload, UploadError> {
    let target = &Target::verified(context, plan.topic, plan.serial).await?;
    let builder = Builder { context, plan, source: None, built: 0, started: Instant::now() };
    let built = stream::try_unfold(builder, Builder::next);
    let mut stored = built.map(|built| target.store_patiently(built)).buffered(PIPELINE_OBJECTS).boxed();
    let mut objects = Vec::new();
    while let Some(result) = stored.next().await {
        match result {
            Ok(object) => objects.push(object),
            Err(error) if objects.is_empty() => return Err(error),
            Err(_) => break,
        }
    }
    Ok(target.upload(objects))
}

/// Writes `ids` to all locations as one object with `serial`. The messages can be local, or in the partition's first object. They
/// must be unexpired, and end at the end of a batch. It fails at the first failed request.
pub(super) async fn write_object(
    context: &ArchiveContext,
    topic: TopicId,
    serial: u64,
    ids: Range<MessageId>,
) -> Result<Upload, UploadError> {
    let target = Target::verified(context, topic, serial).await?;
    let partition = partitions::get(&context.rpc, topic).await?;
    let bytes = partition.first_object.map_or(context.options.object_bytes.0, |object| object.bytes);
    let _memory = context.limits.reserve(bytes).await;
    let mut source = Source::new(context, &partition, serial, ids.clone(), ids.end)?;
    let built = build(context, topic, &mut source, None).await?.filter(|writer| writer.ids() == ids);
    let (object, parts) = built.ok_or(UploadError::Overtaken)?.finish(serial);
    try_join_all(target.locations.iter().map(|location| target.put(location, &object, &parts))).await?;
    context.metrics.uploaded_bytes.inc_by(object.bytes);
    Ok(target.upload(vec![object]))
}

/// An object that is in memory.
struct Built<'a> {
    object: ArchivedObject,
    parts: Vec<Bytes>,
    _memory: SemaphorePermit<'a>,
}

/// Builds the objects of a [`Plan`], one after the other.
struct Builder<'a> {
    context: &'a ArchiveContext,
    plan: &'a Plan,
    source: Option<Source<'a>>,
    built: u64,
    started: Instant,
}

impl<'a> Builder<'a> {
    /// Returns `None` after the last object, of which there is at least one.
    async fn next(mut self) -> Result<Option<(Built<'a>, Self)>, UploadError> {
        let (context, plan, is_first) = (self.context, self.plan, self.built == 0);
        let is_late = !is_first && self.started.elapsed() >= plan.time_max;
        if is_late || self.built >= plan.due.objects.min(ENTRY_OBJECTS_MAX as u64) {
            return Ok(None);
        }
        let memory = context.limits.reserve_new().await;
        let mut source = match self.source.take() {
            Some(source) => source,
            None => {
                // Retention can have trimmed the first messages during the wait for memory.
                let partition = partitions::get(&context.rpc, plan.topic).await?;
                let ids = plan.from.max(partition.ids.start)..plan.due.below;
                Source::new(context, &partition, plan.serial, ids, plan.below_max)?
            }
        };
        let Some(writer) = build(context, plan.topic, &mut source, Some(plan.due.object_bytes)).await? else {
            return if is_first { Err(UploadError::Refused) } else { Ok(None) };
        };
        let (object, parts) = writer.finish(plan.serial);
        let builder = Self { source: Some(source), built: self.built + 1, ..self };
        Ok(Some((Built { object, parts, _memory: memory }, builder)))
    }
}

/// Adds the next entries of `source` to a new object, until its messages would exceed `bytes_max`. A larger batch is an object
/// of its own. Returns `None` if the source has ended.
async fn build(
    context: &ArchiveContext,
    topic: TopicId,
    source: &mut Source<'_>,
    bytes_max: Option<u64>,
) -> Result<Option<ObjectWriter>, UploadError> {
    if source.peek_bytes().await?.is_none() {
        return Ok(None);
    }
    let mut writer = ObjectWriter::new(context.rpc.locations.keys()?, topic, source.next_id())?;
    let mut yielded_at = 0;
    while let Some(next_bytes) = source.peek_bytes().await? {
        // The framing of tiny batches can be larger than their messages.
        let is_full = |max: u64| {
            writer.message_bytes() + next_bytes > max
                || writer.bytes() >= 2 * max
                || writer.range_count() >= RANGES_MAX
        };
        if !writer.ids().is_empty() && bytes_max.is_some_and(is_full) {
            break;
        }
        let entry = source.take().await?;
        entry.aborted.into_iter().for_each(|ids| writer.mark_aborted(ids));
        match entry.content {
            Content::Batch { batch, chunks } => {
                writer.add_batch(batch, next_bytes);
                for chunk in chunks {
                    writer.add_chunk(&chunk);
                    yield_now().await;
                }
            }
            Content::Skipped(count) => writer.skip_aborted(count),
            Content::Lost(count) => writer.skip_lost(count),
        }
        // The task can share its thread with the worker, so it encrypts about one block at a time.
        if writer.bytes() >= yielded_at + BLOCK_BYTES as u64 {
            yielded_at = writer.bytes();
            yield_now().await;
        }
    }
    Ok(Some(writer))
}

/// The locations that must have the objects of one upload.
struct Target<'a> {
    context: &'a ArchiveContext,
    topic: TopicId,
    serial: u64,
    map: Arc<ClusterMap>,
    locations: Vec<Arc<Location>>,
}

impl<'a> Target<'a> {
    /// Selects the locations of the current map, and checks their markers.
    async fn verified(context: &'a ArchiveContext, topic: TopicId, serial: u64) -> Result<Self, UploadError> {
        let (map, all) = (context.rpc.ctx.map(), &context.rpc.locations);
        let locations = all.for_writing(&map);
        if locations.is_empty() {
            return Err(UploadError::Refused);
        }
        try_join_all(locations.iter().map(|location| verify_marker(context, location))).await?;
        Ok(Self { context, topic, serial, map, locations })
    }

    fn upload(&self, objects: Vec<ArchivedObject>) -> Upload {
        Upload { map: self.map.clone(), serial: self.serial, objects, replaces_first: false }
    }

    async fn store_patiently(
        &self,
        built: Result<Built<'_>, UploadError>,
    ) -> Result<ArchivedObject, UploadError> {
        let built = built?;
        try_join_all(self.locations.iter().map(|location| self.put_patiently(location, &built))).await?;
        self.context.metrics.uploaded_bytes.inc_by(built.object.bytes);
        Ok(built.object)
    }

    async fn put_patiently(&self, location: &Location, built: &Built<'_>) -> Result<(), UploadError> {
        let (mut backoff, mut failures) = (PUT_BACKOFF, 0);
        while let Err(error) = self.put(location, &built.object, &built.parts).await {
            failures += 1;
            if failures == LOGGED_FAILURES {
                tracing::info!(topic = %self.topic, %error, "an upload keeps failing, and waits for its location");
            }
            backoff.wait(&self.context.rpc.ctx.process).await;
            self.check_needed(&built.object).await?;
        }
        Ok(())
    }

    /// Writes an object to one location, and reads its footer back.
    async fn put(
        &self,
        location: &Location,
        object: &ArchivedObject,
        parts: &[Bytes],
    ) -> Result<(), UploadError> {
        // A directory can have been unmounted since the upload began.
        verify_marker(self.context, location).await?;
        let path = object.name(self.topic).path(self.context.rpc.locations.cluster());
        location.put(path.clone(), parts.to_vec()).await.map_err(|error| failure(location, &error))?;
        let footer = location.get(path, Some(ObjectReader::footer_range(object))).await;
        let footer = footer.map_err(|error| failure(location, &error))?;
        if parts.last() == Some(&footer) {
            Ok(())
        } else {
            Err(failure(location, &"it returns other bytes than were written"))
        }
    }

    /// Fails if `object` can no longer be committed.
    async fn check_needed(&self, object: &ArchivedObject) -> Result<(), UploadError> {
        let rpc = &self.context.rpc;
        let partition = partitions::get(rpc, self.topic).await?;
        let is_current =
            partition.next_serial <= self.serial && has_same_locations(&self.map, &rpc.ctx.map());
        if is_current && partition.ids.start < object.end { Ok(()) } else { Err(UploadError::Overtaken) }
    }
}

async fn verify_marker(context: &ArchiveContext, location: &Location) -> Result<(), UploadError> {
    marker::verify(&context.rpc.locations, location).await.map_err(|error| failure(location, &error))
}

fn failure(location: &Location, cause: &impl ToString) -> UploadError {
    UploadError::Location(location.to_string(), cause.to_string())
}
