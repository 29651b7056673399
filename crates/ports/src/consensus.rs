//! The interface between services and their Raft groups: propose entries, and apply committed ones.

use bytes::Bytes;
use futures::future::BoxFuture;
use std::sync::Arc;
use thiserror::Error;
use tokio::sync::watch;
use tokio::time::Instant;
use trunkline_types::{DatacenterName, GroupId, NodeId};

/// A function that checks whether a proposed Raft entry can be decoded, without using any state. The error
/// describes the defect.
pub type EntryValidator = Box<dyn Fn(&[u8]) -> Result<(), String> + Send + Sync>;

/// The replicated state of a Raft group.
///
/// Every voter applies the same entries in the same order. An implementation must be deterministic: its
/// results may depend only on the entry, its index and the current state.
pub trait StateMachine: Send + 'static {
    /// Returns the check that every proposal must pass before it enters the log, because a committed entry that cannot
    /// be applied stops every voter. The default accepts all entries.
    fn validator(&self) -> EntryValidator {
        Box::new(|_| Ok(()))
    }
    /// Applies the entry committed at `index`, and returns the encoded result for the proposer.
    fn apply(&mut self, index: u64, entry: &[u8]) -> Bytes;
    /// Called after a batch of entries that ends at `index` has been applied, so that the state machine can
    /// notify its observers once per batch. The default does nothing.
    fn applied(&mut self, index: u64) {
        let _ = index;
    }
    /// Serializes the whole state, including a format version.
    fn snapshot(&self) -> Bytes;
    /// Replaces the state with a snapshot taken at `index`.
    ///
    /// # Errors
    /// Returns a description of the problem if the snapshot cannot be decoded, for example because a later
    /// version wrote it. The caller then stops the process.
    fn restore(&mut self, index: u64, snapshot: &[u8]) -> Result<(), String>;
}

/// The result of a Raft proposal that was committed and applied.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Committed {
    /// The Raft log index of the entry.
    pub index: u64,
    /// The value that [`StateMachine::apply`] returned for the entry.
    pub result: Bytes,
}

/// A pending call of [`Group::propose`].
pub type Proposal = BoxFuture<'static, Result<Committed, ProposeError>>;

/// The reason why a Raft proposal ([`Group::propose`]) or a linearizable read ([`Group::confirm`]) failed.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ProposeError {
    /// No leader with a quorum was reachable. The entry was not proposed.
    #[error("no quorum of {0} can be reached")]
    NoQuorum(GroupId),
    /// The entry was proposed, but the deadline passed or the leader changed before the result arrived. It
    /// may still be committed.
    #[error("the outcome of a proposal to {0} is unknown")]
    Unknown(GroupId),
    /// The queue of pending proposals is full. The entry was not proposed.
    #[error("{0} has too many proposals waiting")]
    Overloaded(GroupId),
    /// The entry failed the [`StateMachine::validator`] of the leader. It was not proposed.
    #[error("{0} rejected the proposal: {1}; check that all nodes run the same version")]
    Invalid(GroupId, String),
    /// The node is shutting down.
    #[error("the node is shutting down")]
    ShuttingDown,
}

/// The reason why [`Consensus::start`] could not start this node's member of a Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Error)]
pub enum ConsensusError {
    /// The group's log or snapshot could not be read.
    #[error("{0}")]
    Storage(#[from] crate::storage::StorageError),
    /// The group could not start for another reason.
    #[error("{0}")]
    Failed(String),
}

/// This voter's view of a group's leadership.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Leadership {
    /// The current Raft term.
    pub term: u64,
    /// The leader of that term, or `None` if it is unknown.
    pub leader: Option<NodeId>,
    /// Whether this node is the leader, and a quorum has confirmed that within the last election timeout.
    pub is_leader: bool,
}

/// A handle to this node's member of one Raft group.
pub trait Group: Send + Sync + 'static {
    /// Returns the ID of the group.
    fn id(&self) -> GroupId;

    /// Proposes an entry, and resolves when this voter or the leader has applied it.
    ///
    /// A follower forwards the entry to the leader, through a third voter if it cannot reach the leader
    /// directly. A follower can apply an entry before the leader does (ADR 42), so the leader's state too needs
    /// [`Group::confirm`] to include all committed entries.
    fn propose(&self, entry: Bytes, deadline: Instant) -> Proposal;

    /// Waits until this voter has applied every entry that was committed before the call, and returns the
    /// applied index. This is Raft's ReadIndex (Ongaro's dissertation, section 6.4).
    fn confirm(&self, deadline: Instant) -> BoxFuture<'static, Result<u64, ProposeError>>;

    /// Subscribes to changes of leadership.
    fn leadership(&self) -> watch::Receiver<Leadership>;

    /// Whether this voter's state is at most two heartbeats (400 ms by default) behind the leader's. Makes no call.
    /// It is a hint for freshness; use [`Group::confirm`] for a guarantee.
    fn is_current(&self) -> bool;

    /// Subscribes to the last index that this voter has applied.
    fn applied(&self) -> watch::Receiver<u64>;

    /// Returns the running hash of all entries up to and including `index`. Two voters with different hashes at one
    /// index have applied different entries. `None` if `index` is not among the entries applied recently.
    fn applied_hash(&self, index: u64) -> Option<u64>;

    /// Returns whether this voter still lacks an entry that its leader had applied a failure timeout ago, or
    /// has a [slow disk](crate::DiskHealth).
    fn is_behind(&self) -> bool {
        false
    }

    /// Returns whether this voter has left the group because its running hash differs from the leader's. Its state must
    /// not be served then.
    fn has_diverged(&self) -> bool {
        false
    }

    /// Transfers leadership to the voter `to`. Does nothing if this node is not the leader.
    fn transfer(&self, to: NodeId);

    /// Sets the datacenter to which this voter moves the leadership while it leads. `None` restores the choice of the
    /// `placement` crate. The value is kept only in memory, and all voters must get the same one, or the leadership keeps
    /// moving.
    fn prefer_datacenter(&self, datacenter: Option<DatacenterName>);

    /// Returns the voters according to this node's log. Empty until the group is initialized.
    fn voters(&self) -> Vec<NodeId>;
}

/// Returns a handle that behaves like `inner`, except that [`Group::propose`] calls `propose`, which receives `inner`.
pub fn intercept_proposals(
    inner: Arc<dyn Group>,
    propose: impl Fn(&dyn Group, Bytes, Instant) -> Proposal + Send + Sync + 'static,
) -> Arc<dyn Group> {
    Arc::new(Intercepted { inner, propose })
}

struct Intercepted<F> {
    inner: Arc<dyn Group>,
    propose: F,
}

impl<F: Fn(&dyn Group, Bytes, Instant) -> Proposal + Send + Sync + 'static> Group for Intercepted<F> {
    fn propose(&self, entry: Bytes, deadline: Instant) -> Proposal {
        (self.propose)(self.inner.as_ref(), entry, deadline)
    }

    fn id(&self) -> GroupId {
        self.inner.id()
    }

    fn confirm(&self, deadline: Instant) -> BoxFuture<'static, Result<u64, ProposeError>> {
        self.inner.confirm(deadline)
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.inner.leadership()
    }

    fn is_current(&self) -> bool {
        self.inner.is_current()
    }

    fn applied(&self) -> watch::Receiver<u64> {
        self.inner.applied()
    }

    fn applied_hash(&self, index: u64) -> Option<u64> {
        self.inner.applied_hash(index)
    }

    fn is_behind(&self) -> bool {
        self.inner.is_behind()
    }

    fn has_diverged(&self) -> bool {
        self.inner.has_diverged()
    }

    fn transfer(&self, to: NodeId) {
        self.inner.transfer(to);
    }

    fn prefer_datacenter(&self, datacenter: Option<DatacenterName>) {
        self.inner.prefer_datacenter(datacenter);
    }

    fn voters(&self) -> Vec<NodeId> {
        self.inner.voters()
    }
}

/// Runs the Raft groups of one node. The groups share one log on disk.
///
/// Each group has one preferred leader, which the `placement` crate chooses among its voters. That voter
/// initializes the group if the group does not exist yet, and takes the leadership back whenever the voter is
/// healthy, unless [`Group::prefer_datacenter`] selects another one.
pub trait Consensus: Send + Sync + 'static {
    /// Starts this node's member of `group` from its state on disk. Call it once per group and process.
    fn start(
        &self,
        group: GroupId,
        machine: Box<dyn StateMachine>,
    ) -> BoxFuture<'static, Result<Arc<dyn Group>, ConsensusError>>;

    /// Transfers each leadership of this node to the next voter that is reachable and up to date. Called
    /// while the node drains. Resolves when all transfers have finished or are impossible, and after 3 s at
    /// the latest.
    fn transfer_all(&self) -> BoxFuture<'static, ()>;
}
