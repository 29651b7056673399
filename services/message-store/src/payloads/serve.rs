//! Serves a large payload chunk by chunk, limited by the caller's credit. Chunks of a payload that is still
//! arriving are forwarded as they become durable.

use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};
use trunkline_ordering::store::LogNo;
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{Receiver, Responder};
use trunkline_types::limits::{CONNECT_TIMEOUT, DEADLINE_MAX, HEARTBEAT_INTERVAL};
use trunkline_types::{LogName, TopicId};
use trunkline_wire::Status;
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal::{
    MessagePlace, ReadPayloadRequest, ReadPayloadResponse, ReadRequest, RecordPlace, read_payload_request,
};
use trunkline_wire::status::{failed_precondition, not_found, reason, unavailable};

use super::{Kept, chunk, of_record};
use crate::cold;
use crate::convert;
use crate::follow_stream::silent;
use crate::grpc::Doors;
use crate::handle::Input;
use crate::repair::RepairError;

/// If an incoming payload makes no progress for this long, its readers get an error and try another store.
pub(super) const STALLED_AFTER: Duration = Duration::from_secs(5);

/// The location of a record's payload, according to the worker.
#[derive(Debug)]
pub(crate) enum PayloadAt {
    /// The record is not durable here yet. `durable_chunks` counts the chunks that are.
    UnderWay {
        log: LogNo,
        kept: Kept,
        have: watch::Receiver<u32>,
    },
    /// The record is durable, so the payload can be looked up on disk.
    OnDisk(LogNo),
}

/// A payload that is being served.
struct Found {
    at: (LogNo, u64),
    kept: Kept,
    /// The number of durable chunks, or `None` if the payload is complete.
    have: Option<watch::Receiver<u32>>,
    /// Whether to repair a corrupt chunk before responding. True for reads by message ID, which come from pop
    /// servers.
    repair: bool,
}

/// Handles a `READ_PAYLOAD` call.
pub(crate) async fn serve(
    doors: Doors,
    mut requests: Receiver<ReadPayloadRequest>,
    responses: Responder<ReadPayloadResponse>,
) -> Result<(), Status> {
    let first = timeout(CONNECT_TIMEOUT, requests.next()).await.map_err(|_| silent())??.ok_or_else(silent)?;
    doors.host.check(first.hello.as_ref())?;
    let mut found = match first.of.ok_or(Malformed("of"))? {
        read_payload_request::Of::Record(place) => by_record(&doors, place).await?,
        read_payload_request::Of::Message(place) => by_message(&doors, place).await?,
    };
    let payload = Some((*found.kept.what).clone());
    answer(&responses, &ReadPayloadResponse { payload, chunk: Bytes::new() }).await?;
    let mut credit = first.credit;
    for next in first.first_chunk..found.kept.what.count() {
        while credit == 0 {
            let more = timeout(DEADLINE_MAX, requests.next()).await.map_err(|_| silent())??;
            let Some(more) = more else { return Ok(()) };
            credit = credit.saturating_add(more.credit);
        }
        credit -= 1;
        found.wait_for(next, &responses).await?;
        let chunk = found.read(&doors, next).await?;
        doors.metrics.payload_bytes.inc_by(chunk.len() as u64);
        answer(&responses, &ReadPayloadResponse { payload: None, chunk }).await?;
    }
    Ok(())
}

async fn by_record(doors: &Doors, place: RecordPlace) -> Result<Found, Status> {
    let (log, seq) = (convert::log_name(place.log)?, number(place.sequence, "sequence")?);
    let not_here = || not_found("this store does not have the payload");
    let log = match doors.handle.ask(|reply| Input::LocatePayload { log, seq, reply }).await? {
        Some(PayloadAt::UnderWay { log, kept, have }) => {
            return Ok(Found { at: (log, seq), kept, have: Some(have), repair: false });
        }
        Some(PayloadAt::OnDisk(log)) => log,
        None => closed(doors, &log, seq).await?.ok_or_else(not_here)?,
    };
    let kept = of_record(&*doors.storage, log, seq).await.map_err(|error| cold::failed(&error))?;
    Ok(Found { at: (log, seq), kept: kept.ok_or_else(not_here)?, have: None, repair: false })
}

async fn closed(doors: &Doors, log: &LogName, seq: u64) -> Result<Option<LogNo>, Status> {
    let located = cold::locate_closed(&*doors.storage, log).await?;
    Ok(located.filter(|location| seq < location.durable).map(|location| location.log))
}

/// Looks up a payload in the index. Returns `NOT_FOUND` if the message is not readable here.
async fn by_message(doors: &Doors, place: MessagePlace) -> Result<Found, Status> {
    let (topic_id, id) = (place.topic_id, number(place.message_id, "message_id")?);
    let not_here = || not_found(format!("message {id} is not readable on this store"));
    let topic = TopicId(topic_id);
    doors.diverged.check(topic.bucket())?;
    let runs = doors.handle.ask(|reply| Input::LocateMessage { topic, id, reply }).await?;
    let request = ReadRequest { topic_id, from: id, max_messages: 1, ..ReadRequest::default() };
    let runs = cold::index(&*doors.storage, &request, id + 1, 1, runs.ok_or_else(not_here)?).await;
    let runs = runs.map_err(|error| cold::failed(&error))?;
    let run = runs.into_iter().find(|run| run.first <= id && id < run.end()).ok_or_else(not_here)?;
    let at = (run.log, run.seq_of(id));
    let kept = of_record(&*doors.storage, at.0, at.1).await.map_err(|error| cold::failed(&error))?;
    let not_large = || failed_precondition(reason::NOT_LARGE, format!("message {id} has no large payload"));
    Ok(Found { at, kept: kept.ok_or_else(not_large)?, have: None, repair: true })
}

impl Found {
    /// Waits until `chunk` is durable here, sending heartbeats. Fails if the payload stalls or is dropped.
    async fn wait_for(
        &mut self,
        chunk: u32,
        responses: &Responder<ReadPayloadResponse>,
    ) -> Result<(), Status> {
        let Some(have) = &mut self.have else { return Ok(()) };
        let mut moved_at = Instant::now();
        while *have.borrow_and_update() <= chunk {
            match timeout(HEARTBEAT_INTERVAL, have.changed()).await {
                Ok(Ok(())) => moved_at = Instant::now(),
                Ok(Err(_)) if *have.borrow() > chunk => return Ok(()),
                Ok(Err(_)) => return Err(not_found("the payload was dropped from this store")),
                Err(_) if moved_at.elapsed() >= STALLED_AFTER => {
                    return Err(unavailable(reason::UNREACHABLE, "the payload's transfer to this store has stalled"));
                }
                Err(_) => answer(responses, &ReadPayloadResponse::default()).await?,
            }
        }
        Ok(())
    }

    async fn read(&self, doors: &Doors, next: u32) -> Result<Bytes, Status> {
        if let Some(bytes) = chunk(&*doors.storage, &self.kept, next).await {
            return Ok(bytes);
        }
        if !self.repair {
            // The calling store can use another replica, so repair the chunk in the background.
            doors.repairs.chunk_in_background(self.at, self.kept.clone(), next);
            return Err(Status::data_loss(format!("chunk {next} cannot be read here")));
        }
        let repaired = doors.repairs.chunk(self.at, &self.kept, next).await;
        repaired.map_err(|error| match error {
            RepairError::Gone => not_found("the payload is no longer retained"),
            error => cold::not_repaired(error, &format!("chunk {next} of a payload")),
        })
    }
}

async fn answer(
    responses: &Responder<ReadPayloadResponse>,
    response: &ReadPayloadResponse,
) -> Result<(), Status> {
    let sent = timeout(failure_timeout(), responses.send(response)).await.map_err(|_| silent())?;
    sent.map_err(|_| Status::unavailable("the stream is closed"))
}
