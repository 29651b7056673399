//! The Commit and CommitAll handlers, which store dispatchers' acknowledgements.

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_delivery::position::{ApplyResult, Commit, Entry};
use trunkline_types::limits::COMMITS_PER_CALL_MAX;
use trunkline_types::{FencingToken, Generation, TopicId};
use trunkline_wire::convert::dead_letter_keys;
use trunkline_wire::internal::commit_outcome::Outcome;
use trunkline_wire::internal::{
    CommitAllRequest, CommitAllResponse, CommitOutcome, CommitRequest, CommitResponse,
};
use trunkline_wire::status::{self, reason};
use trunkline_wire::{Code, Status};

use super::{PositionHandlers, not_found, unexpected};
use crate::convert;

impl PositionHandlers {
    pub(super) async fn commit(
        &self,
        request: CommitRequest,
        until: Instant,
    ) -> Result<CommitResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        self.commit_one(request, until).await
    }

    /// Proposes all commits concurrently, so that they share frames and fsyncs, and responds when all have
    /// completed.
    ///
    /// Errors are reported per commit. If this voter could process none of them, the whole call fails, so
    /// that the caller tries another voter.
    pub(super) async fn commit_all(
        &self,
        request: CommitAllRequest,
        until: Instant,
    ) -> Result<CommitAllResponse, Status> {
        self.ctx.check_envelope(request.envelope.as_ref())?;
        if request.commits.len() > COMMITS_PER_CALL_MAX {
            let problem = format!("are {}, at most {COMMITS_PER_CALL_MAX}", request.commits.len());
            return Err(status::invalid("commits", problem));
        }
        let results = request.commits.into_iter().map(|commit| self.commit_one(commit, until));
        let results = join_all(results).await;
        if results.iter().all(|result| result.as_ref().is_err_and(is_retryable_elsewhere))
            && let Some(Err(error)) = results.first()
        {
            return Err(error.clone());
        }
        Ok(CommitAllResponse { outcomes: results.into_iter().map(outcome).collect() })
    }

    async fn commit_one(&self, request: CommitRequest, until: Instant) -> Result<CommitResponse, Status> {
        let (topic_id, consumer) = (TopicId(request.topic_id), convert::consumer(request.consumer)?);
        let member = self.groups.for_subscription(&self.ctx, topic_id, &consumer)?;
        let entry = Entry::Commit(Commit {
            topic_id,
            consumer: consumer.clone(),
            instance: request.instance,
            generation: Generation(request.generation),
            fencing_token: FencingToken(request.fencing_token),
            acknowledged: convert::ranges(&request.acknowledged)?,
            counts: convert::counts(&request.delivery_counts)?,
            released: convert::ranges(&request.released)?,
            dead_letter_keys: dead_letter_keys(&request.dead_letter_keys)?,
        });
        let subscription = match self.groups.propose(member, "commit", &entry, until).await? {
            ApplyResult::Committed => None,
            ApplyResult::Fenced(subscription) => Some(convert::encode_summary(&subscription)),
            ApplyResult::NotFound => return Err(self.reject("commit", not_found())),
            ApplyResult::TooManyRanges => {
                let message = "the subscription has too many ranges of acknowledged messages";
                return Err(self.reject("commit", Status::out_of_range(message)));
            }
            other => return Err(unexpected(&other)),
        };
        self.groups
            .metrics
            .record_proposal("commit", if subscription.is_none() { "committed" } else { "rejected" });
        // The revision is read from the current state and not from this entry, so it is as recent as this
        // voter.
        let revision = member.state.read().find(topic_id, &consumer).map_or(0, |current| current.revision);
        Ok(CommitResponse { committed: subscription.is_none(), subscription, revision })
    }
}

/// Returns whether another voter might succeed: this one is unavailable or has a different cluster map.
fn is_retryable_elsewhere(error: &Status) -> bool {
    error.code() == Code::Unavailable || status::reason_of(error).as_deref() == Some(reason::STALE)
}

fn outcome(result: Result<CommitResponse, Status>) -> CommitOutcome {
    let outcome = match result {
        Ok(response) => Outcome::Response(response),
        Err(error) => Outcome::Rejected(status::to_message(&error)),
    };
    CommitOutcome { outcome: Some(outcome) }
}
