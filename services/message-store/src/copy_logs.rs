//! Records of logs that are closed, copied from other stores: for one that was not there while they were open. A log that
//! is open comes by Follow; one that is closed and complete is known to its holders by its name only, and so is asked for.
//!
//! Whoever lacks some knows by the facts where each log ends, and that every replica of then has it to there.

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

/// Records of one message, in bytes; a single larger record goes alone.
const FRAME: ScanLimit = ScanLimit { rows: 512, bytes: 256 << 10 };
/// After a turn in which nobody had any of it.
const PAUSE: Duration = Duration::from_secs(5);
/// Between two looks at whether payloads have come.
const LOOK_AGAIN: Backoff = Backoff::new(Duration::from_millis(4), Duration::from_millis(250));

/// A log that ends short here.
#[derive(Debug)]
pub(crate) struct Lacking {
    log: LogNo,
    name: LogName,
    next: u64,
    end: u64,
    /// Who may have it, the nearest first.
    sources: Vec<Arc<str>>,
}

/// Records that have come, checked.
#[derive(Debug)]
pub(crate) struct CopiedRecords {
    log: LogName,
    from: u64,
    records: Vec<Record>,
}

/// Where a log stands after it was to pass over records that are gone.
#[derive(Debug)]
pub(crate) struct Passed {
    /// Short of what has come where there was no room for more records that await payloads.
    pub(crate) accepted: u64,
    /// Nothing is passed over before they are here.
    pub(crate) awaits_payloads: bool,
}

impl Worker {
    /// Once a second: begins to copy what is lacking, unless that is under way.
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
        tracing::debug!(logs = lacking.len(), "closed logs are copied");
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

    /// They do not go into memory: nobody reads them soon because they have come now.
    pub(crate) fn copied_records(&mut self, copied: CopiedRecords, permit: OwnedSemaphorePermit) {
        let CopiedRecords { log, from, records } = copied;
        let Some(no) = self.catalog.find_log(&log) else { return };
        // What cannot be understood is not taken, as if it had not come.
        let Ok(kinds) = records.iter().map(convert::kind).collect::<Result<Vec<Run>, _>>() else { return };
        // No holder sends them: their payloads are asked for wherever they may be.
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

/// Copies these logs, some at a time, as far as somebody has them now. The rest is for the next task.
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
    /// One log, from the first source that has all of it. How many records have come.
    async fn log(&self, mut log: Lacking) -> u64 {
        let begin = log.next;
        for source in log.sources.clone() {
            if let Err(status) = self.from(&mut log, source.clone()).await {
                tracing::debug!(log = %log.name, %source, %status, "a closed log cannot be copied from here");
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
            let Some(frame) = frame else { return Err(Status::unavailable("it ends short there, too")) };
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

    /// What lies before the next record is kept no more there. Nor is it here, by the facts that this store has itself.
    async fn pass_over(&self, log: &mut Lacking, until: u64) -> Result<(), Status> {
        let (deadline, mut backoff) = (Instant::now() + COPIED_PAYLOADS_WAIT_MAX, LOOK_AGAIN);
        while log.next < until {
            let orders = load::orders(&*self.storage, log.log, log.next, false).await;
            let orders = orders.map_err(|error| cold::failed(&error))?;
            let (log_no, before) = (log.log, log.next);
            let passed =
                self.handle.ask(|reply| Input::PassOver { log: log_no, until, orders, reply }).await?;
            // That is no fault of the source: with any other it would be the same.
            if passed.awaits_payloads && Instant::now() < deadline {
                backoff.wait(&self.host.process).await;
                continue;
            }
            log.next = passed.accepted;
            if passed.awaits_payloads || log.next < before {
                return Err(Status::unavailable("here payloads of earlier records are still to come"));
            }
            if log.next == before {
                return Err(Status::unavailable("here nothing says that records are kept no more"));
            }
        }
        Ok(())
    }
}

/// Records that continue the log, are of its bucket, and are sound.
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

/// Answers `COPY_LOG`: what is on disk here, closed or not.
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
            // No record behind it says that all up to the end is gone.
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
    /// A record is not there to be read: it is kept no more, with those up to the one that is returned; or it is spoiled.
    async fn behind_what_is_gone(&self, log: LogNo, from: u64) -> Result<u64, Status> {
        let orders = load::orders(&*self.storage, log, from, false).await.map_err(|e| cold::failed(&e))?;
        let next = self.handle.ask(|reply| Input::GoneUntil { from, orders, reply }).await?;
        if next == from {
            self.repairs.in_background(log, from);
            return Err(Status::unavailable("a record cannot be read here now"));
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
            ("what is next", 4, vec![record(3)], true),
            ("to its end", 4, vec![record(3), record(3)], true),
            ("behind what is gone", 5, vec![record(3)], true),
            ("all is gone", 6, vec![], true),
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
