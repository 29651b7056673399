//! Tests that need Prometheus. `make test` skips every module named `slow`; `make test-all` runs them.

mod alerts;
mod dashboards;
