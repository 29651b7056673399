//! Tests of the real binary. They share one test binary because each further one costs a compilation and a link.

mod bench;
mod client;
mod configuration;
mod one_machine;
mod packaging;
mod probe;
mod restart;
mod slow;
mod traces;
mod wan;
