//! The reads that a store receives, and faults in its responses to them.

use tokio::sync::watch;
use trunkline_rpc::Handler;
use trunkline_wire::internal::store_service::{FIND_TIME, READ, READ_PAYLOAD, READS};
use trunkline_wire::internal::{ReadRequest, ReadResponse, ReadsRequest, read_result};

use super::*;

impl TestNode {
    /// Returns one entry per read of a single partition so far: its traceparent, or an empty string if it had none.
    pub(super) fn reads(&self) -> Vec<String> {
        let streamed =
            self.requests::<ReadsRequest>(READS.path()).into_iter().flat_map(|request| request.reads);
        let unary = self.requests::<ReadRequest>(READ.path()).into_iter().map(|_| String::new());
        streamed.filter(|read| read.ends.is_none()).map(|read| read.traceparent).chain(unary).collect()
    }

    /// Corrupts the batch of message `id` in every topic, and all large payloads, on their way from the store.
    pub(super) fn corrupt(&self, id: u64) {
        self.edit_reads(move |read| {
            let mut first_id = read.first_id;
            for selected in &mut read.batches {
                let ids = first_id..first_id + selected.count();
                selected.batch.as_mut().unwrap().checksum ^= u64::from(ids.contains(&id));
                first_id = ids.end;
            }
        });
        self.edit_responses(READ_PAYLOAD, |response| {
            response.chunk = response.chunk.iter().map(|byte| byte ^ 1).collect()
        });
    }

    /// Reports message `id` of every topic as lost. Each message must have a batch of its own.
    pub(super) fn lose(&self, id: u64) {
        self.edit_reads(move |read| {
            if (read.first_id..=read.watermark).contains(&id) {
                read.batches.truncate((id - read.first_id) as usize);
                read.lost = read.first_id == id;
            }
        });
    }

    /// Removes the answer to each query for the ends of partitions, which a store of an older version ignores.
    pub(super) fn omit_ends(&self) {
        self.edit_reads(|read| (read.ends_digest, read.ends) = (0, Vec::new()));
    }

    /// Makes a search by time cover only the IDs below `end`, as if the store had not learned of the others.
    pub(super) fn limit_time_index(&self, end: u64) {
        self.edit_results(FIND_TIME, move |_, result| {
            let mut found = result?;
            (found.first_id, found.next_id) = (found.first_id.min(end), found.next_id.min(end));
            Ok(found)
        });
    }

    /// Sends only heartbeats on the one `Reads` stream until `until`. They report a stalled disk if `disk_stalled` is set.
    /// The result can change the end of the pause.
    pub(super) fn pause_reads(&self, until: Instant, disk_stalled: bool) -> watch::Sender<Instant> {
        let (sender, until) = watch::channel(until);
        let mut waiting = Vec::new();
        self.edit_responses(READS, move |response| {
            if Instant::now() < *until.borrow() {
                waiting.append(&mut response.results);
                response.disk_stalled = disk_stalled;
            } else {
                response.results.append(&mut waiting);
            }
        });
        sender
    }

    /// Makes every download of a pop server fail after `chunks` chunks.
    pub(super) fn fail_after_chunks(&self, chunks: usize) {
        let wrap = |path: &'static str, handler| match handler {
            Handler::Streaming(handler) if path == READ_PAYLOAD.path() => {
                Handler::Streaming(Arc::new(move |context, requests, responder| {
                    if !matches!(&context.caller.authentication, Authentication::Node(role) if &**role == "pop")
                    {
                        return handler(context, requests, responder);
                    }
                    let (sender, mut responses) = tokio::sync::mpsc::channel(1);
                    let forwarding = async move {
                        // The first response describes the payload.
                        for _ in 0..=chunks {
                            let Some(response) = responses.recv().await else { break };
                            let _ = responder.send(response).await;
                        }
                        Err(Status::unavailable("injected failure"))
                    };
                    futures::future::try_join(handler(context, requests, sender), forwarding)
                        .map(|result| result.map(|((), ())| ()))
                        .boxed()
                }))
            }
            other => other,
        };
        self.replace_router(|router| router.map(wrap));
    }

    fn edit_reads(&self, change: impl Fn(&mut ReadResponse) + Copy + Send + 'static) {
        self.edit_results(READ, move |_, mut result| {
            result.iter_mut().for_each(change);
            result
        });
        self.edit_responses(READS, move |response| {
            for result in &mut response.results {
                if let Some(read_result::Kind::Read(read)) = &mut result.kind {
                    change(read);
                }
            }
        });
    }
}
