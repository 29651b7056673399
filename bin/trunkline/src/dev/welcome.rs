//! The text that `trunkline dev` prints once the cluster is ready.

use std::fmt::Write as _;

use comfy_table::Table;
use comfy_table::presets::UTF8_HORIZONTAL_ONLY;

use super::layout::Layout;

/// Returns a table of endpoints and a list of commands to try.
pub(super) fn welcome(layout: &Layout, is_secure: bool, waiting: &[String]) -> String {
    let mut table = Table::new();
    table.load_preset(UTF8_HORIZONTAL_ONLY).set_header([
        "datacenter",
        "clients (gRPC, HTTP)",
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
    if let Some(datacenter) = layout.datacenters().next().filter(|_| layout.has_console) {
        let (scheme, login) = if is_secure { ("https", " (sign in with admin.token)") } else { ("http", "") };
        let _ = writeln!(text, "Web console: {scheme}://{}/{login}\n", layout.admin(&datacenter));
    }
    let endpoints = if layout.base_port == super::BASE_PORT { String::new() } else { export(layout) };
    let credentials = if is_secure { export_credentials(layout) } else { String::new() };
    let _ = write!(
        text,
        "Try, in another terminal:\n{endpoints}{credentials}  \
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

/// Returns the shell command that gives clients the paths of the CA certificate and of the administrator's token.
fn export_credentials(layout: &Layout) -> String {
    let data = std::path::absolute(&layout.data).unwrap_or_else(|_| layout.data.clone());
    let [ca, token] = ["ca.pem", "admin.token"].map(|name| shell_word(&data.join(name).to_string_lossy()));
    format!("  export TRUNKLINE_CA={ca} TRUNKLINE_TOKEN={token}\n")
}

/// Quotes `text` for a POSIX shell, if necessary.
fn shell_word(text: &str) -> String {
    let is_plain = text.chars().all(|c| c.is_alphanumeric() || "/._-".contains(c));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}

/// Returns the shell command that points clients at non-default ports.
fn export(layout: &Layout) -> String {
    let admin: Vec<String> = layout.datacenters().map(|datacenter| layout.admin(&datacenter)).collect();
    format!("  export TRUNKLINE_ENDPOINTS={} TRUNKLINE_ADMIN={}\n", layout.endpoints(), admin.join(","))
}
