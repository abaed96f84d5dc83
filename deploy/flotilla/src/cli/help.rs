//! The list of commands in `flotilla --help`, grouped by task. Clap has headings only for options.

use clap::Command;

/// The heading and the commands of each group.
pub(super) const GROUPS: &[(&str, &[&str])] = &[
    ("Start here", &["demo", "up", "ingest", "import", "search"]),
    (
        "Read records",
        &["query", "scan", "count", "aggregate", "neighbors", "duplicates", "export", "console", "mcp"],
    ),
    ("Change records", &["patch", "delete", "sync"]),
    ("Manage collections", &["collections", "aliases", "grow", "models", "analyze"]),
    ("History and backups", &["history", "undo", "branch", "promote", "diff", "watch", "backup", "restore"]),
    ("Operate a server", &["status", "top", "verify", "keys", "tenants", "config", "plan", "open"]),
    ("Run a cluster", &["node", "router", "replica", "builder", "operator", "ctl"]),
    ("Shell", &["completions", "man"]),
];

/// Replaces the list of commands in the help of `program`.
pub(super) fn with_groups(program: Command) -> Command {
    let header = program.get_styles().get_header();
    let literal = program.get_styles().get_literal();
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n".to_owned();
    for (heading, names) in GROUPS {
        template += &format!("\n{header}{heading}:{header:#}\n");
        for name in *names {
            let about = program.find_subcommand(name).and_then(Command::get_about).unwrap_or_default();
            template += &format!("  {literal}{name:12}{literal:#} {about}\n");
        }
    }
    template += &format!("\n{header}Options:{header:#}\n{{options}}{{after-help}}");
    program.help_template(template)
}
