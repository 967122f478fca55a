//! What the commands print. Callers escape the names in their text.

use std::{
    io::{self, Write as _},
    process::ExitCode,
};

use serde::Serialize;

use super::{CommandError, options::ConnectionOptions};
use crate::escape;

/// Prints `value` with `--json`, and otherwise the lines that `text` makes of it.
pub(super) fn show<T: Serialize>(
    options: &ConnectionOptions,
    value: &T,
    text: impl FnOnce(&T) -> Vec<String>,
) -> Result<ExitCode, CommandError> {
    unless_closed(show_or_fail(options, value, text))
}

/// Prints one line per item: a JSON object with `--json`, and otherwise what `text` makes of it.
pub(super) fn show_lines<T: Serialize>(
    options: &ConnectionOptions,
    items: &[T],
    text: impl Fn(&T) -> String,
) -> Result<ExitCode, CommandError> {
    let lines = items.iter().map(|item| match options.json {
        true => serde_json::to_string(item).map(|json| escape::json(&json)),
        false => Ok(text(item)),
    });
    unless_closed(print(&lines.collect::<Result<Vec<_>, _>>()?))
}

fn unless_closed(printed: Result<ExitCode, CommandError>) -> Result<ExitCode, CommandError> {
    match printed {
        // The reader has seen enough, as `head` does.
        Err(CommandError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            Ok(ExitCode::SUCCESS)
        }
        result => result,
    }
}

/// As [`show`], for what must not be lost: a closed pipe is a failure.
pub(super) fn show_or_fail<T: Serialize>(
    options: &ConnectionOptions,
    value: &T,
    text: impl FnOnce(&T) -> Vec<String>,
) -> Result<ExitCode, CommandError> {
    let lines = match options.json {
        true => vec![escape::json(&serde_json::to_string_pretty(value)?)],
        false => text(value),
    };
    print(&lines)
}

fn print(lines: &[String]) -> Result<ExitCode, CommandError> {
    let mut stdout = io::BufWriter::new(io::stdout().lock());
    let written = lines.iter().try_for_each(|line| writeln!(stdout, "{line}"));
    let written = written.and_then(|()| stdout.flush());
    written.map_err(CommandError::Output)?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn warn(text: &str) {
    eprintln!("mainstem: warning: {}", escape::line(text));
}

/// The items as one value of a `name=value` pair: separated by commas, or `-` for none.
pub(super) fn list(items: &[String]) -> String {
    let item = |item: &String| match item.contains(',') || item == "-" {
        true => escape::quoted(item),
        false => escape::value(item),
    };
    match items.is_empty() {
        true => "-".to_owned(),
        false => items.iter().map(item).collect::<Vec<_>>().join(","),
    }
}

/// `1 user`, `2 users`.
pub(super) fn counted(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
