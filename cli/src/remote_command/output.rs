//! Prints the results of commands, as text or JSON. Callers must escape any names in the text.
//!
//! On a terminal, lines of `name=value` pairs are laid out as tables. A pipe or a file gets the
//! lines unchanged.

use std::{
    io::{self, IsTerminal as _, Write as _},
    process::ExitCode,
};

use mainstem_process::escape;
use serde::Serialize;

use super::{CommandError, listing::number, options::ConnectionOptions, readable, table};
use crate::units;

pub(super) use mainstem_admin_api::warnings::counted;
pub(super) use mainstem_process::escape::list;

/// The width of a terminal that reports none, such as a serial line.
const WIDTH_DEFAULT: usize = 160;

/// Prints `value` as JSON with `--json`, and otherwise as the lines that `text` returns.
pub(super) fn show<T: Serialize>(
    options: &ConnectionOptions,
    value: &T,
    text: impl FnOnce(&T) -> Vec<String>,
) -> Result<ExitCode, CommandError> {
    unless_closed(show_or_fail(options, value, text))
}

/// Prints one line per item: a JSON object with `--json`, and otherwise the result of `text`.
pub(super) fn show_lines<T: Serialize>(
    options: &ConnectionOptions,
    items: &[T],
    text: impl Fn(&T) -> String,
) -> Result<ExitCode, CommandError> {
    let lines = items.iter().map(|item| {
        if options.json {
            serde_json::to_string(item).map(|json| escape::json(&json))
        } else {
            Ok(text(item))
        }
    });
    let lines = lines.collect::<Result<Vec<_>, _>>()?;
    if options.json {
        unless_closed(print(&lines))
    } else {
        unless_closed(print(&laid_out(lines)))
    }
}

/// Prints lines without laying them out.
pub(super) fn show_verbatim(lines: &[String]) -> Result<ExitCode, CommandError> {
    unless_closed(print(lines))
}

/// Whether standard output gets tables.
pub(super) fn has_tables() -> bool {
    io::stdout().is_terminal()
}

/// Returns the width of the terminal on standard output, in characters.
pub(super) fn width() -> usize {
    let size = rustix::termios::tcgetwinsize(io::stdout());
    match size.map_or(0, |size| usize::from(size.ws_col)) {
        0 => WIDTH_DEFAULT,
        width => width,
    }
}

/// Lays the lines out as tables with units if standard output is a terminal.
pub(super) fn laid_out(lines: Vec<String>) -> Vec<String> {
    if has_tables() {
        table::lay_out(&lines, width(), readable::with_unit)
    } else {
        lines
    }
}

/// Tells a terminal that a list is empty, which would otherwise look like no answer.
pub(super) fn note_if_empty<T>(options: &ConnectionOptions, items: &[T], note: &str) {
    if items.is_empty() && has_tables() && !options.json {
        eprintln!("mainstem: {note}");
    }
}

fn unless_closed(printed: Result<ExitCode, CommandError>) -> Result<ExitCode, CommandError> {
    match printed {
        // The reader has closed the pipe, as `head` does.
        Err(CommandError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {
            Ok(ExitCode::SUCCESS)
        }
        result => result,
    }
}

/// Like [`show`], but a closed pipe is a failure. For output that must not be lost.
pub(super) fn show_or_fail<T: Serialize>(
    options: &ConnectionOptions,
    value: &T,
    text: impl FnOnce(&T) -> Vec<String>,
) -> Result<ExitCode, CommandError> {
    let lines = if options.json {
        vec![escape::json(&serde_json::to_string_pretty(value)?)]
    } else {
        laid_out(text(value))
    };
    print(&lines)
}

fn print(lines: &[String]) -> Result<ExitCode, CommandError> {
    let mut stdout = io::BufWriter::new(io::stdout().lock());
    lines
        .iter()
        .try_for_each(|line| writeln!(stdout, "{line}"))
        .and_then(|()| stdout.flush())
        .map_err(CommandError::Output)?;
    Ok(ExitCode::SUCCESS)
}

pub(super) fn warn(text: &str) {
    eprintln!("mainstem: warning: {}", escape::line(text));
}

/// Formats a size as `NAME_bytes=31670`, or on a terminal as `NAME=30.9KiB`.
pub(super) fn size(name: &str, bytes: Option<u64>) -> String {
    if has_tables() {
        format!("{name}={}", number(bytes.map(units::readable_size)))
    } else {
        format!("{name}_bytes={}", number(bytes))
    }
}
