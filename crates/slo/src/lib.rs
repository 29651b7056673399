//! Decides from a probe's observations whether the service level objectives (SLOs) and correctness guarantees
//! are met.
//!
//! This crate is pure: it has no I/O, clock, tasks or randomness. All times are durations since the probe
//! started, by the probe's own clock. An event that could not be measured counts as neither good nor bad, and
//! never makes an SLO appear met.
//!
//! - [`indicator`] defines the SLOs and violations.
//! - [`schedule`] defines the calls that a probe makes, and their times.
//! - [`payload`] encodes and verifies the probe's payloads.
//! - [`evaluator`] turns [`Event`]s into [`Effect`]s. [`SloEvaluator::report`] returns the current status.
//! - [`progress`] classifies the progress of other clients' subscriptions.
//! - [`windows`] counts events over time, for error budgets, burn rates and verdicts.
//! - `checker` checks the contents of one topic, and `stalls` detects stalls of the probe itself.

pub mod indicator;
pub mod judge;
pub mod mark;
pub mod pace;
pub mod schedule;
pub mod windows;

mod ledger;
mod pulse;
mod tally;

pub use indicator::{Indicator, Operation, Violation};
pub use judge::{
    Done, Effect, Event, Incident, Judge, Large, LargeMessages, Line, Measured, Messages, Outcome, Report,
    Wrong,
};
pub use ledger::{Answer, Fate, Heard};
pub use mark::{Content, Marks};
pub use pace::{Look, Pace};
pub use pulse::PULSE;
pub use schedule::{Beat, Call, Push, Schedule};
pub use windows::{Alert, Count, Verdict};
