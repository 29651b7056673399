//! The ReadBatches call. It finds the partitions that have messages, reads those, and waits for all if that was not enough.

mod response;

use std::collections::BTreeSet;
use std::pin::pin;
use std::time::Duration;

use futures::future::join_all;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::time::{Instant, timeout_at};
use trunkline_api::v1;
use trunkline_cluster::topics::TopicResolver;
use trunkline_rpc::CallContext;
use trunkline_runtime::respond_by;
use trunkline_types::access::Permission;
use trunkline_types::limits::DEADLINE_MAX;
use trunkline_types::{MessageId, TopicName};

use super::targets::{self, Ranges};
use crate::error::PopError;
use crate::shared::calls::access::AccessControl;
use crate::shared::calls::pacing::{Paced, Poller};
use crate::shared::calls::validate;
use crate::shared::calls::waiting::unless_cut_off;
use crate::shared::partitions::CONCURRENCY_MAX;
use crate::shared::stores::{ID_PAST_END, ReadBatch, ReadRange, StoreClient};
use response::{Response, Room, Wanted};

/// The maximum size of the batches of a response, as they are stored. It leaves room in a frame for the other fields.
const STORED_BYTES_MAX: u64 = 7 << 20;
/// Their maximum size without compression, which bounds the number of reads from the stores.
const UNCOMPRESSED_BYTES_MAX: u64 = 64 << 20;
/// The maximum number of partitions whose bounds are read at the same time.
const BOUNDS_CONCURRENCY_MAX: usize = 256;
/// A response that has batches starts no further reads after this time, so that slow reads do not use up its deadline.
const FILL_TIME_MAX: Duration = Duration::from_secs(1);

/// The index of a partition in the request, and the result of a read from it.
type Outcome = (usize, Result<ReadBatch, PopError>);

/// Serves one call.
pub(super) struct BatchReader<'a> {
    pub(super) access: &'a AccessControl,
    pub(super) topics: &'a TopicResolver,
    pub(super) stores: &'a StoreClient,
    pub(super) context: &'a CallContext,
    pub(super) deadline: Instant,
}

impl BatchReader<'_> {
    /// Serves `request`, and reports the size of the response to `paced`.
    pub(super) async fn read(
        &self,
        request: &v1::ReadBatchesRequest,
        paced: Paced<'_>,
    ) -> Result<v1::ReadBatchesResponse, PopError> {
        let (caller, wait) = (&self.context.caller, validate::wait(request.wait)?.min(DEADLINE_MAX));
        let until = (Instant::now() + wait).min(respond_by(self.deadline));
        self.access.check_rate(caller)?;
        let named =
            Vec::from_iter(request.partitions.iter().map(|read| (read.topic.as_str(), read.partition)));
        let check = |topic: &TopicName| self.access.check(caller, Permission::Consume, topic);
        let charge = || self.access.charge_lookup(caller);
        let targets = targets::resolve(self.topics, &named, &check, &charge, self.deadline).await;
        let mut response = Response::new(request, targets, self.room(request), self.context.meter.clone());

        self.read_bounds(&mut response).await;
        self.read_existing(&mut response).await;
        self.confirm_starts(&mut response).await;
        if !response.is_complete() && Instant::now() < until {
            self.wait_unless_cut_off(&mut response, wait, until).await?;
        } else if response.is_idle()
            && response.first_topic().is_some_and(|name| self.topics.client().is_cut_off(&name))
        {
            return Err(PopError::CutOff);
        }
        response.check_all(|target| {
            check(&target.name).map_err(PopError::from)?;
            if self.topics.client().is_known_deleted(target.partition) {
                return Err(PopError::NoTopic(target.name.clone()).into());
            }
            Ok(())
        });

        self.access.charge(caller, response.message_sizes());
        for (topic, amounts) in response.amounts() {
            self.access.record_read(caller, topic, amounts);
        }
        let debt = self.access.stream_quotas().check(caller).err();
        let throttle = debt.and_then(|exceeded| exceeded.retry_after.try_into().ok());
        let size = paced.measure(response.amounts().flat_map(|(_, amounts)| amounts), 0, request.max_bytes);
        let results = response.into_results();
        let positions = request.partitions.iter().zip(&results);
        paced.finish(size, || {
            Poller::reader(
                caller,
                positions.map(|(read, result)| (&*read.topic, read.partition, result.next)),
            )
        });
        Ok(v1::ReadBatchesResponse { results, throttle })
    }

    fn room(&self, request: &v1::ReadBatchesRequest) -> Room {
        let headroom = self.context.meter.as_ref().map_or(u64::MAX, |meter| meter.headroom() as u64);
        let (mut messages, mut uncompressed_bytes) = (u32::MAX, UNCOMPRESSED_BYTES_MAX);
        self.access.limit_batch(&self.context.caller, &mut messages, &mut uncompressed_bytes);
        let bytes = request.max_bytes.min(STORED_BYTES_MAX).min(headroom);
        Room { bytes, uncompressed_bytes, messages: messages.into() }
    }

    /// Reads the bounds of all partitions, so that only those with messages take a share of the memory. The read of a single
    /// partition returns them anyway.
    async fn read_bounds(&self, response: &mut Response) {
        let wanted = response.wanted();
        if wanted.len() == 1 {
            return;
        }
        for round in wanted.chunks(BOUNDS_CONCURRENCY_MAX) {
            let mut reads = Vec::new();
            for &wanted in round {
                reads
                    .push(self.read_store(Wanted { from: MessageId(ID_PAST_END), ..wanted }, Duration::ZERO));
            }
            for (index, result) in join_all(reads).await {
                response.add_bounds(index, result);
            }
        }
    }

    /// Reads the messages that exist, until the response is full. A store limits a read by its uncompressed size, so a
    /// partition can need several.
    async fn read_existing(&self, response: &mut Response) {
        let started = Instant::now();
        while response.is_empty() || started.elapsed() < FILL_TIME_MAX {
            let mut reads = Vec::new();
            for wanted in response.next_reads(CONCURRENCY_MAX) {
                reads.push(self.read_store(wanted, Duration::ZERO));
            }
            if reads.is_empty() {
                return;
            }
            for (index, result) in join_all(reads).await {
                response.add(index, result);
            }
        }
    }

    /// Asks the ordering groups about the partitions whose start is beyond the IDs that the stores know. This datacenter may
    /// only be behind.
    async fn confirm_starts(&self, response: &mut Response) {
        let ahead = response.ahead();
        let targets = Vec::from_iter(ahead.iter().map(|(_, target)| target));
        for _topic in BTreeSet::from_iter(targets.iter().map(|target| &target.name)) {
            self.access.charge_lookup(&self.context.caller);
        }
        let ranges = Box::pin(Ranges::find(self.topics, targets, true, self.deadline)).await;
        for (index, target) in &ahead {
            response.add_confirmed(*index, ranges.of(target));
        }
    }

    async fn wait_unless_cut_off(
        &self,
        response: &mut Response,
        wait: Duration,
        until: Instant,
    ) -> Result<(), PopError> {
        // A response with some batches is not given up. Otherwise one topic stands for the datacenter.
        let Some(name) = response.first_topic().filter(|_| response.is_empty()) else {
            self.wait(response, until).await;
            return Ok(());
        };
        let call = pin!(async {
            self.wait(response, until).await;
            Ok::<_, PopError>(response.is_empty() && !response.is_complete())
        });
        unless_cut_off(self.topics.client(), &name, wait, call, |is_empty: &bool| *is_empty).await.map(drop)
    }

    /// Waits for messages in all partitions, until the response is complete. Returning cancels the remaining reads.
    async fn wait(&self, response: &mut Response, until: Instant) {
        let (mut reads, mut bytes) = (FuturesUnordered::new(), 0);
        for wanted in response.wanted() {
            let read = self.read_store(wanted, DEADLINE_MAX);
            bytes += size_of_val(&read);
            reads.push(read);
        }
        let _reservation = self.context.meter.as_ref().and_then(|meter| meter.reserve(bytes));
        while !response.is_complete() && Instant::now() < until {
            let Ok(Some((index, result))) = timeout_at(until, reads.next()).await else { return };
            response.add(index, result);
            if let Some(wanted) = response.wanted_of(index).filter(|_| !response.is_complete()) {
                reads.push(self.read_store(wanted, DEADLINE_MAX));
            }
        }
        // Messages that were ordered together arrive together.
        while let Some(Some((index, result))) = reads.next().now_or_never() {
            response.add(index, result);
        }
    }

    async fn read_store(&self, wanted: Wanted, wait: Duration) -> Outcome {
        let Wanted { partition, from, messages_max, bytes_max, .. } = wanted;
        let first = ReadRange::one(partition, self.context.caller.principal_tag(), from, wait, self.deadline);
        let read = self.stores.read_unopened(ReadRange { messages_max, bytes_max, ..first });
        let result = timeout_at(self.deadline, read).await.map_err(|_| self.stores.timeout_error());
        (wanted.index, result.and_then(|read| read.map_err(PopError::from)))
    }
}
