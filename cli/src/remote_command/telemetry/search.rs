//! `mainstem topic search`.

use std::{collections::BTreeSet, io::Write, ops::ControlFlow, process::ExitCode};

use clap::Args;
use mainstem_admin_api::all_fields::ALL_FIELDS_MAX;
use mainstem_admin_types::{
    operator::{Parts, SearchPage},
    rows::{FlatRecord, Row, RowPage},
};
use serde_json::{Value, json};

use super::{
    Reading, Source,
    columns::FieldColumns,
    lines::{Found, Layout, LineFormat},
};
use crate::remote_command::{
    CommandError,
    client::Client,
    listing,
    options::ConnectionOptions,
    output,
    parts::{self, WantedParts},
    readable, table,
};

const RECORDS_PATH: &str = "/api/v1/records";

#[derive(Debug, Args)]
pub(crate) struct SearchArguments {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    reading: Reading,
    /// Also print these fields of each payload, such as celsius,cells.0.volts.
    #[arg(long, value_name = "PATHS", value_delimiter = ',')]
    fields: Vec<String>,
    /// Print every field of the payloads, without naming them. Needs --csv or --json. For a CSV, the
    /// records are read twice, because the header must list all fields first.
    #[arg(long, conflicts_with = "fields")]
    all_fields: bool,
    /// Stop after this many records.
    #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Print CSV with a header. Text that a spreadsheet would take for a formula gets an apostrophe
    /// in front, or is written as `base64:…`, as binary values are.
    #[arg(long)]
    csv: bool,
}

impl SearchArguments {
    pub(in crate::remote_command) fn run(
        &self,
        options: &ConnectionOptions,
    ) -> Result<ExitCode, CommandError> {
        if self.csv && options.json {
            let text = "--json cannot be used with --csv";
            return Err(CommandError::Usage(text.to_owned()));
        }
        if self.all_fields && !self.csv && !options.json {
            return Err(CommandError::Usage(
                "--all-fields needs --csv or --json".to_owned(),
            ));
        }
        let client = Client::for_reads(options)?;
        let mut query = self.source.query();
        let columns = self.columns(&client, &mut query)?;
        listing::print(|out| self.print(options, &client, query, columns, out))
    }

    /// Adds the fields to `query`. For a CSV of all fields, reads the records to find the header,
    /// and makes `query` end where that read has ended.
    fn columns(
        &self,
        client: &Client,
        query: &mut Value,
    ) -> Result<FieldColumns<'_>, CommandError> {
        if !self.all_fields {
            query["fields"] = json!((!self.fields.is_empty()).then(|| self.fields.join(",")));
            return Ok(FieldColumns::Named {
                paths: &self.fields,
                seen: BTreeSet::new(),
            });
        }

        query["all_fields"] = json!("true");
        let mut paths = self.csv.then(BTreeSet::new);
        if let Some(paths) = &mut paths {
            // The header needs no part of a record besides its fields.
            query["until"] = self.read(client, query.clone(), Some(""), &mut |records| {
                for fields in records.into_iter().filter_map(|found| found.row.all_fields) {
                    paths.extend(fields.into_keys());
                }
                if paths.len() > ALL_FIELDS_MAX {
                    return Err(CommandError::rejected(format!(
                        "the records have more than {ALL_FIELDS_MAX} different fields; use --fields \
                         or --json"
                    )));
                }
                Ok(())
            })?;
        }

        Ok(FieldColumns::All {
            paths,
            incomplete: 0,
        })
    }

    /// Passes the pages of the first `--count` records to `each`, with at least the parts `names` of
    /// each record. Returns the cursor of the end.
    fn read(
        &self,
        client: &Client,
        query: Value,
        names: Option<&'static str>,
        each: &mut dyn FnMut(Vec<Found>) -> Result<(), CommandError>,
    ) -> Result<Value, CommandError> {
        let count = self.count.unwrap_or(u64::MAX);
        let mut left = usize::try_from(count).unwrap_or(usize::MAX);
        let parts = WantedParts::new(names);
        let fetch = |query: &Value| self.fetch(client, query, names == Some(parts::ALL));
        self.reading
            .pages(&parts, query, Some(count), fetch, |mut records, _| {
                records.truncate(left);
                left -= records.len();
                each(records)?;
                Ok(if left == 0 {
                    ControlFlow::Break(())
                } else {
                    ControlFlow::Continue(())
                })
            })
    }

    fn fetch(
        &self,
        client: &Client,
        query: &Value,
        needs_json: bool,
    ) -> Result<SearchPage<Found>, CommandError> {
        if parts::has_rows(query) {
            let rows: RowPage = self.reading.look_up(client, RECORDS_PATH, query)?;
            return Ok(SearchPage::<Row>::from(rows).map(|row| Found {
                row,
                json: String::new(),
            }));
        }

        let found: SearchPage<FlatRecord> = self.reading.look_up(client, RECORDS_PATH, query)?;
        let mut lines = Vec::new();
        if needs_json {
            for record in &found.page.items {
                lines.push(listing::json(record)?);
            }
        }

        let mut lines = lines.into_iter();
        Ok(found.map(|flat| Found {
            row: Row::new(flat.record, flat.all_fields, Parts::ALL),
            json: lines.next().unwrap_or_default(),
        }))
    }

    fn print(
        &self,
        options: &ConnectionOptions,
        client: &Client,
        query: Value,
        mut columns: FieldColumns<'_>,
        out: &mut dyn Write,
    ) -> Result<(), CommandError> {
        let layout = if self.csv {
            Layout::Csv {
                is_decoded: self.reading.decode.is_some(),
            }
        } else if options.json {
            Layout::Json
        } else if output::has_tables() {
            Layout::Table
        } else {
            Layout::Pairs
        };
        let format = LineFormat::new(layout, &columns);

        let mut printed = 0;
        let mut header = format.header();
        self.read(client, query, layout.parts(), &mut |records| {
            let mut lines = records
                .into_iter()
                .map(|found| format.line(columns.cells(&found.row), found))
                .collect::<Vec<_>>();
            printed += lines.len();
            if layout == Layout::Table {
                // Each page is a separate table, so that a match appears as soon as the node finds
                // the match.
                lines = table::lay_out(&lines, output::width(), readable::without_unit);
            }
            for text in header.take().into_iter().chain(lines) {
                writeln!(out, "{text}").map_err(CommandError::Output)?;
            }
            out.flush().map_err(CommandError::Output)
        })?;

        if printed == 0 {
            eprintln!("mainstem: no record matches");
        } else {
            columns.warn();
        }
        Ok(())
    }
}
