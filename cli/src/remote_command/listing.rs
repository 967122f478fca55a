//! Paging and page-by-page output, shared by the listing commands.

use std::{
    collections::BTreeSet,
    io::{self, Write},
    process::ExitCode,
};

use clap::Args;
use mainstem_admin_types::common::{Binary, PAGE_ITEMS_DEFAULT, PAGE_ITEMS_MAX, Page, Unreachable};
use mainstem_broker::security::rfc3339;
use mainstem_process::escape;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::{CommandError, client::Client, options::ConnectionOptions, output};

#[derive(Debug, Clone, Default, PartialEq, Eq, Args)]
pub(crate) struct PageArguments {
    /// Print at most this many [default: 100].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    limit: Option<u32>,
    /// Print all of them.
    #[arg(long, conflicts_with = "limit")]
    all: bool,
    /// Go on where an earlier listing has stopped.
    #[arg(long, allow_hyphen_values = true)]
    cursor: Option<String>,
}

/// The `limit` and the `cursor` of a request.
pub(super) type PagePosition = (Option<String>, Option<String>);

/// Writes to standard output. A pipe that the reader has closed, as `head` does, is not a failure.
pub(super) fn print(
    write: impl FnOnce(&mut dyn Write) -> Result<(), CommandError>,
) -> Result<ExitCode, CommandError> {
    let mut stdout = io::BufWriter::new(io::stdout().lock());
    let written = write(&mut stdout);
    match written.and_then(|()| stdout.flush().map_err(CommandError::Output)) {
        Err(CommandError::Output(error)) if error.kind() == io::ErrorKind::BrokenPipe => {}
        result => result?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Rejects listing options that precede a subcommand, because the subcommand would ignore the
/// options.
pub(super) fn check_unused<T: Default + PartialEq>(options: &T) -> Result<(), CommandError> {
    if *options == T::default() {
        Ok(())
    } else {
        Err(CommandError::Usage(
            "the options of the listing cannot come before a subcommand".to_owned(),
        ))
    }
}

/// Warns about each unreachable node that is not yet in `known`, and adds the node to `known`.
pub(super) fn warn_of(unreachable: Vec<Unreachable>, known: &mut Vec<Unreachable>) {
    let nodes: BTreeSet<_> = known.iter().map(|one| one.node).collect();
    for one in unreachable {
        if !nodes.contains(&one.node) {
            output::warn(&format!("partial result: node {}: {}", one.node, one.error));
            known.push(one);
        }
    }
}

/// Fetches all pages of a lookup and returns the items. `query` is a JSON object with the
/// parameters other than paging.
pub(super) fn all<T: DeserializeOwned>(
    client: &Client,
    path: &str,
    query: &Value,
    unreachable: &mut Vec<Unreachable>,
) -> Result<Vec<T>, CommandError> {
    let mut query = query.clone();
    let mut items = Vec::new();
    query["limit"] = PAGE_ITEMS_MAX.to_string().into();
    loop {
        let page: Page<T> = client.look_up(path, &query)?;
        warn_of(page.unreachable, unreachable);
        items.extend(page.items);
        match page.next {
            Some(cursor) => query["cursor"] = cursor.into(),
            None => return Ok(items),
        }
    }
}

/// Serialises `value` as one line of JSON.
pub(super) fn json(value: &impl Serialize) -> Result<String, CommandError> {
    Ok(escape::json(&serde_json::to_string(value)?))
}

/// Formats the value of a `name=value` pair, with `-` for `None`.
pub(super) fn optional(text: Option<&str>) -> String {
    match text {
        None => "-".to_owned(),
        Some("-") => escape::quoted("-"),
        Some(text) => escape::value(text),
    }
}

pub(super) fn number(number: Option<impl ToString>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| number.to_string())
}

pub(super) fn time(wall_ms: Option<i64>) -> String {
    wall_ms.map_or_else(|| "-".to_owned(), rfc3339)
}

/// Formats bytes as `name="text"` or `name_base64=…`.
pub(super) fn binary(name: &str, binary: &Binary) -> String {
    match binary {
        Binary::Text(text) => format!("{name}={}", escape::quoted(text)),
        Binary::Base64(text) => format!("{name}_base64={}", escape::line(text)),
    }
}

// === impl PageArguments ===

impl PageArguments {
    /// Fetches pages up to the limit, and prints each item with `line`. With `--json`, the output
    /// is a single page with all items.
    pub(super) fn list<T: Serialize>(
        &self,
        options: &ConnectionOptions,
        fetch: impl Fn(PagePosition) -> Result<Page<T>, CommandError>,
        line: impl Fn(&T) -> String,
    ) -> Result<ExitCode, CommandError> {
        let hint = output::has_tables().then_some("nothing to list");
        self.list_or_hint(options, fetch, line, hint)
    }

    /// Like [`Self::list`], but prints `hint` to standard error if the listing is empty.
    pub(super) fn list_or_hint<T: Serialize>(
        &self,
        options: &ConnectionOptions,
        fetch: impl Fn(PagePosition) -> Result<Page<T>, CommandError>,
        line: impl Fn(&T) -> String,
        hint: Option<&str>,
    ) -> Result<ExitCode, CommandError> {
        let limit = self
            .limit
            .map_or(PAGE_ITEMS_DEFAULT, |limit| limit as usize);
        let limit = if self.all { usize::MAX } else { limit };

        print(|out| {
            let mut write = |text: String| out.write_all(text.as_bytes());
            let mut cursor = self.cursor.clone();
            let mut count = 0;
            let mut unreachable = Vec::new();
            // A table's layout needs all rows, so short pages are combined into one table of
            // bounded size.
            let mut rows = Vec::new();
            let has_tables = output::has_tables();

            loop {
                let wanted = (limit - count).min(PAGE_ITEMS_MAX);
                let page = fetch((Some(wanted.to_string()), cursor))?;
                warn_of(page.unreachable, &mut unreachable);
                for item in &page.items {
                    if options.json {
                        let start = if count == 0 { "{\"items\": [" } else { "," };
                        write(format!("{start}\n  {}", json(item)?))
                            .map_err(CommandError::Output)?;
                    } else {
                        rows.push(line(item));
                    }
                    count += 1;
                }

                cursor = page.next;
                let is_done = cursor.is_none() || count >= limit;
                if is_done || !has_tables || rows.len() >= PAGE_ITEMS_MAX {
                    for row in output::laid_out(std::mem::take(&mut rows)) {
                        write(row + "\n").map_err(CommandError::Output)?;
                    }
                }
                if is_done {
                    break;
                }
            }

            if options.json {
                let start = if count == 0 { "{\"items\": [" } else { "\n" };
                let next = json(&cursor)?;
                let unreachable = json(&unreachable)?;
                let end = format!("{start}], \"next\": {next}, \"unreachable\": {unreachable}}}\n");
                return write(end).map_err(CommandError::Output);
            }

            out.flush().map_err(CommandError::Output)?;
            if let Some(cursor) = cursor {
                let cursor = escape::line(&cursor);
                eprintln!("mainstem: more may follow: use --all, or --cursor {cursor}");
            }
            let is_empty = count == 0 && self.cursor.is_none() && unreachable.is_empty();
            if let Some(hint) = hint
                && is_empty
            {
                eprintln!("mainstem: {hint}");
            }
            Ok(())
        })
    }
}
