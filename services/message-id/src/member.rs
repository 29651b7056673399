//! This node's member of one ordering group.

use std::fmt;
use std::sync::Arc;

use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use trunkline_ordering::group::{ApplyResult, Entry, GroupState};
use trunkline_ports::{Group, Leadership, ProposeError};
use trunkline_types::GroupId;
use trunkline_wire::Status;
use trunkline_wire::status::{self, reason};

use crate::forward::RoutedReport;
use crate::machine::MachineView;

/// One ordering group on this voter: its Raft handle, its applied state and its leader task's queue.
pub(crate) struct Member {
    /// The number of the ordering group.
    pub(crate) number: u16,
    pub(crate) group: Arc<dyn Group>,
    pub(crate) view: MachineView,
    /// The queue of the task that processes reports while this node leads the group.
    pub(crate) reports: mpsc::Sender<RoutedReport>,
}

impl fmt::Debug for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Member").field("number", &self.number).finish_non_exhaustive()
    }
}

impl Member {
    pub(crate) fn id(&self) -> GroupId {
        GroupId::ordering(self.number)
    }

    /// Calls `f` with the applied state, under a read lock.
    pub(crate) fn read<R>(&self, f: impl FnOnce(&GroupState) -> R) -> R {
        self.view.state.read(f)
    }

    pub(crate) fn leadership(&self) -> Leadership {
        *self.group.leadership().borrow()
    }

    /// Returns whether this voter has a leader and is applying that leader's commits.
    pub(crate) fn keeps_up(&self) -> bool {
        self.leadership().leader.is_some() && !self.group.is_behind()
    }

    /// Waits until entry `index` has been applied on this voter.
    ///
    /// # Errors
    /// `UNAVAILABLE` if that does not happen before `deadline`.
    pub(crate) async fn wait_applied(&self, index: u64, deadline: Instant) -> Result<(), Status> {
        let mut applied: watch::Receiver<u64> = self.view.applied.clone();
        let reached = applied.wait_for(|applied| *applied >= index);
        match tokio::time::timeout_at(deadline, reached).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) | Err(_) => Err(status::unavailable(
                reason::NO_QUORUM,
                format!("{} has not reached index {index}", self.id()),
            )),
        }
    }

    /// Commits `entry`, and returns its index and the result of applying it.
    ///
    /// # Errors
    /// The failure of the proposal, converted by [`propose_status`].
    pub(crate) async fn commit(
        &self,
        entry: &Entry,
        deadline: Instant,
    ) -> Result<(u64, ApplyResult), Status> {
        let committed = self
            .group
            .propose(entry.encode().into(), deadline)
            .await
            .map_err(|error| propose_status(&error))?;
        let result =
            ApplyResult::decode(&committed.result).map_err(|error| Status::internal(error.to_string()))?;
        Ok((committed.index, result))
    }

    /// Waits until this voter has applied everything that was committed before the call, and returns the
    /// applied index.
    ///
    /// # Errors
    /// The failure of the read index request, converted by [`propose_status`].
    pub(crate) async fn confirm(&self, deadline: Instant) -> Result<u64, Status> {
        self.group.confirm(deadline).await.map_err(|error| propose_status(&error))
    }
}

/// Converts a failed proposal to a gRPC status. A failure that is known to have had no effect is marked as
/// such.
pub(crate) fn propose_status(error: &ProposeError) -> Status {
    match error {
        ProposeError::NoQuorum(_) => {
            status::not_stored(&status::unavailable(reason::NO_QUORUM, error.to_string()))
        }
        ProposeError::Unknown(_) => status::unavailable(reason::NO_QUORUM, error.to_string()),
        ProposeError::Overloaded(_) => {
            status::overloaded(error.to_string(), trunkline_types::limits::OVERLOAD_RETRY)
        }
        ProposeError::Invalid(..) => status::not_stored(&Status::internal(error.to_string())),
        ProposeError::ShuttingDown => {
            status::not_stored(&status::unavailable(reason::DRAINING, error.to_string()))
        }
    }
}
