//! The parts of the help that clap does not derive: the groups of commands, and the examples.

use clap::Command;

/// One command line on each line. A command's help shows the first examples that begin with the
/// command, so the order puts the most useful ones first.
const EXAMPLES: &str = include_str!("examples.txt");
const EXAMPLES_SHOWN_MAX: usize = 4;

const FIRST_STEP: &str = "\
New here? Start a node with 200 simulated devices, and look around:
  $ mainstem demo
";
const LAST_WORDS: &str = "`mainstem help COMMAND` shows the options of a command, with examples.";

/// The top-level commands under their headings.
const GROUPS: [(&str, &[&str]); 6] = [
    ("Run a node", &["demo", "serve", "init", "import", "config"]),
    (
        "Messages and devices",
        &["mqtt", "topic", "schema", "group", "link"],
    ),
    ("Access", &["user", "acl", "quota", "ban", "cert"]),
    ("The set-up in a file", &["export", "diff", "apply"]),
    (
        "Operate",
        &["cluster", "backup", "restore", "tier", "debug", "log"],
    ),
    ("Tools", &["bench", "profile", "completions", "man"]),
];

/// Adds the first step and the groups to the top-level help, and examples to all other help.
pub(crate) fn complete(root: Command) -> Command {
    let header = *root.get_styles().get_header();
    let literal = *root.get_styles().get_literal();

    let mut lines = vec![
        "{about-with-newline}".to_owned(),
        FIRST_STEP.to_owned(),
        "{usage-heading} {usage}".to_owned(),
    ];
    for (heading, names) in GROUPS {
        lines.push(format!("\n{header}{heading}:{header:#}"));
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            let about = command
                .get_about()
                .map(ToString::to_string)
                .unwrap_or_default();
            lines.push(format!("  {literal}{name:<11}{literal:#}  {about}"));
        }
    }
    lines.push(format!("\n{header}Options:{header:#}\n{{options}}\n"));
    lines.push(LAST_WORDS.to_owned());

    let path = root.get_name().to_owned();
    let root = root.help_template(lines.join("\n"));
    root.mut_subcommands(|command| with_examples(command, &path))
}

/// Returns the examples of a command. `path` is the command's words, such as `mainstem topic list`.
pub(crate) fn examples(path: &str) -> Vec<&'static str> {
    let is_of_command = |line: &&str| {
        let rest = line.strip_prefix(path);
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
    };
    let lines = EXAMPLES.lines().filter(is_of_command);
    lines.take(EXAMPLES_SHOWN_MAX).collect()
}

fn with_examples(command: Command, parent_path: &str) -> Command {
    let path = format!("{parent_path} {}", command.get_name());
    let header = command.get_styles().get_header();
    let mut lines = vec![format!("{header}Examples:{header:#}")];
    lines.extend(examples(&path).iter().map(|line| format!("  $ {line}")));
    lines.extend(command.get_after_help().map(|text| format!("\n{text}")));
    let command = command.after_help(lines.join("\n"));
    command.mut_subcommands(|subcommand| with_examples(subcommand, &path))
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, ffi::OsString};

    use clap::CommandFactory as _;

    use super::*;
    use crate::arguments::{Cli, try_parse};

    /// Splits a command line as a shell does. The examples use only single quotes.
    fn words(line: &str) -> Vec<OsString> {
        let mut words = Vec::new();
        for (index, part) in line.split('\'').enumerate() {
            if index % 2 == 1 {
                words.push(part.into());
            } else {
                words.extend(part.split_whitespace().map(OsString::from));
            }
        }
        words
    }

    #[test]
    fn every_example_parses() {
        for line in EXAMPLES.lines() {
            try_parse(words(line)).expect(line);
        }
    }

    #[test]
    fn every_command_is_in_a_group() {
        let root = Cli::command();
        let commands: BTreeSet<_> = root.get_subcommands().map(Command::get_name).collect();
        let grouped = GROUPS.iter().flat_map(|(_, names)| names.iter().copied());
        assert_eq!(commands, grouped.collect::<BTreeSet<_>>());
    }
}
