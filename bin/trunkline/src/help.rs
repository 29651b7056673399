//! The list of commands in `trunkline --help`. Clap has no headings for subcommands, so this module adds them.

use std::fmt::Write as _;

use clap::Command;

/// The headings, each with its commands. Every command must be in exactly one group.
const GROUPS: [(&str, &[&str]); 8] = [
    ("Messages", &["push", "pop", "consume", "tail", "fetch", "oldest", "delayed"]),
    ("Topics and subscriptions", &["topics", "subscribe", "subscriptions", "seek", "lag", "dead-letters"]),
    ("Local development", &["dev", "cut", "heal", "stop", "start"]),
    (
        "Running a cluster",
        &["serve", "config", "cluster", "stores", "nodes", "datacenters", "commit-time", "scrub"],
    ),
    ("Monitoring", &["status", "health", "slo", "probe", "bench"]),
    ("Security", &["certs", "token", "acl", "quota"]),
    ("Backups", &["backup", "export", "import"]),
    ("Shell integration", &["completions", "man-pages"]),
];

/// Returns `root` with a help text that lists its subcommands under the headings of [`GROUPS`].
pub(crate) fn group_commands(root: Command) -> Command {
    let style = *root.get_styles().get_header();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        let commands = names.iter().filter_map(|name| root.find_subcommand(name)).enumerate();
        let mut group = Command::new(heading)
            .subcommands(commands.map(|(order, command)| command.clone().display_order(order)))
            .disable_help_subcommand(true)
            .help_template("{subcommands}");
        let _ = writeln!(template, "{style}{heading}:{style:#}\n{}", group.render_help().ansi());
    }
    let _ = write!(
        template,
        "{style}Options:{style:#}\n{{options}}\n\nRun `trunkline help COMMAND` for a command's options and examples."
    );
    root.help_template(template)
}
