//! Tips for an unknown command. clap suggests similar spellings; this module suggests synonyms, and
//! commands of that name under another command.

use std::ffi::OsString;

use clap::{
    Command,
    builder::StyledStr,
    error::{ContextKind, ContextValue},
};

/// Words that people use for the same action.
const SYNONYMS: [&[&str]; 7] = [
    &["add", "create", "set", "new"],
    &["list", "ls"],
    &["remove", "delete", "rm", "cancel"],
    &["show", "describe", "get", "info"],
    &["alter", "config", "update", "edit"],
    &["consume", "subscribe", "sub", "tail"],
    &["produce", "publish", "pub", "send"],
];

/// Unknown commands, each with the command line that does the job.
const REPLACEMENTS: [(&str, &str); 5] = [
    ("mainstem version", "mainstem --version"),
    ("mainstem status", "mainstem cluster health"),
    ("mainstem start", "mainstem serve"),
    ("mainstem run", "mainstem serve"),
    ("mainstem mqtt presence", "mainstem mqtt sessions"),
];

/// Adds tips to clap's error about an unknown command in `arguments`. Other errors are unchanged.
pub(crate) fn with_tips(
    mut error: clap::Error,
    root: &Command,
    arguments: &[OsString],
) -> clap::Error {
    let Some(ContextValue::String(word)) = error.get(ContextKind::InvalidSubcommand) else {
        return error;
    };
    let mut parent = root;
    let mut path = root.get_name().to_owned();
    let before = arguments.iter().skip(1);
    for argument in before.take_while(|argument| *argument != word.as_str()) {
        if let Some(command) = parent.find_subcommand(argument) {
            parent = command;
            path = format!("{path} {}", command.get_name());
        }
    }
    let tips: Vec<StyledStr> = meant(parent, &path, word)
        .into_iter()
        .map(|line| format!("try `{line}`").into())
        .collect();
    if !tips.is_empty() {
        error.remove(ContextKind::SuggestedSubcommand);
        error.insert(ContextKind::Suggested, ContextValue::StyledStrs(tips));
    }
    error
}

/// Returns the command lines that `word` may stand for after `path`, the words of `parent`.
fn meant(parent: &Command, path: &str, word: &str) -> Vec<String> {
    let typed = format!("{path} {word}");
    if let Some((_, line)) = REPLACEMENTS.iter().find(|(unknown, _)| *unknown == typed) {
        return vec![(*line).to_owned()];
    }
    let synonyms = SYNONYMS.into_iter().find(|words| words.contains(&word));
    let mut synonymous = Vec::new();
    let mut nested = Vec::new();
    for command in parent.get_subcommands() {
        let name = command.get_name();
        if synonyms.is_some_and(|words| words.contains(&name)) {
            synonymous.push(format!("{path} {name}"));
        } else if command.find_subcommand(word).is_some() {
            nested.push(format!("{path} {name} {word}"));
        }
    }
    if synonymous.is_empty() {
        nested
    } else {
        synonymous
    }
}
