//! Copies the records of closed logs from other stores, for a store that missed them while the logs were
//! open.
//!
//! Replication streams carry only open logs. Other stores keep a closed and complete log only on disk, so it
//! has to be requested by its ID. The order events give the end of each closed log, and guarantee that every
//! store that was a replica when it closed has it up to that end.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::{Instant, timeout};
use trunkline_ordering::store::{Accepted, LogNo, Run};
use trunkline_ports::process::failure_timeout;
use trunkline_ports::{CallOptions, Class, Host, Peer, Responder, ScanLimit, Storage};
use trunkline_runtime::Backoff;
use trunkline_types::limits::{
    CONNECT_TIMEOUT, COPIED_PAYLOADS_WAIT_MAX, LOGS_COPIED_AT_ONCE, LOGS_COPIED_LISTED,
};
use trunkline_types::{Lane, LogName, TopicId, checksum};
use trunkline_wire::convert::{Malformed, number};
use trunkline_wire::internal::follow_service::COPY_LOG;
use trunkline_wire::internal::{CopyLogRequest, CopyLogResponse, Record};
use trunkline_wire::{Message as _, Status};

use crate::follow_stream::silent;
use crate::grpc::Doors;
use crate::handle::{Handle, Input};
use crate::worker::{Worker, load};
use crate::{cold, convert, keys};

/// The size limit of one message. A single larger record is sent alone.
const FRAME: ScanLimit = ScanLimit { rows: 512, bytes: 256 << 10 };
/// The delay after a round in which no source returned any records.
const PAUSE: Duration = Duration::from_secs(5);
/// The backoff between checks for pending payloads.
const LOOK_AGAIN: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(250));

/// A closed log of which this store lacks the sequences `next..end`.
#[derive(Debug)]
pub(crate) struct Lacking {
    log: LogNo,
    name: LogName,
    next: u64,
    end: u64,
    /// The addresses of the other replicas, nearest first.
    sources: Vec<Arc<str>>,
}

/// Validated consecutive records of a closed log, starting at sequence `from`.
#[derive(Debug)]
pub(crate) struct CopiedRecords {
    log: LogName,
    from: u64,
    records: Vec<Record>,
}

/// The state of a log after an attempt to skip trimmed records.
#[derive(Debug)]
pub(crate) struct Passed {
    /// The next sequence that the log accepts. It can be lower than the records received, if too many records
    /// were waiting for payloads.
    pub(crate) accepted: u64,
    /// Earlier records are waiting for their payloads. No records can be skipped until those arrive.
    pub(crate) awaits_payloads: bool,
}

impl Worker {
    /// Starts copying incomplete closed logs, unless a copy is already running. Called once a second.
    pub(crate) fn copy_lacking_logs(&mut self) {
        if self.dialed.log_copies.as_ref().is_some_and(|task| !task.is_finished()) {
            return;
        }
        let lacking: Vec<Lacking> =
            self.catalog.lacking().take(LOGS_COPIED_LISTED).map(|log| self.lacking(log)).collect();
        if lacking.is_empty() {
            self.dialed.log_copies = None;
            return;
        }
        tracing::debug!(logs = lacking.len(), "copying closed logs");
        let task = fetch_all(self.host.clone(), self.handle.clone(), self.loads.storage().clone(), lacking);
        let guard = self.host.process.spawn("store-copy-logs", task).abort_on_drop();
        self.dialed.log_copies = Some(guard);
    }

    fn lacking(&self, log: LogNo) -> Lacking {
        let known = self.catalog.log(log);
        let mut peers: Vec<_> = self
            .layout
            .peers
            .iter()
            .filter(|peer| self.layout.shares(peer.node, known.name.bucket))
            .collect();
        peers.sort_by_key(|peer| (!peer.near, peer.round_trip, peer.node));
        Lacking {
            log,
            name: known.name,
            next: known.accepted(),
            end: known.closed.unwrap_or(1),
            sources: peers.into_iter().map(|peer| peer.address.clone()).collect(),
        }
    }

    /// Writes copied records. They bypass the cache, because they are old and unlikely to be read soon.
    pub(crate) fn copied_records(&mut self, copied: CopiedRecords, permit: OwnedSemaphorePermit) {
        let CopiedRecords { log, from, records } = copied;
        let Some(no) = self.catalog.find_log(&log) else { return };
        // Ignore a malformed batch as if it had not arrived.
        let Ok(kinds) = records.iter().map(convert::kind).collect::<Result<Vec<Run>, _>>() else { return };
        // These records have no replication source, so their payloads are requested from all replicas.
        let me = self.me();
        let Ok(takes) = self.takes_large(me, no, from, &records) else { return };
        if let Accepted::New(new) = self.catalog.accept(no, from, &kinds[..takes]) {
            let skip = usize::try_from(new.start - from).unwrap_or(usize::MAX);
            for (seq, (record, kind)) in new.zip(records.into_iter().zip(kinds).skip(skip)) {
                self.metrics.followed_in.inc();
                if log.lane == Lane::LARGE {
                    self.await_payload(me, no, seq, record, kind);
                } else {
                    self.commit.record(no, seq, keys::record_value(&record), kind, false);
                }
            }
        }
        self.commit.hold(permit);
    }
}

/// Copies as much of these logs as the sources have, a few logs at a time. The next task retries the rest.
async fn fetch_all(host: Host, handle: Handle, storage: Arc<dyn Storage>, lacking: Vec<Lacking>) {
    let fetching = Fetching { host, handle, storage };
    let fetched = futures::stream::iter(lacking.into_iter().map(|log| fetching.log(log)));
    let came: u64 = fetched.buffer_unordered(LOGS_COPIED_AT_ONCE).fold(0, |all, one| ready(all + one)).await;
    if came == 0 {
        tokio::time::sleep(PAUSE).await;
    }
}

struct Fetching {
    host: Host,
    handle: Handle,
    storage: Arc<dyn Storage>,
}

impl Fetching {
    /// Copies one log, trying each source until it is complete. Returns the number of sequences gained.
    async fn log(&self, mut log: Lacking) -> u64 {
        let begin = log.next;
        for source in log.sources.clone() {
            if let Err(status) = self.from(&mut log, source.clone()).await {
                tracing::debug!(log = %log.name, %source, %status, "failed to copy a closed log from this source");
            }
            if log.next >= log.end {
                break;
            }
        }
        log.next - begin
    }

    async fn from(&self, log: &mut Lacking, source: Arc<str>) -> Result<(), Status> {
        let peer = Peer::new(source, Class::Follow);
        let opening = self.host.network.open(&peer, COPY_LOG, CallOptions::default());
        let (sender, mut receiver) = timeout(CONNECT_TIMEOUT, opening).await.map_err(|_| silent())??;
        let envelope = Some(self.host.envelope());
        let request = CopyLogRequest { envelope, log: Some(log.name.into()), from: log.next };
        sender.send(&request).await.map_err(|_| silent())?;
        while log.next < log.end {
            let frame = timeout(failure_timeout() * 2, receiver.next()).await.map_err(|_| silent())??;
            let Some(frame) = frame else { return Err(Status::unavailable("the source's log is also incomplete")) };
            let permit = self.handle.follow_room(frame.encoded_len()).await?;
            let copied = check(log, frame)?;
            self.pass_over(log, copied.from).await?;
            log.next += copied.records.len() as u64;
            if !copied.records.is_empty() {
                self.handle.tell(Input::CopiedRecords { copied, permit }).await?;
            }
        }
        Ok(())
    }

    /// Skips to `until`, because the source has trimmed the records before it. Fails unless this store's own
    /// index confirms the trim.
    async fn pass_over(&self, log: &mut Lacking, until: u64) -> Result<(), Status> {
        let (deadline, mut backoff) = (Instant::now() + COPIED_PAYLOADS_WAIT_MAX, LOOK_AGAIN);
        while log.next < until {
            let orders = load::orders(&*self.storage, log.log, log.next, false).await;
            let orders = orders.map_err(|error| cold::failed(&error))?;
            let (log_no, before) = (log.log, log.next);
            let passed =
                self.handle.ask(|reply| Input::PassOver { log: log_no, until, orders, reply }).await?;
            // Wait instead of failing, because another source would be blocked in the same way.
            if passed.awaits_payloads && Instant::now() < deadline {
                backoff.wait(&self.host.process).await;
                continue;
            }
            log.next = passed.accepted;
            if passed.awaits_payloads || log.next < before {
                return Err(Status::unavailable("earlier records are still waiting for payloads"));
            }
            if log.next == before {
                return Err(Status::unavailable("the local index does not confirm the trim"));
            }
        }
        Ok(())
    }
}

/// Checks that the records continue the log, belong to its bucket and match their checksums.
fn check(log: &Lacking, frame: CopyLogResponse) -> Result<CopiedRecords, Malformed> {
    let from = number(frame.from, "from")?;
    let end = from.saturating_add(frame.records.len() as u64);
    let is_news = !frame.records.is_empty() || from > log.next;
    if from < log.next || end > log.end || !is_news {
        return Err(Malformed("from"));
    }
    let fits = |record: &Record| {
        TopicId(record.topic_id).bucket() == log.name.bucket && checksum(&record.body) == record.checksum
    };
    if !frame.records.iter().all(fits) {
        return Err(Malformed("record"));
    }
    Ok(CopiedRecords { log: log.name, from, records: frame.records })
}

/// Handles a `COPY_LOG` call: streams the durable records of a log, whether it is closed or not.
pub(crate) async fn serve(
    doors: Doors,
    request: CopyLogRequest,
    responses: Responder<CopyLogResponse>,
) -> Result<(), Status> {
    doors.host.check(request.envelope.as_ref())?;
    let (log, mut from) = (convert::log_name(request.log)?, number(request.from, "from")?);
    let Some(at) = doors.locate(log).await? else { return Ok(()) };
    let send = async |from, records| {
        let sent = timeout(failure_timeout(), responses.send(&CopyLogResponse { from, records })).await;
        sent.map_err(|_| silent())?.map_err(|_| Status::unavailable("the stream is closed"))
    };
    while from < at.durable {
        let read = load::records(&*doors.storage, at.log, from, at.durable, FRAME).await;
        let (records, _) = read.map_err(|error| cold::failed(&error))?;
        if records.is_empty() {
            from = doors.behind_what_is_gone(at.log, from).await?;
            // No later record can imply the trimmed range, so send an empty message at the end.
            if from == at.durable {
                send(from, records).await?;
            }
        } else {
            let next = from + records.len() as u64;
            send(from, records).await?;
            from = next;
        }
    }
    Ok(())
}

impl Doors {
    /// Returns the end of the trimmed range that starts at the unreadable record `from`. If the record is
    /// corrupt instead of trimmed, starts a repair and fails.
    async fn behind_what_is_gone(&self, log: LogNo, from: u64) -> Result<u64, Status> {
        let orders = load::orders(&*self.storage, log, from, false).await.map_err(|e| cold::failed(&e))?;
        let next = self.handle.ask(|reply| Input::GoneUntil { from, orders, reply }).await?;
        if next == from {
            self.repairs.in_background(log, from);
            return Err(Status::unavailable("a record is unreadable on this store; use another replica"));
        }
        Ok(next)
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::{Boot, Bucket, Lane, NodeId, Ordinal};

    use super::*;

    #[test]
    fn only_sound_records_that_continue_the_log_are_taken() {
        let (boot, ordinal) = (Boot { counter: 1, random: 1 }, Ordinal(1));
        let name = LogName { bucket: Bucket(3), node: NodeId(1), boot, lane: Lane(0), ordinal };
        let log = Lacking { log: LogNo(1), name, next: 4, end: 6, sources: Vec::new() };
        let record = |bucket| {
            let body = bytes::Bytes::from_static(b"body");
            let topic_id = TopicId::new(1, Bucket(bucket)).0;
            Record { topic_id, checksum: checksum(&body), body, ..Record::default() }
        };
        let frame = |from, records| CopyLogResponse { from, records };
        let damaged = Record { checksum: 1, ..record(3) };
        for (name, from, records, taken) in [
            ("the next record", 4, vec![record(3)], true),
            ("to its end", 4, vec![record(3), record(3)], true),
            ("after a trimmed range", 5, vec![record(3)], true),
            ("everything is trimmed", 6, vec![], true),
            ("known already", 3, vec![record(3)], false),
            ("beyond its end", 4, vec![record(3); 3], false),
            ("nothing", 4, vec![], false),
            ("of another bucket", 4, vec![record(3), record(2)], false),
            ("a corrupt one", 4, vec![damaged], false),
        ] {
            assert_eq!(check(&log, frame(from, records)).is_ok(), taken, "{name}");
        }
    }
}
