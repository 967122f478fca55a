//! Formats the records that a search has found, one line for each.

use mainstem_admin_types::{common::Binary, rows::Row};
use mainstem_process::escape;

use super::columns::{COLUMNS, FieldColumns, GUESSED};
use crate::remote_command::{csv, decoding, listing, output, parts};

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Layout {
    Json,
    Csv {
        /// Whether the user has asked for binary payloads as JSON, instead of their bytes.
        is_decoded: bool,
    },
    /// `name=value` pairs from which a terminal's table is laid out.
    Table,
    /// `name=value` pairs for a pipe.
    Pairs,
}

/// A record that a search has found.
pub(super) struct Found {
    pub(super) row: Row,
    /// The whole record as a line of JSON. Empty unless the layout is [`Layout::Json`].
    pub(super) json: String,
}

pub(super) struct LineFormat {
    layout: Layout,
    /// The [`COLUMNS`], the fields and `value`.
    headings: Vec<String>,
    /// Whether a CSV has the column [`GUESSED`].
    has_guessed_column: bool,
}

/// Returns a record's cells: the [`COLUMNS`], the requested fields and the payload.
fn cells(record: Row, fields: Vec<Option<Binary>>) -> Vec<Binary> {
    let position = record.position.unwrap_or_default();
    let place = [
        listing::time(Some(position.timestamp_ms).filter(|ms| *ms >= 0)),
        position.topic,
        position.partition.to_string(),
        position.offset.to_string(),
        record.mqtt_topic.unwrap_or_default(),
    ];
    let decoded = record.decoded.map(|payload| payload.json.content);
    let value = decoded.or(record.value);

    let contents = [record.key]
        .into_iter()
        .chain(fields)
        .chain([value])
        .map(|cell| cell.unwrap_or_else(|| Binary::Text(String::new())));
    place
        .map(Binary::Text)
        .into_iter()
        .chain(contents)
        .collect()
}

fn pair(name: &str, cell: &Binary) -> String {
    let value = match cell {
        Binary::Text(text) => escape::value(text),
        Binary::Base64(encoded) => escape::value(&format!("base64:{encoded}")),
    };
    format!("{name}={value}")
}

fn escaped_for_terminal(row: String) -> String {
    if output::has_tables() {
        escape::line(&row)
    } else {
        row
    }
}

impl Layout {
    /// Returns the parts of a record that are printed. Returns `None` for a table, which has one
    /// small page.
    pub(super) fn parts(self) -> Option<&'static str> {
        match self {
            Self::Json => Some(parts::ALL),
            Self::Csv { is_decoded: false } => Some("position,mqtt_topic,key,value"),
            Self::Csv { is_decoded: true } | Self::Pairs => {
                Some("position,mqtt_topic,key,value,decoded")
            }
            Self::Table => None,
        }
    }
}

impl LineFormat {
    pub(super) fn new(layout: Layout, columns: &FieldColumns<'_>) -> Self {
        let mut headings = Vec::from(COLUMNS.map(str::to_owned));
        headings.extend(columns.headings());
        headings.push("value".to_owned());
        Self {
            layout,
            headings,
            has_guessed_column: columns.may_be_guessed(),
        }
    }

    /// Returns the first line of a CSV. The other layouts have no header.
    pub(super) fn header(&self) -> Option<String> {
        if !matches!(self.layout, Layout::Csv { .. }) {
            return None;
        }

        let mut headings = Vec::from_iter(self.headings.iter().map(String::as_str));
        if self.has_guessed_column {
            headings.push(GUESSED);
        }

        let mut header = escaped_for_terminal(csv::header(&headings));
        if csv::is_saved() {
            header.insert_str(0, csv::BYTE_ORDER_MARK);
        }
        Some(header)
    }

    pub(super) fn line(&self, fields: Vec<Option<Binary>>, found: Found) -> String {
        match self.layout {
            Layout::Json => found.json,
            Layout::Csv { is_decoded } => self.csv_row(fields, found.row, is_decoded),
            Layout::Table => self.table_row(fields, found.row),
            Layout::Pairs => self.pairs(fields, found.row),
        }
    }

    fn csv_row(&self, fields: Vec<Option<Binary>>, mut record: Row, is_decoded: bool) -> String {
        record
            .decoded
            .take_if(|payload| !is_decoded || payload.encoding.is_guess());

        let is_guessed = record.fields_guessed;
        let mut cells = cells(record, fields);
        if self.has_guessed_column {
            cells.push(Binary::Text(is_guessed.to_string()));
        }
        escaped_for_terminal(csv::row(&cells))
    }

    fn pairs(&self, fields: Vec<Option<Binary>>, mut record: Row) -> String {
        decoding::mark_or_remove_guess(&mut record.decoded);

        let mark = record.fields_guessed.then(|| format!("{GUESSED}=true"));
        let cells = self.headings.iter().zip(cells(record, fields));
        let pairs = cells.map(|(name, cell)| pair(name, &cell));
        Vec::from_iter(pairs.chain(mark)).join(" ")
    }

    /// The requested fields and the payload come first, because a table that is too wide loses its
    /// last columns.
    fn table_row(&self, mut fields: Vec<Option<Binary>>, mut record: Row) -> String {
        decoding::mark_or_remove_guess(&mut record.decoded);
        if record.fields_guessed {
            for field in fields.iter_mut().flatten() {
                *field = decoding::mark_as_guess(field);
            }
        }

        let mut cells = Vec::from_iter(self.headings.iter().zip(cells(record, fields)));
        cells.sort_by_key(|(name, _)| match name.as_str() {
            "time" => 0,
            "mqtt_topic" => 2,
            "value" => 3,
            fixed if COLUMNS.contains(&fixed) => 4,
            _ => 1,
        });
        Vec::from_iter(cells.iter().map(|(name, cell)| pair(name, cell))).join(" ")
    }
}
