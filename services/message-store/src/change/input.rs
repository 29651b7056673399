//! The inputs that concern changes of the placement.

use std::collections::BTreeSet;

use tokio::sync::oneshot;
use trunkline_types::Bucket;
use trunkline_wire::internal::PollStoreResponse;

/// A poll of the reconciler, or a message from the task that deletes dropped buckets.
#[derive(Debug)]
pub(crate) enum ChangeInput {
    /// Returns the store's conditions and progress, and the size of each bucket if `with_buckets` is set.
    Poll { with_buckets: bool, reply: oneshot::Sender<PollStoreResponse> },
    /// All rows of these dropped buckets have been deleted.
    Deleted(BTreeSet<Bucket>),
}
