//! The payload fields that a search prints as columns, and the warnings about them.

use std::collections::BTreeSet;

use mainstem_admin_types::{common::Binary, rows::Row};
use mainstem_process::escape;

use crate::remote_command::output;

/// The columns before the fields. The column `value` follows the fields.
pub(super) const COLUMNS: [&str; 6] = ["time", "topic", "partition", "offset", "mqtt_topic", "key"];
/// The last column, if a named field may be guessed. It says whether a record's fields are.
pub(super) const GUESSED: &str = "guessed";

pub(super) enum FieldColumns<'a> {
    /// The paths of `--fields`, and the indexes of the paths that a record has had.
    Named {
        paths: &'a [String],
        seen: BTreeSet<usize>,
    },
    /// The paths that `--all-fields` has found, or `None` for JSON, which has no header.
    /// `incomplete` counts the records of which not every field was printed.
    All {
        paths: Option<BTreeSet<String>>,
        incomplete: u64,
    },
}

fn is_reserved(name: &str) -> bool {
    COLUMNS.contains(&name) || name == "value" || name == GUESSED
}

/// Puts `field.` before each path that would otherwise repeat a heading.
fn distinct_headings<'a>(paths: impl IntoIterator<Item = &'a String>) -> Vec<String> {
    let mut headings = Vec::new();
    for path in paths {
        let mut heading = path.clone();
        if is_reserved(path.trim_start_matches("field.")) {
            heading.insert_str(0, "field.");
        }
        while headings.contains(&heading) {
            heading.insert_str(0, "field.");
        }
        headings.push(heading);
    }
    headings
}

impl FieldColumns<'_> {
    pub(super) fn headings(&self) -> Vec<String> {
        match self {
            Self::Named { paths, .. } => distinct_headings(*paths),
            Self::All { paths, .. } => distinct_headings(paths.iter().flatten()),
        }
    }

    /// Whether a named path begins with a number, as those of Protobuf without a schema do. Among
    /// all fields, the node marks a guess in its path.
    pub(super) fn may_be_guessed(&self) -> bool {
        let is_numbered = |path: &String| {
            let first = path.split('.').next().unwrap_or_default();
            first.trim().parse::<u32>().is_ok_and(|number| number > 0)
        };
        matches!(self, Self::Named { paths, .. } if paths.iter().any(is_numbered))
    }

    /// Returns a record's cell for each heading, and notes the missing fields for [`Self::warn`].
    pub(super) fn cells(&mut self, found: &Row) -> Vec<Option<Binary>> {
        match self {
            Self::Named { seen, .. } => {
                let cells = found.fields.iter().enumerate().map(|(index, field)| {
                    let content = field.as_ref()?.content.clone();
                    seen.insert(index);
                    Some(content)
                });
                cells.collect()
            }
            Self::All { paths, incomplete } => {
                let fields = found.all_fields.as_ref();
                let has_column =
                    |path: &String| paths.as_ref().is_none_or(|paths| paths.contains(path));
                if !fields.is_some_and(|fields| fields.keys().all(has_column)) {
                    *incomplete += 1;
                }
                let cells = paths
                    .iter()
                    .flatten()
                    .map(|path| fields?.get(path).cloned().map(Binary::Text));
                cells.collect()
            }
        }
    }

    pub(super) fn warn(&self) {
        match self {
            Self::Named { paths, seen } => {
                for (_, path) in paths
                    .iter()
                    .enumerate()
                    .filter(|(index, _)| !seen.contains(index))
                {
                    let path = escape::quoted(path);
                    output::warn(&format!("no record that was printed has the field {path}"));
                }
            }
            Self::All { incomplete: 0, .. } => {}
            Self::All { incomplete, .. } => output::warn(&format!(
                "not all fields of {} are listed, but `value` has each whole payload",
                output::counted(incomplete, "record")
            )),
        }
    }
}
