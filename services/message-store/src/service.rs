//! The store's RPC handlers. They validate requests and serve them through the right worker or from disk.

use std::collections::BTreeSet;
use std::sync::Arc;

use futures::future::try_join_all;
use trunkline_ports::services::{ReplicationService, StoreChangeService, StoreService};
use trunkline_rpc::{CallContext, Receiver, Responder, Router};
use trunkline_types::{Bucket, Role, Sequence, TopicId};
use trunkline_wire::convert::number;
use trunkline_wire::internal::{
    AppendRequest, AppendResponse, CheckLocationRequest, CheckLocationResponse, ConfirmSweepRequest,
    ConfirmSweepResponse, CopyIndexRequest, CopyIndexResponse, CopyLogRequest, CopyLogResponse,
    DescribeTopicsRequest, DescribeTopicsResponse, FetchRecordRequest, FetchRecordResponse, FindKeyRequest,
    FindKeyResponse, FindTimestampRequest, FindTimestampResponse, ListLogEndsRequest, ListLogEndsResponse,
    MeasureStorageRequest, MeasureStorageResponse, PollStoreRequest, PollStoreResponse, ReadPayloadRequest,
    ReadPayloadResponse, ReadRequest, ReadResponse, ReadsRequest, ReadsResponse, ReplicateRequest,
    ReplicateResponse, ResolveRequest, ResolveResponse, StartScrubRequest, StartScrubResponse,
    StoreFindTimeRequest, StoreFindTimeResponse, StoreFindTopicRequest, StoreFindTopicResponse,
    UploadRequest, UploadResponse,
};

use crate::archive::sweep;
use crate::convert;
use crate::describe;
use crate::disk::rows;
use crate::error::StoreError;
use crate::hidden_logs::compaction::Supervisor;
use crate::mailbox::input::{AppendInput, ChangeInput, MeasureInput, ReadInput};
use crate::objects::marker;
use crate::read::duplicates::Comparisons;
use crate::read::{self, cold, times, timestamps};
use crate::recovery::catchup;
use crate::recovery::change::combine_polls;
use crate::rpc_context::{RpcContext, Workers};
use crate::write::{append, large, replication};

/// Returns a router for all services of the store.
///
/// `compactions` has the supervisor of each of the `workers`.
pub(crate) fn router(workers: Workers, compactions: Vec<Arc<Supervisor>>) -> Router {
    let server = Arc::new(Server { workers, compactions, comparisons: Comparisons::new() });
    StoreService::into_router(server.clone())
        .merge(StoreChangeService::into_router(server.clone()))
        .merge(ReplicationService::into_router(server))
}

struct Server {
    workers: Workers,
    compactions: Vec<Arc<Supervisor>>,
    comparisons: Comparisons,
}

/// The RPCs that push and pop servers and the admin listener call.
impl StoreService for Server {
    type Error = StoreError;

    async fn append(
        &self,
        _: CallContext,
        requests: Receiver<AppendRequest>,
        responses: Responder<AppendResponse>,
    ) -> Result<(), StoreError> {
        append::stream::serve(&self.workers, requests, responses).await
    }

    async fn reads(
        &self,
        _: CallContext,
        requests: Receiver<ReadsRequest>,
        responses: Responder<ReadsResponse>,
    ) -> Result<(), StoreError> {
        read::stream::serve(&self.workers, requests, responses).await
    }

    async fn upload(
        &self,
        _: CallContext,
        requests: Receiver<UploadRequest>,
        responses: Responder<UploadResponse>,
    ) -> Result<(), StoreError> {
        large::upload::serve(&self.workers, requests, responses).await
    }

    async fn read_payload(
        &self,
        _: CallContext,
        requests: Receiver<ReadPayloadRequest>,
        responses: Responder<ReadPayloadResponse>,
    ) -> Result<(), StoreError> {
        large::serve::serve(&self.workers, requests, responses).await
    }

    async fn read(&self, context: CallContext, request: ReadRequest) -> Result<ReadResponse, StoreError> {
        let rpc = self.workers.of_topic(request.topic_id);
        rpc.ctx.check_sender(request.envelope.as_ref())?;
        if !context.caller.is_node_without(Role::Pop) {
            return rpc.read_local(request).await;
        }
        // Push nodes call this method for a topic's range of IDs, and must not see its messages.
        rpc.check_read(&request)?;
        Ok(rpc.look_up(request).await?.into_bounds())
    }

    async fn resolve(&self, _: CallContext, request: ResolveRequest) -> Result<ResolveResponse, StoreError> {
        let rpc = self.workers.of_log(request.log);
        rpc.ctx.check_sender(request.envelope.as_ref())?;
        let log = convert::log_id(request.log)?;
        rpc.diverged.check(log.bucket)?;
        match cold::locate(rpc, log).await? {
            Some(location) => {
                let earliest = rpc.repairer.earliest(TopicId(request.topic_id)).await;
                cold::resolve(rpc, &self.comparisons, &request, location, earliest).await
            }
            None => Ok(ResolveResponse::default()),
        }
    }

    async fn find_key(&self, _: CallContext, request: FindKeyRequest) -> Result<FindKeyResponse, StoreError> {
        self.workers.any().ctx.check_sender(request.envelope.as_ref())?;
        // The partitions of a topic are in one ordering group.
        let topic = TopicId(request.partitions.first().map_or(0, |partition| partition.topic_id));
        self.compactions[self.workers.index_of(topic.bucket())].find_key(&request).await
    }

    async fn find_topic(
        &self,
        _: CallContext,
        request: StoreFindTopicRequest,
    ) -> Result<StoreFindTopicResponse, StoreError> {
        self.workers.any().ctx.check_sender(request.envelope.as_ref())?;
        for rpc in self.workers.all() {
            let request = Box::new(request.clone());
            if let Some(found) = rpc.handle.request(|reply| ReadInput::FindTopic { request, reply }).await? {
                rpc.diverged.check(TopicId(found.topic_id).bucket())?;
                return Ok(found);
            }
        }
        Ok(StoreFindTopicResponse::default())
    }

    async fn find_time(
        &self,
        _: CallContext,
        request: StoreFindTimeRequest,
    ) -> Result<StoreFindTimeResponse, StoreError> {
        let rpc = self.workers.of_topic(request.topic_id);
        rpc.ctx.check_sender(request.envelope.as_ref())?;
        rpc.diverged.check(TopicId(request.topic_id).bucket())?;
        times::serve(rpc, &request).await
    }

    async fn find_timestamp(
        &self,
        _: CallContext,
        request: FindTimestampRequest,
    ) -> Result<FindTimestampResponse, StoreError> {
        let rpc = self.workers.of_topic(request.topic_id);
        rpc.ctx.check_sender(request.envelope.as_ref())?;
        rpc.diverged.check(TopicId(request.topic_id).bucket())?;
        timestamps::find(rpc, &request).await
    }

    async fn describe_topics(
        &self,
        _: CallContext,
        request: DescribeTopicsRequest,
    ) -> Result<DescribeTopicsResponse, StoreError> {
        self.workers.any().ctx.check_sender(request.envelope.as_ref())?;
        describe::serve(&self.workers, &request.queries, request.with_unordered).await
    }

    async fn measure_storage(
        &self,
        _: CallContext,
        request: MeasureStorageRequest,
    ) -> Result<MeasureStorageResponse, StoreError> {
        if request.cluster != self.workers.any().ctx.map().cluster.0 {
            return Err(StoreError::Invalid("cluster", "is not the cluster of this store"));
        }
        let buckets: Result<BTreeSet<Bucket>, _> =
            request.buckets.iter().map(|&bucket| u16::try_from(bucket).map(Bucket)).collect();
        let buckets = buckets.map_err(|_| StoreError::Invalid("buckets", "must be below 65536"))?;
        let mut total = MeasureStorageResponse::default();
        for (worker, rpc) in self.workers.all().iter().enumerate() {
            let buckets =
                buckets.iter().copied().filter(|&bucket| self.workers.index_of(bucket) == worker).collect();
            let measured = rpc.handle.request(|reply| MeasureInput { buckets, reply }).await??;
            for (prefix, bytes) in measured.prefixes {
                *total.prefixes.entry(prefix).or_default() += bytes;
            }
            total.delay_logs.extend(measured.delay_logs);
        }
        Ok(total)
    }

    async fn start_scrub(
        &self,
        _: CallContext,
        request: StartScrubRequest,
    ) -> Result<StartScrubResponse, StoreError> {
        self.workers.any().ctx.check_sender(request.envelope.as_ref())?;
        let pass = self.workers.any().scrubber.start_pass(request.bytes_per_second).await;
        Ok(StartScrubResponse { pass: pass.map_err(StoreError::WriteFailed)? })
    }
}

/// The RPCs that the voters of group 0 call.
impl StoreChangeService for Server {
    type Error = StoreError;

    async fn poll_store(
        &self,
        _: CallContext,
        request: PollStoreRequest,
    ) -> Result<PollStoreResponse, StoreError> {
        if request.cluster != self.workers.any().ctx.map().cluster.0 {
            return Err(StoreError::Invalid("cluster", "is not the cluster of this store"));
        }
        let with_buckets = request.with_buckets;
        let mut polls = Vec::new();
        for rpc in self.workers.all() {
            polls.push(rpc.handle.request(move |reply| ChangeInput::Poll { with_buckets, reply }));
        }
        Ok(try_join_all(polls).await?.into_iter().reduce(combine_polls).unwrap_or_default())
    }

    async fn check_location(
        &self,
        _: CallContext,
        request: CheckLocationRequest,
    ) -> Result<CheckLocationResponse, StoreError> {
        let RpcContext { ctx, locations, .. } = self.workers.any();
        if request.cluster != ctx.map().cluster.0 {
            return Err(StoreError::Invalid("cluster", "is not the cluster of this store"));
        }
        Ok(marker::run_step(locations, ctx.identity.node, &request).await)
    }
}

/// The RPCs that other stores call.
impl ReplicationService for Server {
    type Error = StoreError;

    async fn replicate(
        &self,
        _: CallContext,
        requests: Receiver<ReplicateRequest>,
        responses: Responder<ReplicateResponse>,
    ) -> Result<(), StoreError> {
        replication::stream::serve(&self.workers, requests, responses).await
    }

    async fn copy_index(
        &self,
        _: CallContext,
        requests: Receiver<CopyIndexRequest>,
        responses: Responder<CopyIndexResponse>,
    ) -> Result<(), StoreError> {
        catchup::index_serve::serve(&self.workers, requests, responses).await
    }

    async fn copy_log(
        &self,
        _: CallContext,
        requests: Receiver<CopyLogRequest>,
        responses: Responder<CopyLogResponse>,
    ) -> Result<(), StoreError> {
        catchup::logs::serve(&self.workers, requests, responses).await
    }

    async fn list_log_ends(
        &self,
        _: CallContext,
        request: ListLogEndsRequest,
    ) -> Result<ListLogEndsResponse, StoreError> {
        let rpc = self.workers.named_by(request.envelope);
        rpc.ctx.check_sender(request.envelope.as_ref())?;
        Ok(rpc.handle.request(|reply| AppendInput::ListLogEnds { request, reply }).await?)
    }

    async fn confirm_sweep(
        &self,
        _: CallContext,
        request: ConfirmSweepRequest,
    ) -> Result<ConfirmSweepResponse, StoreError> {
        sweep::peers::serve(&self.workers, request).await
    }

    /// Returns a record's batch to another store that is repairing it. If the local copy is corrupt too, returns no
    /// batch and starts no repair.
    async fn fetch_record(
        &self,
        _: CallContext,
        request: FetchRecordRequest,
    ) -> Result<FetchRecordResponse, StoreError> {
        let rpc = self.workers.of_log(request.log);
        rpc.ctx.check_sender(request.envelope.as_ref())?;
        let (log, seq) = (convert::log_id(request.log)?, Sequence(number(request.sequence, "sequence")?));
        let location = cold::locate(rpc, log).await?.filter(|location| seq < location.durable);
        let found = match location {
            Some(location) => rows::read_intact(&*rpc.storage, location.log, seq).await?,
            None => None,
        };
        Ok(found
            .map(|batch| FetchRecordResponse { from: batch.first.0, batch: Some(batch.stored) })
            .unwrap_or_default())
    }
}
