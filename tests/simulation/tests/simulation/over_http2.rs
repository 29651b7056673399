//! Tests the real transport (tonic and HTTP/2) over simulated byte pipes: deadlines, keepalive, half-open
//! connections and flow control. Two runs of a seed must deliver the same bytes.

mod calls;
mod cancelled;
mod classes;
mod drained;
mod half_open;
mod harness;
mod services;
mod slow_link;
mod slow_reader;
mod unresponsive_peer;
