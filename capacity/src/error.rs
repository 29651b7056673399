//! The planner's error type.

use std::io;

/// An error of the `plan` command.
#[derive(Debug, thiserror::Error)]
pub enum PlanError {
    /// An argument or an input file is invalid. The one-line message gives the location and the expected
    /// value.
    #[error("{0}")]
    Input(String),
    /// A file could not be written.
    #[error("{0}")]
    Failed(String),
    /// Writing to standard output failed.
    #[error("standard output failed")]
    Output(#[from] io::Error),
}

impl PlanError {
    /// Returns the process exit code: 2 for invalid input, 0 for a closed pipe, and 1 otherwise.
    pub fn code(&self) -> u8 {
        match self {
            Self::Input(_) => 2,
            // The reader closed the pipe, as `head` does, which is not an error.
            Self::Output(error) if error.kind() == io::ErrorKind::BrokenPipe => 0,
            Self::Failed(_) | Self::Output(_) => 1,
        }
    }
}
