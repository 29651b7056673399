//! Bootstraps a group by setting its first membership, exactly once.
//!
//! Only the first-ranked voter initializes a group, and only if the group cannot exist already. Otherwise a
//! voter that has lost its state would start a second history. It therefore queries the other voters first,
//! and proceeds only when every possible quorum contains a voter that has reported the group as
//! uninitialized.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use tokio::time::Instant;
use trunkline_ports::{CallOptions, Class, Peer};
use trunkline_types::{Node, NodeId};
use trunkline_wire::internal::RaftKnowsRequest;
use trunkline_wire::internal::raft_service::KNOWS;

use super::Member;
use crate::backoff::backoff;
use crate::raft::{InitializeError, RaftError};

const BACKOFF_FIRST: Duration = Duration::from_millis(100);
const BACKOFF_MAX: Duration = Duration::from_secs(2);
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// Whether a group already exists, according to the other voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Known {
    /// Some voter has the group. Its leader will contact this voter.
    BySomeone,
    /// Every quorum contains a voter that does not have the group, so nothing can have been committed.
    ByNobody,
    /// Too few voters have responded to decide.
    TooFewAnswer,
}

impl Known {
    /// Evaluates whether each other voter has initialized the group. `None` stands for a voter that did not
    /// respond.
    fn from_answers(answers: &[Option<bool>]) -> Self {
        if answers.contains(&Some(true)) {
            return Self::BySomeone;
        }
        let voters = answers.len() + 1;
        let needed = voters.div_ceil(2).min(answers.len());
        let have_not = answers.iter().filter(|answer| **answer == Some(false)).count();
        if have_not >= needed { Self::ByNobody } else { Self::TooFewAnswer }
    }
}

impl Member {
    /// Returns whether this voter's log shows that the group is initialized.
    pub(crate) fn is_initialized(&self) -> bool {
        !self.log.is_pristine()
    }

    /// Retries with backoff until the group is initialized or stopped. Only the first-ranked voter acts, and
    /// the others wait.
    pub(crate) async fn keep_initializing(self: Arc<Self>) {
        let mut attempts = 0_u32;
        while !self.is_initialized() {
            let map = self.host.map();
            let voters = trunkline_placement::voters(&map, self.id);
            if voters.first().is_some_and(|first| first.id == self.me) {
                match self.ask_others(&voters).await {
                    Known::BySomeone => return,
                    Known::ByNobody => self.initialize(&voters).await,
                    Known::TooFewAnswer => {}
                }
            }
            let pause = backoff(&self.host.process, BACKOFF_FIRST, BACKOFF_MAX, attempts);
            attempts = attempts.saturating_add(1);
            tokio::select! {
                biased;
                () = self.stopped.cancelled() => return,
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    async fn ask_others(&self, voters: &[&Node]) -> Known {
        let others = voters.iter().filter(|voter| voter.id != self.me);
        Known::from_answers(&join_all(others.map(|voter| self.ask_whether_it_knows(voter))).await)
    }

    /// Returns whether `voter` has initialized the group, or `None` if the call fails.
    async fn ask_whether_it_knows(&self, voter: &Node) -> Option<bool> {
        let request = RaftKnowsRequest { envelope: Some(self.host.envelope()), group: self.id.to_u32() };
        let to = Peer::new(voter.address.as_str(), Class::Consensus);
        let options = CallOptions::until(Instant::now() + ASK_TIMEOUT);
        let answer = self.host.network.call(&to, KNOWS, &request, options).await;
        answer.ok().map(|answer| answer.initialized)
    }

    async fn initialize(&self, voters: &[&Node]) {
        let ids: BTreeSet<NodeId> = voters.iter().map(|voter| voter.id).collect();
        match self.raft.initialize(ids).await {
            Ok(()) => tracing::info!(group = %self.id, "initialized the Raft group"),
            // An existing leader reached this voter while the queries were in flight.
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {}
            Err(error) if self.stopped.is_cancelled() => {
                tracing::debug!(group = %self.id, %error, "the group stopped during initialization")
            }
            Err(error) => tracing::warn!(group = %self.id, %error, "failed to initialize the Raft group; retrying"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const YES: Option<bool> = Some(true);
    const NO: Option<bool> = Some(false);

    #[test]
    fn a_group_is_new_once_every_quorum_has_a_voter_in_it_that_says_so() {
        let table: &[(&[Option<bool>], Known)] = &[
            (&[], Known::ByNobody),
            (&[None], Known::TooFewAnswer),
            (&[NO], Known::ByNobody),
            (&[YES], Known::BySomeone),
            (&[NO, None], Known::TooFewAnswer),
            (&[NO, NO], Known::ByNobody),
            (&[None, YES], Known::BySomeone),
            (&[NO, None, None], Known::TooFewAnswer),
            (&[NO, NO, None], Known::ByNobody),
            (&[NO, NO, None, None], Known::TooFewAnswer),
            (&[NO, NO, NO, None], Known::ByNobody),
            (&[NO, NO, NO, YES], Known::BySomeone),
        ];
        for (answers, expected) in table {
            assert_eq!(Known::from_answers(answers), *expected, "{answers:?}");
        }
    }
}
