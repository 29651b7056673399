//! The client side of a `Reads` stream, as a pop server uses it.

use std::collections::VecDeque;

use trunkline_ports::NodeContext;
use trunkline_rpc::Task;
use trunkline_types::limits::HEARTBEAT_INTERVAL;
use trunkline_wire::internal::store_service::READS;
use trunkline_wire::internal::{ReadResult, ReadsRequest, ReadsResponse, TaggedRead, read_result};

use super::*;

pub(crate) struct Reader {
    sender: Sender<ReadsRequest>,
    receiver: Receiver<ReadsResponse>,
    results: VecDeque<ReadResult>,
    /// The total counted bytes of the results received.
    pub(crate) counted_bytes: u64,
    heartbeats: Task,
}

impl Drop for Reader {
    fn drop(&mut self) {
        self.heartbeats.abort();
    }
}

impl Reader {
    pub(crate) async fn open(ctx: &NodeContext, address: &str) -> Self {
        let peer = Peer::new(address, TrafficClass::Records);
        let (sender, mut receiver) = ctx.network.open(&peer, READS, CallOptions::default()).await.unwrap();
        sender.send(&ReadsRequest { hello: Some(ctx.envelope()), ..ReadsRequest::default() }).await.unwrap();
        let hello_response: ReadsResponse = receiver.next().await.unwrap().unwrap();
        assert!(hello_response.hello.is_some());
        let beating = sender.clone();
        let heartbeats = ctx.process.spawn("heartbeat", async move {
            while beating.send(&ReadsRequest::default()).await.is_ok() {
                sleep(HEARTBEAT_INTERVAL).await;
            }
        });
        Self { sender, receiver, results: VecDeque::new(), counted_bytes: 0, heartbeats }
    }

    pub(crate) async fn request(&self, tag: u64, topic: TopicId, from: u64, wait: bool) {
        self.request_all(vec![tagged_read(tag, topic, from, wait)]).await;
    }

    pub(crate) async fn request_all(&self, reads: Vec<TaggedRead>) {
        self.sender.send(&ReadsRequest { reads, ..ReadsRequest::default() }).await.unwrap();
    }

    pub(crate) async fn cancel(&self, tag: u64) {
        self.sender.send(&ReadsRequest { cancelled: vec![tag], ..ReadsRequest::default() }).await.unwrap();
    }

    pub(crate) fn stop_heartbeats(&self) {
        self.heartbeats.abort();
    }

    /// Confirms all results received so far, which opens the window.
    pub(crate) async fn confirm_received(&self) {
        self.request_and_confirm(Vec::new()).await;
    }

    /// Like [`Self::confirm_received`], with new reads in the same message.
    pub(crate) async fn request_and_confirm(&self, reads: Vec<TaggedRead>) {
        let received_bytes = self.counted_bytes;
        self.sender.send(&ReadsRequest { reads, received_bytes, ..ReadsRequest::default() }).await.unwrap();
    }

    /// Returns the results of the next message that is not a heartbeat, or the status that ended the stream.
    pub(crate) async fn message(&mut self) -> Result<Vec<ReadResult>, Status> {
        loop {
            let next = tokio::time::timeout(LONG, self.receiver.next()).await.expect("a message")?;
            let Some(next) = next else { return Err(Status::ok("the stream has ended")) };
            if !next.results.is_empty() {
                self.counted_bytes += next.results.iter().map(|result| result.counted_bytes).sum::<u64>();
                return Ok(next.results);
            }
        }
    }

    /// Waits until the store reports a stalled disk. Panics if a read finishes first.
    pub(crate) async fn wait_for_stall(&mut self) {
        loop {
            let next = self.receiver.next().await.unwrap().unwrap();
            assert_eq!(next.results, []);
            if next.disk_stalled {
                return;
            }
        }
    }

    /// Returns the next result and its tag. Cancel safe.
    pub(crate) async fn next_result(&mut self) -> (u64, Result<ReadResponse, Status>) {
        while self.results.is_empty() {
            let next = self.message().await.unwrap();
            self.results.extend(next);
        }
        let result = self.results.pop_front().unwrap();
        match result.kind.unwrap() {
            read_result::Kind::Read(found) => (result.tag, Ok(found)),
            read_result::Kind::Failed(failed) => (result.tag, Err(status::from_message(&failed))),
        }
    }
}

pub(crate) fn tagged_read(tag: u64, topic: TopicId, from: u64, wait: bool) -> TaggedRead {
    let read =
        ReadRequest { topic_id: topic.0, from, max_messages: 1_000, max_bytes: 0, ..ReadRequest::default() };
    TaggedRead { tag, read: Some(read), wait, ..TaggedRead::default() }
}
