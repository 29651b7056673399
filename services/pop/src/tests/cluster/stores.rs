//! The fake stores' read handlers, with fault injection.

use tokio::time::Instant;
use trunkline_ports::{NodeContext, Receiver, Responder, Router};
use trunkline_types::TopicId;
use trunkline_types::limits::{HEARTBEAT_INTERVAL, READ_THROUGH_AFTER};
use trunkline_wire::internal::{
    ReadPayloadRequest, ReadPayloadResponse, ReadRequest, ReadResponse, ReadResult, ReadsRequest,
    ReadsResponse, StoreFindTimeRequest, StoreFindTimeResponse, StoreFindTopicResponse, TaggedRead,
    read_payload_request, read_result, store_service,
};
use trunkline_wire::{Status, status};

use super::{CHUNK, FakeBackend, chunked};

impl FakeBackend {
    fn read_response(&self, store: &str, request: &ReadRequest) -> ReadResponse {
        self.with(|data| {
            let topic = TopicId(request.topic_id);
            let Some(records) = data.records.get(&topic) else {
                return ReadResponse { unknown_topic: true, ..ReadResponse::default() };
            };
            let indexed = records.len() as u64;
            let watermark = data.lagging.get(store).copied().unwrap_or(u64::MAX).min(indexed);
            let earliest = data.earliest.get(&topic).copied().unwrap_or(1);
            let from = request.from.max(earliest);
            let until = (watermark + 1).min(from + u64::from(request.max_messages));
            let lost = data.declared_lost.filter(|id| (from..until).contains(id));
            let record = |id: u64| {
                let mut record = records[usize::try_from(id).unwrap() - 1].clone();
                record.checksum ^= u64::from(data.corrupt.contains(&(store.to_owned(), id)));
                record
            };
            ReadResponse {
                records: (from..lost.unwrap_or(until)).map(record).collect(),
                first_id: from,
                watermark,
                indexed,
                earliest,
                lost: lost == Some(from),
                unknown_topic: false,
                topic_deleted: data.deleted.contains(&topic),
            }
        })
    }

    fn find_time(&self, request: &StoreFindTimeRequest) -> StoreFindTimeResponse {
        self.with(|data| {
            let topic = TopicId(request.topic_id);
            let unknown = !data.records.contains_key(&topic);
            let times = data.times.get(&topic).map_or(&[][..], Vec::as_slice);
            StoreFindTimeResponse {
                unknown_topic: unknown,
                topic_deleted: data.deleted.contains(&topic),
                first_id: 1 + times.partition_point(|at| *at < request.at_ms) as u64,
                commit_time_ms: request
                    .id
                    .checked_sub(1)
                    .map_or(0, |at| times.get(usize::try_from(at).unwrap()).copied().unwrap_or(0)),
            }
        })
    }

    fn count_read(&self, store: &str) {
        self.with(|data| *data.reads.entry(store.to_owned()).or_default() += 1);
    }

    /// Serves a Reads stream like a real store.
    async fn reads(
        self,
        ctx: NodeContext,
        mut requests: Receiver<ReadsRequest>,
        responses: Responder<ReadsResponse>,
    ) -> Result<(), Status> {
        let store = &ctx.identity.name;
        let mut request = requests.next().await?.expect("a hello");
        ctx.check_envelope(request.hello.as_ref())?;
        let hello = ReadsResponse { hello: Some(ctx.envelope()), results: Vec::new() };
        let _ = responses.send(&hello).await;
        let mut changed = self.changed.subscribe();
        // Each pending read, with the time at which its message was first seen to be ordered.
        let mut waiting: Vec<(Option<Instant>, TaggedRead)> = Vec::new();
        let mut heartbeat = tokio::time::interval(HEARTBEAT_INTERVAL / 5);
        loop {
            for pending in std::mem::take(&mut request.reads) {
                self.count_read(store);
                let recorded = Some(pending.traceparent.clone()).filter(|trace| !trace.is_empty());
                self.with(|data| data.traced_reads.extend(recorded));
                waiting.push((None, pending));
            }
            waiting.retain(|(_, pending)| !request.cancelled.contains(&pending.tag));
            let mut answers = Vec::new();
            waiting.retain_mut(|(ordered_at, pending)| {
                let read = pending.read.as_ref().expect("a read");
                let found = self.read_response(store, read);
                if found.indexed >= read.from {
                    ordered_at.get_or_insert(Instant::now());
                }
                let late = ordered_at.is_some_and(|at| at.elapsed() >= READ_THROUGH_AFTER);
                let ends_wait = found.unknown_topic || found.topic_deleted || found.lost || late;
                let is_complete = !pending.wait || !found.records.is_empty() || ends_wait;
                if is_complete {
                    let counted_bytes = found.records.iter().map(|record| record.body.len() as u64).sum();
                    let result = Some(read_result::Kind::Read(found));
                    answers.push(ReadResult { tag: pending.tag, counted_bytes, kind: result });
                }
                !is_complete
            });
            // An empty response is a heartbeat.
            if responses.send(&ReadsResponse { hello: None, results: answers }).await.is_err() {
                return Ok(());
            }
            tokio::select! {
                next = requests.next() => match next? {
                    Some(next) => request = next,
                    None => return Ok(()),
                },
                _ = changed.changed() => {}
                _ = heartbeat.tick() => {}
            }
        }
    }

    /// Serves a large payload by message ID, one chunk per unit of credit.
    async fn payload(
        self,
        store: String,
        mut requests: Receiver<ReadPayloadRequest>,
        responses: Responder<ReadPayloadResponse>,
    ) -> Result<(), Status> {
        let first = requests.next().await?.expect("a hello");
        let Some(read_payload_request::Target::Message(location)) = first.target else {
            panic!("not by message")
        };
        let (topic, id) = (TopicId(location.topic_id), location.message_id);
        let (payload, is_behind, is_corrupt, chunks_max) = self.with(|data| {
            let is_behind = data.lagging.get(&store).is_some_and(|watermark| id > *watermark);
            let is_corrupt = data.corrupt.contains(&(store.clone(), id));
            let chunks_max = data.chunks_before_failure.get(&store).copied().unwrap_or(u32::MAX);
            (data.payloads.get(&(topic, id)).cloned(), is_behind, is_corrupt, chunks_max)
        });
        if is_behind || self.with(|data| data.records.get(&topic).is_none_or(|all| (all.len() as u64) < id)) {
            return Err(status::not_found("not here"));
        }
        let payload = payload.ok_or_else(|| {
            status::failed_precondition(status::reason::NOT_LARGE, "the message is not large")
        })?;
        let description = chunked(&payload);
        let _ = responses
            .send(&ReadPayloadResponse { payload: Some(description), chunk: Default::default() })
            .await;
        let mut credit = first.credit;
        for (chunk, sent) in payload.chunks(CHUNK).skip(first.first_chunk as usize).zip(0..) {
            if sent >= chunks_max {
                return Err(Status::unavailable("injected failure"));
            }
            while credit == 0 {
                credit += requests.next().await?.expect("the reader sends more credit").credit;
            }
            credit -= 1;
            let mut chunk = chunk.to_vec();
            chunk[0] ^= u8::from(is_corrupt);
            let _ = responses.send(&ReadPayloadResponse { payload: None, chunk: chunk.into() }).await;
        }
        Ok(())
    }

    /// Returns the router of one fake store.
    pub(super) fn store(&self, ctx: &NodeContext) -> Router {
        let uploads = self.clone();
        let (reads, ends, finds, appends, times) =
            (self.clone(), self.clone(), self.clone(), self.clone(), self.clone());
        let (stream, store) = (ctx.clone(), ctx.identity.name.clone());
        let (payloads, name) = (self.clone(), store.clone());
        Router::new()
            .streaming(store_service::APPEND, move |_, requests, responses| {
                let backend = appends.clone();
                async move { backend.append(requests, responses).await }
            })
            .streaming(store_service::UPLOAD, move |_, requests, responses| {
                uploads.clone().upload(requests, responses)
            })
            .streaming(store_service::READ_PAYLOAD, move |_, requests, responses| {
                payloads.clone().payload(name.clone(), requests, responses)
            })
            .streaming(store_service::READS, move |_, requests, responses| {
                reads.clone().reads(stream.clone(), requests, responses)
            })
            .unary(store_service::READ, move |_, request: ReadRequest| {
                ends.count_read(&store);
                let response = ends.read_response(&store, &request);
                async move { Ok(response) }
            })
            .unary(store_service::FIND_TIME, move |_, request: StoreFindTimeRequest| {
                let response = times.find_time(&request);
                async move { Ok(response) }
            })
            .unary(store_service::FIND_TOPIC, move |_, request| {
                let found = finds.with(|data| data.ids.get(&request.name).copied());
                let topic_id = found.unwrap_or_default().0;
                async move {
                    Ok(StoreFindTopicResponse {
                        found: found.is_some(),
                        topic_id,
                        options: Default::default(),
                    })
                }
            })
    }
}
