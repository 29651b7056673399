//! Tests of the capacity planner and its command line.

mod command;
mod emit;
mod inputs;
mod models;
mod placement;
