//! The rounds and the state with which delayed messages are released.

use trunkline_types::releases::{Cutoff, DueKey, Releases, Round};
use trunkline_types::{MessageId, NodeId, TopicId};

use super::malformed::{Malformed, number};
use crate::internal::{self, Envelope, ReleaseCutoff, ReleaseRequest};

impl From<Cutoff> for ReleaseCutoff {
    fn from(Cutoff { end, last }: Cutoff) -> Self {
        Self { end: end.0, last_due_ms: last.due_ms, last_id: last.id.0 }
    }
}

impl From<ReleaseCutoff> for Cutoff {
    fn from(ReleaseCutoff { end, last_due_ms, last_id }: ReleaseCutoff) -> Self {
        Self { end: MessageId(end), last: DueKey { due_ms: last_due_ms, id: MessageId(last_id) } }
    }
}

impl From<&Releases> for internal::Releases {
    fn from(releases: &Releases) -> Self {
        Self {
            round: releases.round,
            owner: releases.owner.0,
            cutoffs: releases.cutoffs.iter().copied().map(Into::into).collect(),
            pending: releases.pending.iter().map(|id| id.0).collect(),
            copied: releases.copied,
            waiting_from: releases.waiting_from.0,
            cancelled: releases.cancelled.iter().map(|id| id.0).collect(),
            cancelled_count: releases.cancelled_count,
        }
    }
}

impl TryFrom<internal::Releases> for Releases {
    type Error = Malformed;

    fn try_from(releases: internal::Releases) -> Result<Self, Malformed> {
        let pending = releases.pending.into_iter().map(|id| number(id, "releases.pending").map(MessageId));
        Ok(Self {
            round: number(releases.round, "releases.round")?,
            owner: NodeId(releases.owner),
            cutoffs: releases.cutoffs.into_iter().map(Into::into).collect(),
            pending: pending.collect::<Result<_, _>>()?,
            copied: number(releases.copied, "releases.copied")?,
            waiting_from: MessageId(number(releases.waiting_from, "releases.waiting_from")?),
            cancelled: releases.cancelled.into_iter().map(MessageId).collect(),
            cancelled_count: releases.cancelled_count,
        })
    }
}

impl ReleaseRequest {
    /// Returns the request that proposes `round` for the delay log `log`. `envelope` must be that of its proposer.
    pub fn new(envelope: Envelope, log: TopicId, round: &Round) -> Self {
        Self {
            envelope: Some(envelope),
            topic_id: log.0,
            number: round.number,
            cutoff: round.cutoff.map(Into::into),
            ids: round.ids.iter().map(|id| id.0).collect(),
            waiting_from: round.waiting_from.0,
        }
    }

    /// Returns the proposed round. The ordering group validates it when it applies it.
    pub fn round(&self) -> Round {
        Round {
            number: self.number,
            proposer: NodeId(self.envelope.map_or(0, |envelope| envelope.node)),
            cutoff: self.cutoff.map(Into::into),
            ids: self.ids.iter().copied().map(MessageId).collect(),
            waiting_from: MessageId(self.waiting_from),
        }
    }
}
