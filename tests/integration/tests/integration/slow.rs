//! Tests that need Prometheus or take long. Only the nightly run includes modules named `slow`.

mod alerts;
mod dashboards;
mod datacenter_cut;
mod large;
mod processes;
mod replace;
mod resize;
