//! Pipelined appends to one follower: many requests are in flight, and responses are returned in order.

use std::convert::Infallible;
use std::future::{Future, ready};
use std::task::{Context, Poll};

use futures::future::OptionFuture;
use futures::stream::{BoxStream, FuturesOrdered};
use futures::{Stream, StreamExt as _};
use prost::Message as _;
use trunkline_wire::convert::Malformed;
use trunkline_wire::internal::raft_frame::Body;

use super::{Error, PeerClient, malformed};
use crate::convert;
use crate::raft::{
    AppendRequest, AppendResponse, LogId, RPCTypes, StreamAppendError, StreamAppendResult, Vote,
};

/// Maximum number of appends in flight. With a batch every few milliseconds, this covers the longest round
/// trip.
const IN_FLIGHT_MAX: usize = 256;
/// Maximum bytes of appends in flight. This limits the memory used for a follower that is catching up.
const IN_FLIGHT_BYTES_MAX: usize = 4 << 20;

type Item = Result<StreamAppendResult, Error>;

/// Sends the requests of `input` in order, and yields the responses in the same order. The stream ends after
/// the first response that is not a complete success.
///
/// A request without entries that follows another request only advances the commit index, and yields no response.
/// openraft does not miss it, because it matches responses to requests by log ID, and the previous request ends at
/// the same ID. For the same reason, reads need [`crate::read_quorum`]. A heartbeat or a probe is always the first
/// request of its stream. The commit index is not sent at all if a durability notice has replaced it.
pub(super) fn stream<'s, S>(client: &'s PeerClient, input: S) -> BoxStream<'s, Item>
where
    S: Stream<Item = AppendRequest> + Send + Unpin + 'static,
{
    let (mut is_first, mut sent_commit) = (true, None);
    let mut pipeline = Pipeline {
        input: Some(until_stalled(input)),
        send: move |request: AppendRequest| {
            if std::mem::take(&mut is_first) || !request.entries.is_empty() {
                sent_commit = request.leader_commit;
                return Some(send(client, request));
            }
            if !client.commits_early(request.leader_commit, sent_commit) {
                sent_commit = request.leader_commit;
                client.notify_commit(&request);
            }
            None
        },
        in_flight: FuturesOrdered::new(),
        bytes: 0,
        ended: false,
    };
    Box::pin(futures::stream::poll_fn(move |context| pipeline.poll(context)))
}

/// Ends `input` at a request that has neither entries nor a new commit index.
///
/// If a faulty peer has made a log's IDs disagree with its indexes, openraft 0.10.0-alpha.37 produces such requests without
/// pause, and keeps each in memory. The next stream waits for a response.
fn until_stalled(
    input: impl Stream<Item = AppendRequest> + Unpin,
) -> impl Stream<Item = AppendRequest> + Unpin {
    let mut last_commit = None;
    input.take_while(move |request| {
        let is_new = last_commit.replace(request.leader_commit) != Some(request.leader_commit);
        ready(is_new || !request.entries.is_empty())
    })
}

struct Pipeline<S, F, A: Future> {
    input: Option<S>,
    send: F,
    in_flight: FuturesOrdered<A>,
    bytes: usize,
    ended: bool,
}

impl<S, F, A> Pipeline<S, F, A>
where
    S: Stream<Item = AppendRequest> + Unpin,
    F: FnMut(AppendRequest) -> Option<(usize, A)>,
    A: Future<Output = (Item, usize, bool)>,
{
    fn poll(&mut self, context: &mut Context<'_>) -> Poll<Option<Item>> {
        if self.ended {
            return Poll::Ready(None);
        }
        self.fill(context);
        match self.in_flight.poll_next_unpin(context) {
            Poll::Ready(Some((item, bytes, can_continue))) => {
                self.bytes -= bytes;
                self.ended = !can_continue;
                Poll::Ready(Some(item))
            }
            Poll::Ready(None) if self.input.is_none() => Poll::Ready(None),
            Poll::Ready(None) | Poll::Pending => Poll::Pending,
        }
    }

    /// Sends available requests until the in-flight window is full.
    fn fill(&mut self, context: &mut Context<'_>) {
        while self.in_flight.len() < IN_FLIGHT_MAX && self.bytes < IN_FLIGHT_BYTES_MAX {
            let Some(input) = &mut self.input else { return };
            match input.poll_next_unpin(context) {
                Poll::Ready(Some(request)) => {
                    let Some((bytes, reply)) = (self.send)(request) else { continue };
                    self.bytes += bytes;
                    self.in_flight.push_back(reply);
                }
                Poll::Ready(None) => self.input = None,
                Poll::Pending => return,
            }
        }
    }
}

/// Sends one append, unless it is a probe that can be resolved locally.
///
/// Returns its encoded size and a future of the result, the same size, and whether the pipeline may continue.
fn send(
    client: &PeerClient,
    request: AppendRequest,
) -> (usize, impl Future<Output = (Item, usize, bool)> + Send + use<>) {
    let (followers, peer, leader) =
        (client.network.followers.clone(), client.link.peer(), request.vote.leader_id);
    let (read_quorum, round) = (client.network.read_quorum.clone(), client.network.read_quorum.round());
    let notices = client.is_local.then(|| client.network.notices.clone());
    let previous = request.prev_log_id;
    let last = request.entries.last().map(|entry| entry.log_id).or(previous);
    let is_resolved = followers.resolve_probe(peer, &request, &client.network.log);
    let message = convert::from_append(&request);
    let bytes = message.encoded_len();
    let reply = (!is_resolved).then(|| client.submit(Body::Append(message)));
    let reply = reply.map(|reply| {
        client.await_response(reply, RPCTypes::AppendEntries, client.network.timing.append_timeout)
    });
    let repeat =
        OptionFuture::from(request.entries.is_empty().then(|| repeat_heartbeat(client, request.vote)));
    let reply = reply.map(|reply| async move {
        tokio::select! {
            biased;
            reply = reply => reply,
            Some(never) = repeat => match never {},
        }
    });
    let reply = async move {
        let item = match reply {
            None => Ok(Ok(previous)),
            Some(reply) => match reply.await {
                Ok(Body::Appended(response)) => {
                    let outcome = convert::to_append_response(&response, &leader);
                    let outcome = outcome.and_then(|response| outcome_of(response, previous, last));
                    if matches!(outcome, Ok(Ok(_) | Err(StreamAppendError::Conflict(_)))) {
                        followers.record(peer, leader, response.on_disk.as_ref());
                        read_quorum.record(peer, leader, round);
                    }
                    // A copy of an earlier leader's entry does not count, because the follower has voted since (condition 3 of
                    // ADR 42).
                    if let (Some(notices), Ok(Ok(Some(upto)))) = (notices, &outcome)
                        && *upto.committed_leader_id() == leader
                    {
                        notices.record_acknowledged(peer, *upto);
                    }
                    outcome.map_err(malformed)
                }
                Ok(_) => Err(malformed(Malformed("response"))),
                Err(error) => Err(error),
            },
        };
        let can_continue = matches!(&item, Ok(Ok(upto)) if *upto == last);
        (item, bytes, can_continue)
    };
    (bytes, reply)
}

/// Shows the follower that this voter still leads, once per heartbeat interval.
///
/// openraft sends no further heartbeat until the previous one has its response, which waits for the follower's fsyncs and
/// for the queues of both nodes.
fn repeat_heartbeat(client: &PeerClient, vote: Vote) -> impl Future<Output = Infallible> + Send + use<> {
    let (link, log) = (client.link.clone(), client.network.log.clone());
    let (group, interval) = (client.network.group, client.network.timing.heartbeat);
    async move {
        loop {
            tokio::time::sleep(interval).await;
            if !link.is_silent() && log.vote() == Some(vote) {
                link.notify(group, Body::Append(convert::heartbeat(&vote)));
            }
        }
    }
}

fn outcome_of(
    response: AppendResponse,
    previous: Option<LogId>,
    last: Option<LogId>,
) -> Result<StreamAppendResult, Malformed> {
    match response {
        AppendResponse::Success => Ok(Ok(last)),
        AppendResponse::PartialSuccess(upto)
            if upto > last || upto.map(|id| id.index()) > last.map(|id| id.index()) =>
        {
            Err(Malformed("appended.partial_success"))
        }
        AppendResponse::PartialSuccess(upto) => Ok(Ok(upto)),
        AppendResponse::Conflict => match previous {
            Some(previous) => Ok(Err(StreamAppendError::Conflict(previous))),
            // An append at the start of the log has no previous entry that could conflict.
            None => Err(Malformed("appended.conflict")),
        },
        AppendResponse::HigherVote(vote) => Ok(Err(StreamAppendError::HigherVote(vote))),
    }
}

#[cfg(test)]
mod tests {
    use trunkline_types::NodeId;

    use super::*;
    use crate::raft::{Entry, EntryPayload};

    #[tokio::test]
    async fn input_ends_at_a_request_without_news() {
        let vote = Vote::new_committed(1, NodeId(1));
        let id = |index| LogId::new(vote.leader_id, index);
        let request = |(commit, has_entry): (u64, bool)| AppendRequest {
            vote,
            prev_log_id: None,
            entries: Vec::from_iter(has_entry.then(|| Entry { log_id: id(9), payload: EntryPayload::Blank })),
            leader_commit: Some(id(commit)),
        };
        let requests = [(1, false), (1, true), (2, false), (2, false), (3, true)].map(request);
        assert_eq!(until_stalled(futures::stream::iter(requests)).count().await, 3);
    }
}
