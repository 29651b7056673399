//! Additions to clap's help and errors: headings for the commands, wrapped notes, and hints for wrong commands.

use std::ffi::OsString;
use std::fmt::Write as _;

use clap::Command;
use clap::builder::StyledStr;
use clap::error::{ContextKind, ContextValue};

/// The headings, each with its commands. Every command must be in exactly one group.
const GROUPS: [(&str, &[&str]); 8] = [
    ("Messages", &["push", "pop", "consume", "tail", "get", "fetch", "oldest", "delayed"]),
    (
        "Topics and subscriptions",
        &[
            "topics",
            "subscribe",
            "subscriptions",
            "seek",
            "lag",
            "dead-letters",
            "consumer-groups",
            "transactions",
            "apply",
            "dump",
        ],
    ),
    ("Local development", &["dev", "cut", "heal", "stop", "start"]),
    (
        "Running a cluster",
        &[
            "plan",
            "serve",
            "config",
            "cluster",
            "stores",
            "nodes",
            "datacenters",
            "upgrade",
            "commit-time",
            "scrub",
            "archive",
        ],
    ),
    ("Monitoring", &["status", "health", "slo", "probe", "bench"]),
    ("Security", &["certs", "token", "revocations", "acl", "whoami", "quota"]),
    ("Backups", &["backup", "export", "import"]),
    ("Shell integration", &["profile", "completions", "man-pages"]),
];

/// Commands that users expect, each with the one that does the job.
const ALTERNATIVES: [(&str, &str); 15] = [
    ("datacenters add", "cluster add"),
    ("datacenters delete", "cluster remove"),
    ("datacenters list", "status"),
    ("datacenters remove", "cluster remove"),
    ("nodes add", "stores add"),
    ("nodes list", "status"),
    ("nodes remove", "stores drain"),
    ("stores delete", "stores drain"),
    ("stores list", "status"),
    ("stores remove", "stores drain"),
    ("subscriptions create", "subscribe"),
    ("subscriptions purge", "seek --to latest"),
    ("topics remove", "topics delete"),
    ("read", "tail"),
    ("unsubscribe", "subscriptions delete"),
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

/// Joins the lines of each paragraph below the options of `command` and its subcommands, because clap wraps every line on
/// its own. Indented lines are examples, and stay as they are.
pub(crate) fn unwrap_notes(mut command: Command) -> Command {
    if let Some(text) = command.get_after_help().map(ToString::to_string) {
        let is_prose = |line: &str| !line.is_empty() && !line.starts_with(' ');
        let lines: Vec<&str> = text.lines().collect();
        let joined: Vec<String> =
            lines.chunk_by(|a, b| is_prose(a) && is_prose(b)).map(|lines| lines.join(" ")).collect();
        command = command.after_help(joined.join("\n"));
    }
    command.mut_subcommands(unwrap_notes)
}

/// If `error` reports an unknown command in `args`, adds the command that was probably meant: one of [`ALTERNATIVES`], or
/// else the only one with that name in another group.
pub(crate) fn suggest_command(mut error: clap::Error, root: &Command, args: &[OsString]) -> clap::Error {
    let Some(ContextValue::String(unknown)) = error.get(ContextKind::InvalidSubcommand) else { return error };
    let words = args.iter().skip(1).filter_map(|arg| arg.to_str()).filter(|word| !word.starts_with('-'));
    let typed: Vec<&str> =
        words.take_while(|word| *word != unknown.as_str()).chain([unknown.as_str()]).collect();
    let typed = typed.join(" ");
    let mut found = paths_of(unknown, root);
    let meant = match ALTERNATIVES.iter().find(|(expected, _)| *expected == typed) {
        Some((_, alternative)) => (*alternative).to_owned(),
        None if found.len() == 1 => found.remove(0),
        None => return error,
    };
    let tip = StyledStr::from(format!("did you mean `trunkline {meant}`?"));
    error.remove(ContextKind::SuggestedSubcommand);
    error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip]));
    error
}

/// Returns the commands below `parent` that are called `name`, each preceded by the names of its groups.
fn paths_of(name: &str, parent: &Command) -> Vec<String> {
    let mut paths = Vec::new();
    for command in parent.get_subcommands() {
        let own = command.get_name();
        paths.extend((own == name).then(|| own.to_owned()));
        paths.extend(paths_of(name, command).into_iter().map(|path| format!("{own} {path}")));
    }
    paths
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_prose_is_joined() {
        let pop = Command::new("pop").after_help("Examples:\n  one\n  two\n\nA long\nnote.\n\nAnother.");
        let root = unwrap_notes(Command::new("root").subcommand(pop));
        let notes = root.find_subcommand("pop").and_then(Command::get_after_help).map(ToString::to_string);
        assert_eq!(notes.as_deref(), Some("Examples:\n  one\n  two\n\nA long note.\n\nAnother."));
    }
}
