//! Tests of the capacity planner and its command line.

mod archive;
mod command;
mod emit;
mod inputs;
mod models;
mod placement;
