//! The inputs of the sequencer.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use trunkline_wire::internal::{SessionRequests, session_response};

use crate::stream_queue::StreamTx;

/// A message from the task that maintains a session with a voter.
#[derive(Debug)]
pub(crate) enum SequencingInput {
    /// A session with a voter was opened. `plan` is an index into the layout's session plans. The sequencer sets
    /// `reopen` before it closes a session that has not failed, so that the task reconnects to the same voter at once.
    SessionOpened { plan: usize, stream: u64, tx: StreamTx<SessionRequests>, reopen: Arc<AtomicBool> },
    /// A message from a voter.
    SessionFrame { plan: usize, stream: u64, response: session_response::Kind },
}
