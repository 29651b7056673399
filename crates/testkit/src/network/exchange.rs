//! The messages of the simulated network, and the state of a call or stream in flight.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio::time::Instant;
use trunkline_api::Status;
use trunkline_rpc::process::TaskGuard;
use trunkline_rpc::{Authentication, TrafficClass};
use trunkline_types::hash64;

use super::cuts::Endpoint;

/// A stream frame with its flow-control permit, which is released when the frame is read.
pub(super) type Frame = (Bytes, OwnedSemaphorePermit);
pub(super) type Frames = mpsc::Sender<Result<Frame, Status>>;

/// A message on the simulated network. The first four variants go to the callee, `Frame` goes either way, and
/// the rest go to the caller.
pub(super) enum Message {
    Call {
        path: &'static str,
        body: Bytes,
        deadline: Instant,
        trace: Option<String>,
        caller: Authentication,
        /// The number of earlier `Pop` calls that the caller has given up. A real server sees each as a reset
        /// stream or as a new connection.
        abandoned: u64,
    },
    Open {
        path: &'static str,
        deadline: Instant,
        trace: Option<String>,
        caller: Authentication,
    },
    /// The caller has closed its sending half.
    LastRequest,
    /// The caller has dropped the call or stream.
    Cancel,
    Accepted,
    Response(Result<Bytes, Status>),
    Finished(Result<(), Status>),
    /// A stream frame in either direction.
    Frame(Frame),
}

/// The channels on which the caller receives results.
pub(super) enum CallerChannels {
    Call(oneshot::Sender<Result<Bytes, Status>>),
    Stream { opened: Option<oneshot::Sender<()>>, frames: Frames, _ended: oneshot::Sender<()> },
}

/// The callee's state for one exchange. Dropping it aborts the handler.
pub(super) struct Served {
    pub(super) _handler: TaskGuard,
    pub(super) requests: Option<Frames>,
}

/// One call or stream, from its start until either side ends it.
pub(super) struct Exchange {
    pub(super) caller: u64,
    pub(super) from: Arc<Endpoint>,
    pub(super) to: Arc<Endpoint>,
    pub(super) address: Arc<str>,
    pub(super) path: &'static str,
    pub(super) class: TrafficClass,
    pub(super) started_at: Instant,
    pub(super) callee: Option<u64>,
    pub(super) waiting: Option<CallerChannels>,
    pub(super) served: Option<Served>,
}

impl Exchange {
    /// Returns the sender and the receiver of a message in the given direction.
    pub(super) fn ends(&self, to_callee: bool) -> (&Arc<Endpoint>, &Arc<Endpoint>) {
        if to_callee { (&self.from, &self.to) } else { (&self.to, &self.from) }
    }

    pub(super) fn involves(&self, process: u64) -> bool {
        self.caller == process || self.callee == Some(process)
    }
}

impl Message {
    /// Returns the method path of a `Call` or `Open`, and an empty string for other messages.
    pub(super) fn path(&self) -> &'static str {
        match self {
            Self::Call { path, .. } | Self::Open { path, .. } => path,
            _ => "",
        }
    }

    /// Returns the size of the message's content.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Call { body, .. } | Self::Response(Ok(body)) | Self::Frame((body, _)) => body.len(),
            _ => 0,
        }
    }

    /// Returns a code for the message's kind and a hash of its content.
    pub(super) fn fingerprint(&self) -> (u64, u64) {
        match self {
            Self::Call { path, body, .. } => (1, hash64(path.as_bytes()) ^ hash64(body)),
            Self::Open { path, .. } => (2, hash64(path.as_bytes())),
            Self::LastRequest => (3, 0),
            Self::Cancel => (4, 0),
            Self::Accepted => (5, 0),
            Self::Response(Ok(body)) => (6, hash64(body)),
            Self::Response(Err(status)) | Self::Finished(Err(status)) => {
                (7, u64::from(i32::from(status.code()).unsigned_abs()))
            }
            Self::Finished(Ok(())) => (8, 0),
            Self::Frame((bytes, _)) => (9, hash64(bytes)),
        }
    }
}
