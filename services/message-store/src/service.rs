//! The store's RPC handlers. They validate requests and serve them through the worker or from disk.

use tokio::time::timeout;
use trunkline_ports::{Receiver, Router};
use trunkline_types::TopicId;
use trunkline_types::limits::CONNECT_TIMEOUT;
use trunkline_wire::convert::number;
use trunkline_wire::internal::{
    FetchRecordRequest, FetchRecordResponse, ReadRequest, ReadResponse, ResolveRequest, ResolveResponse,
    StoreFindTimeRequest, StoreFindTimeResponse, StoreFindTopicRequest, StoreFindTopicResponse,
    replication_service, store_service,
};
use trunkline_wire::{Status, status};

use crate::disk::rows;
use crate::error::peer_timeout;
use crate::read;
use crate::read::input::ReadInput;
use crate::read::{cold, times};
use crate::rpc_context::RpcContext;
use crate::{append, blobs, catchup, convert, replication};

/// Returns a router for the store and replication services.
pub(crate) fn router(service: &RpcContext) -> Router {
    let (append, read, resolve, find) = (service.clone(), service.clone(), service.clone(), service.clone());
    let (reads, follow, copy, fetch) = (service.clone(), service.clone(), service.clone(), service.clone());
    let (times, upload, payload, copy_log) =
        (service.clone(), service.clone(), service.clone(), service.clone());
    Router::new()
        .streaming(store_service::APPEND, move |_, requests, responses| {
            let rpc = append.clone();
            async move { append::stream::serve(&rpc, requests, responses).await }
        })
        .streaming(store_service::READS, move |_, requests, responses| {
            let rpc = reads.clone();
            async move { read::stream::serve(&rpc, requests, responses).await }
        })
        .unary(store_service::READ, move |_, request| self::read(read.clone(), request))
        .unary(store_service::RESOLVE, move |_, request| self::resolve(resolve.clone(), request))
        .unary(store_service::FIND_TOPIC, move |_, request| find_topic(find.clone(), request))
        .unary(store_service::FIND_TIME, move |_, request| find_time(times.clone(), request))
        .streaming(replication_service::REPLICATE, move |_, requests, responses| {
            replication::stream::serve(follow.ctx.clone(), follow.handle.clone(), requests, responses)
        })
        .streaming(store_service::UPLOAD, move |_, requests, responses| {
            blobs::upload::serve(upload.clone(), requests, responses)
        })
        .streaming(store_service::READ_PAYLOAD, move |_, requests, responses| {
            blobs::serve::serve(payload.clone(), requests, responses)
        })
        .streaming(replication_service::COPY_LOG, move |_, mut requests: Receiver<_>, responses| {
            let service = copy_log.clone();
            async move {
                let request =
                    timeout(CONNECT_TIMEOUT, requests.next()).await.map_err(|_| peer_timeout())??;
                catchup::logs::serve(&service, request.ok_or_else(peer_timeout)?, responses).await
            }
        })
        .unary(replication_service::FETCH_RECORD, move |_, request| fetch_record(fetch.clone(), request))
        .streaming(replication_service::COPY_INDEX, move |_, mut requests: Receiver<_>, responses| {
            let service = copy.clone();
            async move {
                let request =
                    timeout(CONNECT_TIMEOUT, requests.next()).await.map_err(|_| peer_timeout())??;
                let request = request.ok_or_else(peer_timeout)?;
                catchup::index_serve::serve(&service, request, responses).await
            }
        })
}

async fn read(rpc: RpcContext, request: ReadRequest) -> Result<ReadResponse, Status> {
    rpc.ctx.check_envelope(request.envelope.as_ref())?;
    if request.from == 0 {
        return Err(status::invalid("from", "must be at least 1"));
    }
    rpc.diverged.check(TopicId(request.topic_id).bucket())?;
    let lookup = rpc.handle.request(|reply| ReadInput::Read { request, reply }).await?;
    rpc.complete_read(&request, lookup).await
}

async fn find_time(rpc: RpcContext, request: StoreFindTimeRequest) -> Result<StoreFindTimeResponse, Status> {
    rpc.ctx.check_envelope(request.envelope.as_ref())?;
    rpc.diverged.check(TopicId(request.topic_id).bucket())?;
    let _permit = rpc.acquire_disk_permit().await?;
    times::find(&*rpc.storage, &rpc.handle, &request).await
}

async fn resolve(rpc: RpcContext, request: ResolveRequest) -> Result<ResolveResponse, Status> {
    rpc.ctx.check_envelope(request.envelope.as_ref())?;
    let log = convert::log_id(request.log)?;
    rpc.diverged.check(log.bucket)?;
    match rpc.locate(log).await? {
        Some(location) => {
            let earliest = rpc.repairer.earliest(TopicId(request.topic_id)).await;
            cold::resolve(&*rpc.storage, &request, location, earliest).await
        }
        None => Ok(ResolveResponse::default()),
    }
}

/// Returns a record to another store that is repairing it. If the local copy is corrupt too, returns no
/// record and starts no repair.
async fn fetch_record(rpc: RpcContext, request: FetchRecordRequest) -> Result<FetchRecordResponse, Status> {
    rpc.ctx.check_envelope(request.envelope.as_ref())?;
    let (log, seq) = (convert::log_id(request.log)?, number(request.sequence, "sequence")?);
    let location = rpc.locate(log).await?.filter(|location| seq < location.durable);
    let record = match location {
        Some(location) => rows::read_intact(&*rpc.storage, location.log, seq)
            .await
            .map_err(|error| cold::storage_status(&error))?,
        None => None,
    };
    Ok(FetchRecordResponse { record })
}

async fn find_topic(
    rpc: RpcContext,
    request: StoreFindTopicRequest,
) -> Result<StoreFindTopicResponse, Status> {
    rpc.ctx.check_envelope(request.envelope.as_ref())?;
    let found = rpc.handle.request(|reply| ReadInput::FindTopic { name: request.name, reply }).await?;
    found.iter().try_for_each(|(topic, _)| rpc.diverged.check(topic.bucket()))?;
    Ok(found.map_or_else(StoreFindTopicResponse::default, |(id, options)| StoreFindTopicResponse {
        found: true,
        topic_id: id.0,
        options: options.into(),
    }))
}
