//! The unary Push call, which appends a request's messages to the partitions of one topic, each in order.

mod attempts;

use std::sync::Arc;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_api::v1::{AckLevel, PushRequest, PushResult};
use trunkline_rpc::Caller;
use trunkline_rpc::process::box_in_place;
use trunkline_types::access::Permission;
use trunkline_types::{Partition, PartitionCount};

use self::attempts::{BatchResults, UnaryPush};
use crate::admission::content::Content;
use crate::admission::destination::{Destination, Target};
use crate::admission::form::Form;
use crate::admission::payer::Payer;
use crate::admission::permit::{Batches, Size};
use crate::admission::{Admission, Load, Overload};
use crate::context::PushContext;
use crate::error::PushError;
use crate::overload::capacity::{Permit, entry_bytes};
use crate::overload::throttle::{Throttle, Turn};
use crate::request::batch::Members;
use crate::request::partitions::Part;
use crate::request::spans::SendSpans;
use crate::request::tombstones::CopyResults;
use crate::request::validate;
use crate::stores::progress::MessageResult;
use crate::stores::writers::resend_deadline;

/// A valid request that has been charged to its caller's quota.
struct Request<'a> {
    target: Target,
    level: AckLevel,
    content: Content<'a>,
}

/// The results of each batch of a request, with its partition and its members.
type AllResults = Vec<(Partition, Members, BatchResults)>;

/// The results of a request of which some messages may be stored.
struct Completed {
    /// The effective ack level.
    level: AckLevel,
    partitions: PartitionCount,
    batches: AllResults,
    /// See [`Batches::copied`].
    copied: Vec<u64>,
}

/// Returns the results in the order of the request. The call as a whole fails only if it is certain that no message was
/// stored.
pub(crate) async fn push(
    ctx: &PushContext,
    caller: &Caller,
    spans: &SendSpans<'_>,
    request: PushRequest,
    deadline: Instant,
) -> Result<Vec<PushResult>, PushError> {
    let (since, requested_level) = (Instant::now(), request.ack_level());
    // The number of messages in an invalid batch is unknown.
    let count = request.messages.len() + usize::from(request.batch.is_some());
    let request = parse(ctx, caller, spans, request)
        .inspect_err(|_| ctx.metrics.record_rejected(requested_level, count))?;
    let count = request.content.count();
    let completed = push_request(ctx, caller, request, deadline).await;
    let completed = completed.inspect_err(|_| ctx.metrics.record_rejected(requested_level, count))?;
    Ok(completed.into_results(ctx, since))
}

/// Checks the request, the caller's permission and its rate quota.
fn parse<'a>(
    ctx: &'a PushContext,
    caller: &'a Caller,
    spans: &SendSpans<'_>,
    request: PushRequest,
) -> Result<Request<'a>, PushError> {
    let PushRequest { topic, mut messages, ack_level, require_topic, batch, assumed_partitions, resend_of } =
        request;
    let name = validate::topic(topic).map_err(PushError::Invalid)?;
    let level = validate::ack_level(ack_level).map_err(PushError::Invalid)?;
    let resend_of = validate::resend_of(&resend_of).map_err(PushError::Invalid)?;
    ctx.authorizer.check(caller, Permission::Push, &name)?;
    validate::one_form(&messages, batch.as_ref()).map_err(PushError::Invalid)?;
    let form = if let Some(batch) = batch {
        Form::Encoded(batch)
    } else {
        validate::messages(&messages).map_err(PushError::Invalid)?;
        spans.start(&name, 0, &mut messages);
        Form::Messages(messages)
    };
    let charge = form.charge(Payer::of_unary_call(ctx, caller), &ctx.options)?;
    let content = Content::new(form, charge, 0, &ctx.options)?;
    let partition_max = content.fields().iter().filter_map(|message| message.partition).max();
    let target = Target { name, require_topic, partition_max, assumed_partitions, resend_of };
    Ok(Request { target, level, content })
}

/// Admits the request as a whole, and then appends its parts concurrently.
async fn push_request<'a>(
    ctx: &'a PushContext,
    caller: &'a Caller,
    request: Request<'a>,
    deadline: Instant,
) -> Result<Completed, PushError> {
    let Request { target, level, content } = request;
    let (summary, resend_until) = (content.summary(), resend_deadline(Instant::now(), deadline));

    let destination = Destination::find(ctx, caller, target, level, None, deadline).await?;
    let (admitted, (turn, permit)) =
        Admission::new(ctx, caller).admit(destination, content, &mut RejectOverload(ctx)).await?;
    turn.wait().await;

    let (destination, Batches { mut parts, copied, .. }) = admitted.into_sent(ctx, caller);
    let (topic, level, target) = (destination.topic, destination.level(), destination.target);
    let push = UnaryPush { ctx, caller, target, level, summary, permit, deadline, resend_until };
    let mut runs = Vec::with_capacity(parts.len());
    for part in &mut parts {
        let (partition, batches) = (part.partition, std::mem::take(&mut part.batches));
        runs.push(box_in_place(|| push.run(topic, partition, batches)));
    }
    let results = join_all(runs).await;

    let batches = settle(Payer::of_unary_call(ctx, caller), parts, results)?;
    Ok(Completed { level, partitions: topic.partitions, batches, copied })
}

/// Rejects a push at once if a store or this server has no capacity for it.
struct RejectOverload<'a>(&'a PushContext);

impl Overload for RejectOverload<'_> {
    type Reserved = (Turn, Arc<Permit>);

    async fn reserve(
        &mut self,
        destination: &mut Destination,
        load: Load<'_>,
    ) -> Result<Self::Reserved, PushError> {
        let (ctx, Size { messages, bytes, .. }) = (self.0, load.size);
        let turn = Throttle::admit(&load.stores, load.demand())
            .inspect_err(|throttled| ctx.record_throttled(throttled.bottleneck))
            .map_err(PushError::Throttled)?;
        let (level, entry_bytes) = (destination.level(), entry_bytes(load.fields));
        Ok((turn, ctx.capacity.try_acquire(load.owner, level, messages, bytes, entry_bytes)?))
    }
}

/// Returns the results of each batch, given those of each part, and settles their charge. Fails only if every part has failed,
/// because only then is it certain that nothing was stored (I9).
fn settle(
    payer: Payer<'_>,
    parts: Vec<Part>,
    results: Vec<Result<Vec<BatchResults>, PushError>>,
) -> Result<AllResults, PushError> {
    let failure = match results.first() {
        Some(Err(cause)) if results.iter().all(Result::is_err) => Some(cause.clone()),
        _ => None,
    };
    let mut batches = Vec::with_capacity(parts.len());
    for (Part { partition, members, .. }, results) in parts.into_iter().zip(results) {
        let results = results.unwrap_or_else(|cause| {
            let fail = |members: &Members| vec![(members.offsets(), MessageResult::failed(cause.clone()))];
            members.iter().map(fail).collect()
        });
        for (members, results) in members.into_iter().zip(results) {
            for (offsets, result) in &results {
                payer.settle(result, &members, offsets.clone());
            }
            batches.push((partition, members, results));
        }
    }
    failure.map_or(Ok(batches), Err)
}

impl Completed {
    /// Returns the client's results in the order of the request, and counts them in the metrics. The request arrived at `since`.
    fn into_results(self, ctx: &PushContext, since: Instant) -> Vec<PushResult> {
        let (mut copy_results, mut response) = (CopyResults::default(), Vec::new());
        copy_results.register(&self.copied);
        for (partition, members, results) in self.batches {
            for (offsets, result) in merge_ranges(results) {
                ctx.metrics.record_result(self.level, &result, offsets.len(), since);
                let results = result.expand(&members, offsets, partition, self.partitions);
                response.extend(results.filter_map(|(index, result)| copy_results.combine(index, result)));
            }
        }
        response.sort_unstable_by_key(|(index, _)| *index);
        response.into_iter().map(|(_, result)| result).collect()
    }
}

/// Sorts the results of a batch, and joins neighbors that one result can describe.
fn merge_ranges(mut results: BatchResults) -> BatchResults {
    results.sort_unstable_by_key(|(offsets, _)| offsets.start);
    results.dedup_by(|(next_offsets, next), (offsets, result)| {
        let continues = result.continues_with((offsets.end - offsets.start).into(), next);
        if continues {
            offsets.end = next_offsets.end;
        }
        continues
    });
    results
}
