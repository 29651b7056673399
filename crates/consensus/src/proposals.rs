//! Lets a follower answer the proposals that it has forwarded when it applies them, which can be a round trip before the
//! leader's response arrives (ADR 42).

use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use tokio::sync::oneshot;
use trunkline_ports::Committed;
use trunkline_types::MutexExt as _;

use crate::entry;
use crate::raft::Command;

/// The proposals that this voter has forwarded and still waits for, by ID. Clones share them.
///
/// Each holds admission permits, which bound their bytes.
#[derive(Clone, Debug, Default)]
pub(crate) struct ForwardedProposals(Arc<Mutex<BTreeMap<NonZeroU64, Waiting>>>);

#[derive(Debug)]
struct Waiting {
    content: Bytes,
    result: oneshot::Sender<Committed>,
}

impl ForwardedProposals {
    /// Registers a proposal under the random number `id`. Call it before the proposal is sent.
    pub(crate) fn register(&self, id: NonZeroU64, content: Bytes) -> Registration<'_> {
        let (sender, result) = oneshot::channel();
        self.0.locked().insert(id, Waiting { content, result: sender });
        Registration { proposals: self, id, result }
    }

    /// Removes the proposal that has both the ID and the content of `command`, and returns the channel for its result.
    pub(crate) fn take(&self, command: &Command) -> Option<oneshot::Sender<Committed>> {
        let id = entry::proposal_id(command)?;
        let mut waiting = self.0.locked();
        if waiting.get(&id)?.content[..] != *entry::content(command) {
            return None;
        }
        waiting.remove(&id).map(|proposal| proposal.result)
    }
}

/// A proposal in [`ForwardedProposals`]. Dropping it removes the proposal.
#[derive(Debug)]
pub(crate) struct Registration<'a> {
    proposals: &'a ForwardedProposals,
    id: NonZeroU64,
    result: oneshot::Receiver<Committed>,
}

impl Registration<'_> {
    /// Waits until this voter has applied the proposal. Never completes if a snapshot covers the entry.
    pub(crate) async fn applied(mut self) -> Committed {
        match (&mut self.result).await {
            Ok(committed) => committed,
            // Another proposal has drawn the same ID, or the state machine has stopped.
            Err(_) => std::future::pending().await,
        }
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.proposals.0.locked().remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    const ID: NonZeroU64 = NonZeroU64::MIN;

    #[test]
    fn id_and_content_must_match() {
        let proposals = ForwardedProposals::default();
        let registration = proposals.register(ID, "a".into());
        for (content, id) in [(b"a", None), (b"a", Some(NonZeroU64::MAX)), (b"b", Some(ID))] {
            assert!(proposals.take(&entry::command(content, id)).is_none(), "{content:?}, {id:?}");
        }
        let committed = Committed { index: 7, result: "result".into() };
        proposals.take(&entry::command(b"a", Some(ID))).unwrap().send(committed.clone()).unwrap();
        assert_eq!(registration.applied().now_or_never(), Some(committed));
    }

    #[test]
    fn cancelled_proposal_is_removed() {
        let proposals = ForwardedProposals::default();
        assert_eq!(proposals.register(ID, "a".into()).applied().now_or_never(), None);
        assert!(proposals.0.locked().is_empty());
    }
}
