//! The payload fields that a search prints as columns, and the warnings about them.

use std::collections::BTreeSet;

use mainstem_admin_api::all_fields::FlatRecord;
use mainstem_process::escape;

use crate::remote_command::{csv, output};

/// The columns before the fields. The column `value` follows the fields.
pub(super) const COLUMNS: [&str; 6] = ["time", "topic", "partition", "offset", "mqtt_topic", "key"];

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

impl FieldColumns<'_> {
    pub(super) fn headings(&self) -> Vec<String> {
        let distinct = |path: &String| {
            let bare = path.trim_start_matches("field.");
            if COLUMNS.contains(&bare) || bare == "value" {
                format!("field.{path}")
            } else {
                path.clone()
            }
        };
        match self {
            Self::Named { paths, .. } => paths.to_vec(),
            Self::All { paths, .. } => paths.iter().flatten().map(distinct).collect(),
        }
    }

    /// Returns a record's cell for each heading, and notes the missing fields for [`Self::warn`].
    pub(super) fn cells(&mut self, found: &FlatRecord) -> Vec<String> {
        match self {
            Self::Named { seen, .. } => {
                let cells = found
                    .record
                    .fields
                    .iter()
                    .enumerate()
                    .map(|(index, field)| {
                        let text = csv::text(&field.as_ref()?.content);
                        seen.insert(index);
                        Some(text)
                    });
                cells.map(Option::unwrap_or_default).collect()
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
                    .map(|path| fields?.get(path).cloned());
                cells.map(Option::unwrap_or_default).collect()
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
