//! Finds the log IDs in the messages of streams that use aliases.

use crate::convert::Malformed;
use crate::internal::{
    ForwardedReport, LogId, ReplicateRequest, ReplicateResponse, Report, SessionRequest, StoreProgress,
    forwarded_report, replicate_rejected, session_request,
};

type VisitResult = Result<(), Malformed>;

/// A message between nodes that contains origin log IDs. The trait lets a stream replace these IDs with small
/// numbers (aliases) to save bytes.
pub trait ContainsLogIds {
    /// Calls `visit` for each log ID, always in the same order.
    ///
    /// # Errors
    /// Returns the first error of `visit`.
    fn for_each_log(&mut self, visit: impl FnMut(&mut LogId) -> VisitResult) -> VisitResult;
}

impl ContainsLogIds for Report {
    fn for_each_log(&mut self, visit: impl FnMut(&mut LogId) -> VisitResult) -> VisitResult {
        self.logs.iter_mut().filter_map(|report| report.log.as_mut()).try_for_each(visit)
    }
}

impl ContainsLogIds for StoreProgress {
    fn for_each_log(&mut self, visit: impl FnMut(&mut LogId) -> VisitResult) -> VisitResult {
        let logs = self.incomplete.iter_mut().chain(&mut self.ended);
        logs.filter_map(|progress| progress.log.as_mut()).try_for_each(visit)
    }
}

impl ContainsLogIds for SessionRequest {
    fn for_each_log(&mut self, visit: impl FnMut(&mut LogId) -> VisitResult) -> VisitResult {
        match &mut self.kind {
            Some(session_request::Kind::Report(report)) => report.for_each_log(visit),
            Some(session_request::Kind::Progress(progress)) => progress.for_each_log(visit),
            Some(
                session_request::Kind::Hello(_)
                | session_request::Kind::Digest(_)
                | session_request::Kind::Heartbeat(_),
            )
            | None => Ok(()),
        }
    }
}

impl ContainsLogIds for ForwardedReport {
    fn for_each_log(&mut self, visit: impl FnMut(&mut LogId) -> VisitResult) -> VisitResult {
        match &mut self.kind {
            Some(forwarded_report::Kind::Report(report)) => report.for_each_log(visit),
            Some(forwarded_report::Kind::Progress(progress)) => progress.for_each_log(visit),
            Some(forwarded_report::Kind::Digest(_) | forwarded_report::Kind::Disconnected(_)) | None => {
                Ok(())
            }
        }
    }
}

impl ContainsLogIds for ReplicateRequest {
    fn for_each_log(&mut self, mut visit: impl FnMut(&mut LogId) -> VisitResult) -> VisitResult {
        self.cursors.iter_mut().filter_map(|cursor| cursor.log.as_mut()).try_for_each(&mut visit)?;
        self.requests.iter_mut().filter_map(|want| want.log.as_mut()).try_for_each(&mut visit)?;
        self.on_disk.iter_mut().filter_map(|on_disk| on_disk.log.as_mut()).try_for_each(&mut visit)
    }
}

impl ContainsLogIds for ReplicateResponse {
    fn for_each_log(&mut self, mut visit: impl FnMut(&mut LogId) -> VisitResult) -> VisitResult {
        self.ends.iter_mut().filter_map(|end| end.log.as_mut()).try_for_each(&mut visit)?;
        self.records.iter_mut().filter_map(|records| records.log.as_mut()).try_for_each(&mut visit)?;
        self.skips.iter_mut().filter_map(|skip| skip.log.as_mut()).try_for_each(&mut visit)?;
        match self.rejected.as_mut().and_then(|refused| refused.reason.as_mut()) {
            Some(replicate_rejected::Reason::DiskBehind(behind)) => behind.log.iter_mut().try_for_each(visit),
            Some(replicate_rejected::Reason::OtherIncarnation(_)) | None => Ok(()),
        }
    }
}
