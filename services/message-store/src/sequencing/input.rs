//! The inputs of the sequencer.

use trunkline_wire::internal::{SessionRequests, session_response};

use crate::stream_queue::StreamTx;

/// A message from the task that maintains a session with a voter.
#[derive(Debug)]
pub(crate) enum SequencingInput {
    /// A session with a voter was opened. `plan` is an index into the layout's session plans.
    SessionOpened { plan: usize, stream: u64, tx: StreamTx<SessionRequests> },
    /// A message from a voter.
    SessionFrame { plan: usize, stream: u64, response: session_response::Kind },
}
