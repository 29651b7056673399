//! Tests that need Prometheus or much CPU time. Only the nightly run includes modules named `slow`.

mod alerts;
mod changelogs;
mod dashboards;
