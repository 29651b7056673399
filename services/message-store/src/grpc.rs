//! The store's RPC handlers. They validate requests and serve them through the worker or from disk.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::timeout;
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{NodeContext, Receiver, Responder, Router, Storage, StorageError};
use trunkline_types::limits::{CONNECT_TIMEOUT, HEARTBEAT_INTERVAL};
use trunkline_types::{LogId, TopicId, checksum};
use trunkline_wire::Status;
use trunkline_wire::convert::number;
use trunkline_wire::internal::{
    AppendRecord, AppendRequest, AppendResponse, AppendResult, FetchRecordRequest, FetchRecordResponse,
    ReadRequest, ReadResponse, Record, ResolveRequest, ResolveResponse, StoreFindTimeRequest,
    StoreFindTimeResponse, StoreFindTopicRequest, StoreFindTopicResponse, append_result, replication_service,
    store_service,
};
use trunkline_wire::status;

use crate::diverged::DivergedGroups;
use crate::handle::{Input, LogLocation, ReadLookup, WorkerHandle};
use crate::metrics::Metrics;
use crate::payloads::ChunkDisk;
use crate::repair::Repairer;
use crate::replication_stream::peer_timeout;
use crate::stream_queue::StreamRx;
use crate::{cold, convert, copy_index, copy_logs, payloads, read_stream, repair, replication_stream, times};

const RETRY_AFTER: Duration = Duration::from_millis(250);

/// The state shared by all RPC handlers. Cheap to clone.
#[derive(Clone)]
pub(crate) struct StoreService {
    pub(crate) ctx: NodeContext,
    pub(crate) handle: WorkerHandle,
    pub(crate) diverged: DivergedGroups,
    pub(crate) storage: Arc<dyn Storage>,
    pub(crate) chunk_disk: ChunkDisk,
    /// Limits the number of concurrent disk reads.
    pub(crate) cold_reads: Arc<Semaphore>,
    pub(crate) repairs: Repairer,
    pub(crate) metrics: Metrics,
}

/// Returns a router for the store and replication services.
pub(crate) fn router(service: &StoreService) -> Router {
    let (append, read, resolve, find) = (service.clone(), service.clone(), service.clone(), service.clone());
    let (reads, follow, copy, fetch) = (service.clone(), service.clone(), service.clone(), service.clone());
    let (times, upload, payload, copy_log) =
        (service.clone(), service.clone(), service.clone(), service.clone());
    Router::new()
        .streaming(store_service::APPEND, move |_, requests, responses| {
            append.clone().append(requests, responses)
        })
        .streaming(store_service::READS, move |_, requests, responses| {
            read_stream::serve(reads.clone(), requests, responses)
        })
        .unary(store_service::READ, move |_, request| read.clone().read(request))
        .unary(store_service::RESOLVE, move |_, request| resolve.clone().resolve(request))
        .unary(store_service::FIND_TOPIC, move |_, request| find.clone().find_topic(request))
        .unary(store_service::FIND_TIME, move |_, request| times.clone().find_time(request))
        .streaming(replication_service::REPLICATE, move |_, requests, responses| {
            replication_stream::serve(follow.ctx.clone(), follow.handle.clone(), requests, responses)
        })
        .streaming(store_service::UPLOAD, move |_, requests, responses| {
            payloads::upload::serve(upload.clone(), requests, responses)
        })
        .streaming(store_service::READ_PAYLOAD, move |_, requests, responses| {
            payloads::serve::serve(payload.clone(), requests, responses)
        })
        .streaming(replication_service::COPY_LOG, move |_, mut requests: Receiver<_>, responses| {
            let service = copy_log.clone();
            async move {
                let request =
                    timeout(CONNECT_TIMEOUT, requests.next()).await.map_err(|_| peer_timeout())??;
                copy_logs::serve(service, request.ok_or_else(peer_timeout)?, responses).await
            }
        })
        .unary(replication_service::FETCH_RECORD, move |_, request| fetch.clone().fetch_record(request))
        .streaming(replication_service::COPY_INDEX, move |_, mut requests: Receiver<_>, responses| {
            let service = copy.clone();
            async move {
                let request =
                    timeout(CONNECT_TIMEOUT, requests.next()).await.map_err(|_| peer_timeout())??;
                let request = request.ok_or_else(peer_timeout)?;
                copy_index::serve(service.ctx, service.handle, service.storage, request, responses).await
            }
        })
}

impl StoreService {
    /// Stops the process after a failed write, because the state of the disk is unknown. Returns the status
    /// for the caller.
    pub(crate) fn on_write_error(&self, error: &StorageError) -> Status {
        tracing::error!(%error, "a write failed");
        self.ctx.process.fail(&format!("the store cannot write: {error}"));
        Status::unavailable(error.to_string())
    }

    async fn append(
        self,
        mut requests: Receiver<AppendRequest>,
        responses: Responder<AppendResponse>,
    ) -> Result<(), Status> {
        let first = timeout(CONNECT_TIMEOUT, requests.next())
            .await
            .map_err(|_| peer_timeout())??
            .ok_or_else(peer_timeout)?;
        self.ctx.check_envelope(first.hello.as_ref())?;
        let hello_response = AppendResponse { hello: Some(self.ctx.envelope()), results: Vec::new() };
        send_response(&responses, &hello_response).await?;
        let (tx, mut rx) = self.handle.stream_queue();
        let stream = self.handle.next_stream_id();
        self.handle.send(Input::AppendOpened { stream, tx }).await?;
        tokio::select! {
            biased;
            ended = self.receive_appends(stream, first.records, &mut requests, &responses) => ended,
            ended = send_results(&mut rx, &responses) => ended,
        }
    }

    async fn receive_appends(
        &self,
        stream: u64,
        first: Vec<AppendRecord>,
        requests: &mut Receiver<AppendRequest>,
        responses: &Responder<AppendResponse>,
    ) -> Result<(), Status> {
        let mut records = first;
        loop {
            if !records.is_empty() {
                self.admit_records(stream, records, responses).await?;
            }
            match requests.next().await? {
                Some(request) => records = request.records,
                None => return Ok(()),
            }
        }
    }

    /// Applies admission control and queues the records for the worker. A record rejected here was neither
    /// written nor replicated.
    async fn admit_records(
        &self,
        stream: u64,
        mut records: Vec<AppendRecord>,
        responses: &Responder<AppendResponse>,
    ) -> Result<(), Status> {
        let mut rejected = Vec::new();
        records.retain(|append| {
            let matches_checksum = |record: &Record| checksum(&record.body) == record.checksum;
            let is_valid = append.record.as_ref().map_or(append.barrier.is_some(), matches_checksum);
            if !is_valid {
                rejected.push(rejection(
                    append.tag,
                    &status::invalid("record.checksum", "does not match the body"),
                ));
            }
            is_valid
        });
        let bytes =
            records.iter().filter_map(|append| append.record.as_ref()).map(|r| r.body.len() + 64).sum();
        let permit = if self.storage.has_free_space() {
            self.handle
                .try_reserve_append(bytes)
                .ok_or_else(|| status::overloaded("the store's append queue is full", RETRY_AFTER))
        } else {
            Err(disk_full())
        };
        match permit {
            Ok(permit) if !records.is_empty() => {
                self.handle.send(Input::Append { stream, records, permit }).await?;
            }
            Ok(_) => {}
            Err(status) => rejected.extend(records.iter().map(|append| rejection(append.tag, &status))),
        }
        if rejected.is_empty() {
            return Ok(());
        }
        send_response(responses, &AppendResponse { hello: None, results: rejected }).await
    }

    async fn read(self, request: ReadRequest) -> Result<ReadResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        if request.from == 0 {
            return Err(status::invalid("from", "must be at least 1"));
        }
        self.diverged.check(TopicId(request.topic_id).bucket())?;
        let lookup = self.handle.request(|reply| Input::Read { request, reply }).await?;
        self.complete_read(&request, lookup).await
    }

    /// Completes the worker's lookup, reading the records from disk if necessary.
    pub(crate) async fn complete_read(
        &self,
        request: &ReadRequest,
        lookup: ReadLookup,
    ) -> Result<ReadResponse, Status> {
        match lookup {
            ReadLookup::Ready(response) => Ok(response),
            ReadLookup::Cold { response: found, runs } => {
                let _permit = self.acquire_disk_permit().await?;
                cold::read(&*self.storage, &self.repairs, *request, found, runs).await
            }
        }
    }

    async fn find_time(self, request: StoreFindTimeRequest) -> Result<StoreFindTimeResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        self.diverged.check(TopicId(request.topic_id).bucket())?;
        let _permit = self.acquire_disk_permit().await?;
        times::find(&*self.storage, &self.handle, &request).await
    }

    /// Waits for a permit to read from disk.
    async fn acquire_disk_permit(&self) -> Result<SemaphorePermit<'_>, Status> {
        self.cold_reads.acquire().await.map_err(|_| Status::unavailable("the store is shutting down"))
    }

    async fn resolve(self, request: ResolveRequest) -> Result<ResolveResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let log = convert::log_id(request.log)?;
        self.diverged.check(log.bucket)?;
        match self.locate(log).await? {
            Some(location) => {
                let earliest = self.repairs.earliest(TopicId(request.topic_id)).await;
                cold::resolve(&*self.storage, &request, location, earliest).await
            }
            None => Ok(ResolveResponse::default()),
        }
    }

    /// Looks up a log in the catalog, or among the closed logs on disk.
    pub(crate) async fn locate(&self, log: LogId) -> Result<Option<LogLocation>, Status> {
        match self.handle.request(|reply| Input::Locate { log, reply }).await? {
            Some(location) => Ok(Some(location)),
            None => cold::locate_closed(&*self.storage, &log).await,
        }
    }

    /// Returns a record to another store that is repairing it. If the local copy is corrupt too, returns no
    /// record and starts no repair.
    async fn fetch_record(self, request: FetchRecordRequest) -> Result<FetchRecordResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let (log, seq) = (convert::log_id(request.log)?, number(request.sequence, "sequence")?);
        let location = self.locate(log).await?.filter(|location| seq < location.durable);
        let record = match location {
            Some(location) => repair::read_intact(&*self.storage, location.log, seq)
                .await
                .map_err(|error| cold::storage_status(&error))?,
            None => None,
        };
        Ok(FetchRecordResponse { record })
    }

    async fn find_topic(self, request: StoreFindTopicRequest) -> Result<StoreFindTopicResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        let found = self.handle.request(|reply| Input::FindTopic { name: request.name, reply }).await?;
        found.iter().try_for_each(|(topic, _)| self.diverged.check(topic.bucket()))?;
        Ok(found.map_or_else(StoreFindTopicResponse::default, |(id, options)| StoreFindTopicResponse {
            found: true,
            topic_id: id.0,
            options: options.into(),
        }))
    }
}

fn rejection(tag: u64, error: &Status) -> AppendResult {
    let error = status::to_message(&status::not_stored(error));
    AppendResult { tag, kind: Some(append_result::Kind::Rejected(error)) }
}

pub(crate) fn disk_full() -> Status {
    status::disk_full("the disk's free space is below its reserve")
}

/// Sends the worker's results to the push server, and heartbeats when there are none.
async fn send_results(
    rx: &mut StreamRx<AppendResponse>,
    responses: &Responder<AppendResponse>,
) -> Result<(), Status> {
    loop {
        match timeout(HEARTBEAT_INTERVAL, rx.next()).await {
            Ok(Some(response)) => send_response(responses, &response).await?,
            Ok(None) => {
                return Err(Status::unavailable("the caller did not read the append results fast enough"));
            }
            Err(_) => send_response(responses, &AppendResponse::default()).await?,
        }
    }
}

async fn send_response(
    responses: &Responder<AppendResponse>,
    response: &AppendResponse,
) -> Result<(), Status> {
    let sent = timeout(failure_timeout(), responses.send(response)).await.map_err(|_| peer_timeout())?;
    sent.map_err(|_| Status::unavailable("the stream is closed"))
}
