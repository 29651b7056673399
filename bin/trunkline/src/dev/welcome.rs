//! The text that `trunkline dev` prints once the cluster is ready.

use std::fmt::Write as _;

use comfy_table::Table;
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;

use super::layout::Layout;

/// Returns a table of endpoints and a list of commands to try.
pub(super) fn welcome(layout: &Layout, waiting: &[String]) -> String {
    let mut table = Table::new();
    table.load_preset(UTF8_HORIZONTAL_ONLY).set_header([
        "datacenter",
        "clients (gRPC)",
        "admin (HTTP, gRPC)",
    ]);
    for datacenter in layout.datacenters() {
        table.add_row([datacenter.0.clone(), layout.clients(&datacenter), layout.admin(&datacenter)]);
    }
    let mut text = String::new();
    let _ = writeln!(
        text,
        "Trunkline runs: three datacenters, wan {}, data in {}.",
        layout.latency,
        layout.data.display()
    );
    let _ = writeln!(text, "{table}\n");
    for node in waiting {
        let _ = writeln!(
            text,
            "{node} is new and has not joined the cluster; run: trunkline nodes replace {node} {node}"
        );
    }
    for datacenter in layout.datacenters().filter(|_| layout.has_probes) {
        let _ = writeln!(text, "SLO status as seen from {datacenter}: http://{}/", layout.admin(&datacenter));
    }
    let endpoints = if layout.base_port == super::BASE_PORT { String::new() } else { export(layout) };
    let _ = write!(
        text,
        "Try, in another terminal:\n{endpoints}  \
         trunkline subscribe orders billing\n  \
         trunkline push orders 'hello, world' --ack ordered\n  \
         trunkline pop orders billing\n  \
         trunkline status\n  \
         trunkline probe          (check the SLOs)\n  \
         trunkline cut sea        (and: trunkline heal sea)\n\
         Stop with Ctrl-C; pushed messages are kept across restarts.\n"
    );
    text
}

/// Returns the shell command that points clients at non-default ports.
fn export(layout: &Layout) -> String {
    let admin: Vec<String> = layout.datacenters().map(|datacenter| layout.admin(&datacenter)).collect();
    format!("  export TRUNKLINE_ENDPOINTS={} TRUNKLINE_ADMIN={}\n", layout.endpoints(), admin.join(","))
}
