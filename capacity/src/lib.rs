//! The capacity planner. It computes the machines that a workload needs, and shows the formula behind every
//! number.
//!
//! The plan answers the questions of Google's non-abstract large system design (NALSD) method: is it
//! possible, can we do better, is it feasible, is it resilient, and does it scale. It is a model. Its
//! performance constants are in `measured.toml`, which is derived from `make bench`.
//!
//! - [`Inputs`] and [`Measured`] are read from TOML files whose values have units.
//! - The models `reference` (Google's solution) and `trunkline` each fill a [`Worksheet`] from the same
//!   `demand`. They compute with `term`, which records formulas, and `wan`, which has the latency budgets.
//! - [`Plan`] combines the reference, each [`Layout`] of Trunkline, a growth curve and a [`FailureSimulation`].
//! - `report` renders the plan as text, Markdown and charts. `description` writes it as the description of a
//!   cluster, and `emit` as Helm values.
//! - [`SampleLoad`] scales the workload down to one machine and has the [`Prediction`] that a real run is
//!   compared with.
//! - [`run`] implements `trunkline plan`, with `flags` for the load. It is the only code here that accesses files.

mod command;
mod demand;
mod description;
mod document;
mod emit;
mod error;
mod flags;
mod inputs;
mod measured;
mod plan;
mod reference;
mod report;
mod sample;
mod sheet;
mod term;
mod trunkline;
mod unit;
mod wan;
mod year;

pub use command::{Args, Output, run};
pub use error::PlanError;
pub use inputs::{DEFAULT as DEFAULT_INPUTS, Inputs};
pub use measured::Measured;
pub use plan::{ClusterSize, GrowthPoint, Plan};
pub use report::summary::Summary;
pub use sample::{Prediction, SampleLoad};
pub use sheet::{Line, Section, Worksheet};
pub use trunkline::Layout;
pub use year::{Estimate, FailureSimulation, LossEstimate, OutageEstimate};
