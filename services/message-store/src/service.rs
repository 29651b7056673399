//! The store's RPC handlers. They validate requests and serve them through the worker or from disk.

use std::collections::BTreeSet;
use std::sync::Arc;

use trunkline_ports::services::{ReplicationService, StoreChangeService, StoreService};
use trunkline_rpc::{CallContext, Receiver, Responder, Router};
use trunkline_types::{Bucket, Role, Sequence, TopicId};
use trunkline_wire::convert::number;
use trunkline_wire::internal::{
    AppendRequest, AppendResponse, CopyIndexRequest, CopyIndexResponse, CopyLogRequest, CopyLogResponse,
    DescribeTopicsRequest, DescribeTopicsResponse, FetchRecordRequest, FetchRecordResponse, FindKeyRequest,
    FindKeyResponse, FindTimestampRequest, FindTimestampResponse, ListLogEndsRequest, ListLogEndsResponse,
    MeasureStorageRequest, MeasureStorageResponse, PollStoreRequest, PollStoreResponse, ReadPayloadRequest,
    ReadPayloadResponse, ReadRequest, ReadResponse, ReadsRequest, ReadsResponse, ReplicateRequest,
    ReplicateResponse, ResolveRequest, ResolveResponse, StartScrubRequest, StartScrubResponse,
    StoreFindTimeRequest, StoreFindTimeResponse, StoreFindTopicRequest, StoreFindTopicResponse,
    UploadRequest, UploadResponse,
};

use crate::convert;
use crate::describe;
use crate::disk::rows;
use crate::error::StoreError;
use crate::hidden_logs::compaction::Supervisor;
use crate::mailbox::input::{AppendInput, ChangeInput, MeasureInput, ReadInput};
use crate::read::duplicates::Comparisons;
use crate::read::{self, cold, times, timestamps};
use crate::recovery::catchup;
use crate::rpc_context::RpcContext;
use crate::write::{append, large, replication};

/// Returns a router for all services of the store.
pub(crate) fn router(rpc: RpcContext, compaction: Arc<Supervisor>) -> Router {
    let server = Arc::new(Server { rpc, compaction, comparisons: Comparisons::new() });
    StoreService::into_router(server.clone())
        .merge(StoreChangeService::into_router(server.clone()))
        .merge(ReplicationService::into_router(server))
}

struct Server {
    rpc: RpcContext,
    compaction: Arc<Supervisor>,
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
        append::stream::serve(&self.rpc, requests, responses).await
    }

    async fn reads(
        &self,
        _: CallContext,
        requests: Receiver<ReadsRequest>,
        responses: Responder<ReadsResponse>,
    ) -> Result<(), StoreError> {
        read::stream::serve(&self.rpc, requests, responses).await
    }

    async fn upload(
        &self,
        _: CallContext,
        requests: Receiver<UploadRequest>,
        responses: Responder<UploadResponse>,
    ) -> Result<(), StoreError> {
        large::upload::serve(&self.rpc, requests, responses).await
    }

    async fn read_payload(
        &self,
        _: CallContext,
        requests: Receiver<ReadPayloadRequest>,
        responses: Responder<ReadPayloadResponse>,
    ) -> Result<(), StoreError> {
        large::serve::serve(&self.rpc, requests, responses).await
    }

    async fn read(&self, context: CallContext, request: ReadRequest) -> Result<ReadResponse, StoreError> {
        self.rpc.ctx.check_sender(request.envelope.as_ref())?;
        if !context.caller.is_node_without(Role::Pop) {
            return self.rpc.read_local(request).await;
        }
        // Push nodes call this method for a topic's range of IDs, and must not see its messages.
        self.rpc.check_read(&request)?;
        Ok(self.rpc.look_up(request).await?.into_bounds())
    }

    async fn resolve(&self, _: CallContext, request: ResolveRequest) -> Result<ResolveResponse, StoreError> {
        self.rpc.ctx.check_sender(request.envelope.as_ref())?;
        let log = convert::log_id(request.log)?;
        self.rpc.diverged.check(log.bucket)?;
        match cold::locate(&self.rpc, log).await? {
            Some(location) => {
                let earliest = self.rpc.repairer.earliest(TopicId(request.topic_id)).await;
                let RpcContext { storage, handle, .. } = &self.rpc;
                cold::resolve(&**storage, handle, &self.comparisons, &request, location, earliest).await
            }
            None => Ok(ResolveResponse::default()),
        }
    }

    async fn find_key(&self, _: CallContext, request: FindKeyRequest) -> Result<FindKeyResponse, StoreError> {
        self.rpc.ctx.check_sender(request.envelope.as_ref())?;
        self.compaction.find_key(&request).await
    }

    async fn find_topic(
        &self,
        _: CallContext,
        request: StoreFindTopicRequest,
    ) -> Result<StoreFindTopicResponse, StoreError> {
        self.rpc.ctx.check_sender(request.envelope.as_ref())?;
        let request = Box::new(request);
        let found = self.rpc.handle.request(|reply| ReadInput::FindTopic { request, reply }).await?;
        found.iter().try_for_each(|found| self.rpc.diverged.check(TopicId(found.topic_id).bucket()))?;
        Ok(found.unwrap_or_default())
    }

    async fn find_time(
        &self,
        _: CallContext,
        request: StoreFindTimeRequest,
    ) -> Result<StoreFindTimeResponse, StoreError> {
        self.rpc.ctx.check_sender(request.envelope.as_ref())?;
        self.rpc.diverged.check(TopicId(request.topic_id).bucket())?;
        times::serve(&self.rpc, &request).await
    }

    async fn find_timestamp(
        &self,
        _: CallContext,
        request: FindTimestampRequest,
    ) -> Result<FindTimestampResponse, StoreError> {
        self.rpc.ctx.check_sender(request.envelope.as_ref())?;
        self.rpc.diverged.check(TopicId(request.topic_id).bucket())?;
        timestamps::find(&self.rpc, &request).await
    }

    async fn describe_topics(
        &self,
        _: CallContext,
        request: DescribeTopicsRequest,
    ) -> Result<DescribeTopicsResponse, StoreError> {
        self.rpc.ctx.check_sender(request.envelope.as_ref())?;
        describe::serve(&self.rpc, &request.queries, request.with_unordered).await
    }

    async fn measure_storage(
        &self,
        _: CallContext,
        request: MeasureStorageRequest,
    ) -> Result<MeasureStorageResponse, StoreError> {
        if request.cluster != self.rpc.ctx.map().cluster.0 {
            return Err(StoreError::Invalid("cluster", "is not the cluster of this store"));
        }
        let buckets: Result<BTreeSet<Bucket>, _> =
            request.buckets.iter().map(|&bucket| u16::try_from(bucket).map(Bucket)).collect();
        let buckets = buckets.map_err(|_| StoreError::Invalid("buckets", "must be below 65536"))?;
        self.rpc.handle.request(|reply| MeasureInput { buckets, reply }).await?
    }

    async fn start_scrub(
        &self,
        _: CallContext,
        request: StartScrubRequest,
    ) -> Result<StartScrubResponse, StoreError> {
        self.rpc.ctx.check_sender(request.envelope.as_ref())?;
        let pass = self.rpc.scrubber.start_pass(request.bytes_per_second).await;
        Ok(StartScrubResponse { pass: pass.map_err(StoreError::WriteFailed)? })
    }
}

/// The RPC that the reconciler calls.
impl StoreChangeService for Server {
    type Error = StoreError;

    async fn poll_store(
        &self,
        _: CallContext,
        request: PollStoreRequest,
    ) -> Result<PollStoreResponse, StoreError> {
        if request.cluster != self.rpc.ctx.map().cluster.0 {
            return Err(StoreError::Invalid("cluster", "is not the cluster of this store"));
        }
        let with_buckets = request.with_buckets;
        Ok(self.rpc.handle.request(|reply| ChangeInput::Poll { with_buckets, reply }).await?)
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
        replication::stream::serve(&self.rpc, requests, responses).await
    }

    async fn copy_index(
        &self,
        _: CallContext,
        requests: Receiver<CopyIndexRequest>,
        responses: Responder<CopyIndexResponse>,
    ) -> Result<(), StoreError> {
        catchup::index_serve::serve(&self.rpc, requests, responses).await
    }

    async fn copy_log(
        &self,
        _: CallContext,
        requests: Receiver<CopyLogRequest>,
        responses: Responder<CopyLogResponse>,
    ) -> Result<(), StoreError> {
        catchup::logs::serve(&self.rpc, requests, responses).await
    }

    async fn list_log_ends(
        &self,
        _: CallContext,
        request: ListLogEndsRequest,
    ) -> Result<ListLogEndsResponse, StoreError> {
        self.rpc.ctx.check_sender(request.envelope.as_ref())?;
        Ok(self.rpc.handle.request(|reply| AppendInput::ListLogEnds { request, reply }).await?)
    }

    /// Returns a record's batch to another store that is repairing it. If the local copy is corrupt too, returns no
    /// batch and starts no repair.
    async fn fetch_record(
        &self,
        _: CallContext,
        request: FetchRecordRequest,
    ) -> Result<FetchRecordResponse, StoreError> {
        self.rpc.ctx.check_sender(request.envelope.as_ref())?;
        let (log, seq) = (convert::log_id(request.log)?, Sequence(number(request.sequence, "sequence")?));
        let location = cold::locate(&self.rpc, log).await?.filter(|location| seq < location.durable);
        let found = match location {
            Some(location) => rows::read_intact(&*self.rpc.storage, location.log, seq).await?,
            None => None,
        };
        Ok(found
            .map(|batch| FetchRecordResponse { from: batch.first.0, batch: Some(batch.stored) })
            .unwrap_or_default())
    }
}
