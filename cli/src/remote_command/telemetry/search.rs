//! `mainstem topic search`.

use std::{ops::ControlFlow, process::ExitCode};

use clap::Args;
use mainstem_broker::operator_api::{Excerpt, RECORDS_PAGE_MAX, Record};
use mainstem_process::escape;
use serde_json::{Value, json};

use super::{Reading, Source, csv};
use crate::remote_command::{
    CommandError, client::Client, listing, options::ConnectionOptions, output, readable, table,
};

const COLUMNS: [&str; 6] = ["time", "topic", "partition", "offset", "mqtt_topic", "key"];

#[derive(Debug, Args)]
pub(crate) struct SearchArguments {
    #[command(flatten)]
    source: Source,
    #[command(flatten)]
    reading: Reading,
    /// Also print these fields of each payload, such as celsius,cells.0.volts.
    #[arg(long, value_name = "PATHS", value_delimiter = ',')]
    fields: Vec<String>,
    /// Stop after this many records.
    #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Print CSV with a header. Text that a spreadsheet would take for a formula gets an apostrophe.
    #[arg(long)]
    csv: bool,
}

/// Returns a record's cells: the [`COLUMNS`], the requested fields and the payload.
fn cells(record: &Record) -> Vec<String> {
    let text = |part: Option<&Excerpt>| {
        part.map_or_else(String::new, |excerpt| csv::text(&excerpt.content))
    };
    let mut cells = vec![
        listing::time(Some(record.timestamp_ms).filter(|ms| *ms >= 0)),
        record.topic.clone(),
        record.partition.to_string(),
        record.offset.to_string(),
        record
            .mqtt
            .as_ref()
            .map_or_else(String::new, |mqtt| mqtt.topic.clone()),
        text(record.kafka.as_ref().and_then(|kafka| kafka.key.as_ref())),
    ];
    cells.extend(record.fields.iter().map(|field| text(field.as_ref())));
    let decoded = record.decoded.as_ref().map(|payload| &payload.json);
    cells.push(text(decoded.or(record.value.as_ref())));
    cells
}

/// Formats a record's cells as pairs for a terminal's table. The requested fields and the payload
/// come first, because a table that is too wide loses its last columns.
fn terminal_line(names: &[&str], cells: &[String]) -> String {
    let fields = COLUMNS.len()..names.len() - 1;
    let mut pairs = Vec::new();
    for (index, (name, cell)) in names.iter().zip(cells).enumerate() {
        let is_field = fields.contains(&index);
        let rank = match *name {
            _ if is_field => 1,
            "time" => 0,
            "mqtt_topic" => 2,
            "value" => 3,
            _ => 4,
        };
        // A table needs distinct names.
        let is_taken = is_field && (COLUMNS.contains(name) || *name == "value");
        let prefix = if is_taken { "field." } else { "" };
        pairs.push((rank, format!("{prefix}{name}={}", escape::value(cell))));
    }
    pairs.sort_by_key(|(rank, _)| *rank);
    let pairs: Vec<_> = pairs.into_iter().map(|(_, pair)| pair).collect();
    pairs.join(" ")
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
        let client = Client::new(options)?;
        let mut query = self.source.query();
        let count = self.count.unwrap_or(u64::MAX);
        query["limit"] = json!(count.min(RECORDS_PAGE_MAX as u64).to_string());
        query["fields"] = json!((!self.fields.is_empty()).then(|| self.fields.join(",")));
        let fields = self.fields.iter().map(String::as_str);
        let names: Vec<&str> = COLUMNS.into_iter().chain(fields).chain(["value"]).collect();
        let is_terminal = output::has_tables();
        let line = |record: &Record| -> Result<String, CommandError> {
            Ok(match (options.json, self.csv) {
                (true, _) => listing::json(record)?,
                (_, true) if is_terminal => escape::line(&csv::row(cells(record))),
                (_, true) => csv::row(cells(record)),
                _ if is_terminal => terminal_line(&names, &cells(record)),
                _ => {
                    let pair =
                        |(name, cell): (&&str, String)| format!("{name}={}", escape::value(&cell));
                    let pairs: Vec<_> = names.iter().zip(cells(record)).map(pair).collect();
                    pairs.join(" ")
                }
            })
        };
        listing::print(|out| {
            let mut printed = 0_u64;
            let mut header = self.csv.then(|| csv::row(&names));
            let each =
                |records: Vec<Record>, _: &mut Value| -> Result<ControlFlow<()>, CommandError> {
                    if let Some(header) = header.take() {
                        writeln!(out, "{header}").map_err(CommandError::Output)?;
                    }
                    let left = usize::try_from(count - printed).unwrap_or(usize::MAX);
                    let lines = records.iter().take(left).map(line);
                    let mut lines = lines.collect::<Result<Vec<_>, _>>()?;
                    printed += lines.len() as u64;
                    if is_terminal && !options.json && !self.csv {
                        // Each page is a separate table, so that a match appears as soon as the
                        // node finds the match.
                        lines = table::lay_out(&lines, output::width(), readable::without_unit);
                    }
                    for text in lines {
                        writeln!(out, "{text}").map_err(CommandError::Output)?;
                    }
                    out.flush().map_err(CommandError::Output)?;
                    Ok(if printed == count {
                        ControlFlow::Break(())
                    } else {
                        ControlFlow::Continue(())
                    })
                };
            self.reading
                .pages(&client, "/api/v1/records", query, each)?;
            if printed == 0 {
                eprintln!("mainstem: no record matches");
            }
            Ok(())
        })
    }
}
