//! The Commit and CommitAll handlers, which store dispatchers' acknowledgements.

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_delivery::position::{Answer, Commit, Entry};
use trunkline_types::limits::COMMITS_PER_CALL_MAX;
use trunkline_types::{FencingToken, Generation, TopicId};
use trunkline_wire::convert::letter_names;
use trunkline_wire::internal::commit_outcome::Outcome;
use trunkline_wire::internal::{
    CommitAllRequest, CommitAllResponse, CommitOutcome, CommitRequest, CommitResponse,
};
use trunkline_wire::status::{self, reason};
use trunkline_wire::{Code, Status};

use super::{Calls, not_found, unexpected};
use crate::convert;

impl Calls {
    pub(super) async fn commit(
        &self,
        request: CommitRequest,
        until: Instant,
    ) -> Result<CommitResponse, Status> {
        self.host.check(request.envelope.as_ref())?;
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
        self.host.check(request.envelope.as_ref())?;
        if request.commits.len() > COMMITS_PER_CALL_MAX {
            let problem = format!("are {}, at most {COMMITS_PER_CALL_MAX}", request.commits.len());
            return Err(status::invalid("commits", problem));
        }
        let answers = request.commits.into_iter().map(|commit| self.commit_one(commit, until));
        let answers = join_all(answers).await;
        if answers.iter().all(|answer| answer.as_ref().is_err_and(another_may))
            && let Some(Err(why)) = answers.first()
        {
            return Err(why.clone());
        }
        Ok(CommitAllResponse { outcomes: answers.into_iter().map(outcome).collect() })
    }

    async fn commit_one(&self, request: CommitRequest, until: Instant) -> Result<CommitResponse, Status> {
        let (topic_id, consumer) = (TopicId(request.topic_id), convert::consumer(request.consumer)?);
        let member = self.groups.of(&self.host, topic_id, &consumer)?;
        let entry = Entry::Commit(Commit {
            topic_id,
            consumer: consumer.clone(),
            instance: request.instance,
            generation: Generation(request.generation),
            token: FencingToken(request.fencing_token),
            acknowledged: convert::ranges(&request.acknowledged)?,
            counts: convert::counts(&request.delivery_counts)?,
            given_back: convert::ranges(&request.given_back)?,
            letter_names: letter_names(&request.letter_names)?,
        });
        let subscription = match self.groups.propose(member, "commit", &entry, until).await? {
            Answer::Committed => None,
            Answer::Refused(subscription) => Some(convert::listed(&subscription)),
            Answer::NotFound => return Err(self.refuse("commit", not_found())),
            Answer::TooManyRanges => {
                let message = "the subscription has too many ranges of acknowledged messages";
                return Err(self.refuse("commit", Status::out_of_range(message)));
            }
            other => return Err(unexpected(&other)),
        };
        self.groups.metrics.proposed("commit", if subscription.is_none() { "committed" } else { "refused" });
        // The revision is read from the current state and not from this entry, so it is as recent as this
        // voter.
        let revision = member.state.read().find(topic_id, &consumer).map_or(0, |present| present.revision);
        Ok(CommitResponse { committed: subscription.is_none(), subscription, revision })
    }
}

/// Returns whether another voter might succeed: this one is unavailable or has a different cluster map.
fn another_may(error: &Status) -> bool {
    error.code() == Code::Unavailable || status::reason_of(error).as_deref() == Some(reason::STALE)
}

fn outcome(answer: Result<CommitResponse, Status>) -> CommitOutcome {
    let outcome = match answer {
        Ok(answer) => Outcome::Answered(answer),
        Err(refusal) => Outcome::Refused(status::to_message(&refusal)),
    };
    CommitOutcome { outcome: Some(outcome) }
}
