//! `mainstem log` verifies or dumps a node's log files without starting the node.
//!
//! The exit code is 0 if nothing is corrupt, 1 for a read error, 2 for a usage error (as in every
//! command), and 3 for corruption.

use std::{
    io::{self, BufWriter, Write},
    path::Path,
    process::ExitCode,
};

use mainstem_env::RealFs;
use mainstem_log::{
    LogError,
    verify::{DumpOptions, Finding, Item, Problem, Severity, Summary, Value, dump, verify},
};
use mainstem_process::escape;
use mainstem_record::{PartitionId, PartitionIndex, TopicId};
use serde_json::{Map, json};

use crate::arguments::{DumpArguments, LogCommand, VerifyArguments};

/// The exit code for corrupt data.
pub(crate) const DAMAGED: u8 = 3;

/// The maximum decompressed size of a batch whose records are printed.
const DECOMPRESSED_BYTES_MAX: usize = 256 << 20;

pub(crate) fn run(command: &LogCommand) -> ExitCode {
    let result = match command {
        LogCommand::Verify(arguments) => run_verify(arguments),
        LogCommand::Dump(arguments) => run_dump(arguments),
    };
    result.unwrap_or_else(|error| {
        if !is_closed_pipe(&error) {
            eprintln!("mainstem: {error}");
        }
        ExitCode::FAILURE
    })
}

/// Parses `<topic id>/<index>`, as in the path of a partition's directory.
pub(crate) fn parse_partition(text: &str) -> Result<PartitionId, String> {
    let wrong = || "expected <topic id>/<index>, as in the partition's directory path".to_owned();
    let (topic, index) = text.split_once('/').ok_or_else(wrong)?;
    Ok(PartitionId {
        topic: TopicId(topic.parse().map_err(|_| wrong())?),
        index: PartitionIndex(index.parse().map_err(|_| wrong())?),
    })
}

fn run_verify(arguments: &VerifyArguments) -> Result<ExitCode, LogError> {
    let mut out = BufWriter::new(io::stdout().lock());
    let mut printed = Ok(());
    let mut lacks_last_segment = false;
    let mut print = |finding: &Finding| {
        lacks_last_segment |= matches!(finding.problem, Problem::MissingSynced { .. });
        if printed.is_err() {
            return;
        }
        printed = if arguments.json {
            writeln!(out, "{}", escape::json(&finding_json(finding).to_string()))
        } else {
            writeln!(out, "{}", escape::line(&finding.to_string()))
        };
    };
    let summary = verify(&RealFs, &arguments.dir, &mut print)?;

    let last = if arguments.json {
        writeln!(out, "{}", summary_json(&summary))
    } else {
        writeln!(out, "{}", summary_text(&summary))
    };
    printed
        .and(last)
        .and_then(|()| out.flush())
        .map_err(|error| io_error(&arguments.dir, error))?;

    if lacks_last_segment {
        // A disk that accepts no write at all cannot record a deletion.
        eprintln!(
            "mainstem: a synced segment has no file; it is lost, unless the node deleted it while its disk was full"
        );
    }

    Ok(if summary.damage > 0 {
        ExitCode::from(DAMAGED)
    } else if summary.unreadable > 0 {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

fn run_dump(arguments: &DumpArguments) -> Result<ExitCode, LogError> {
    let mut out = BufWriter::new(io::stdout().lock());
    let options = DumpOptions {
        partition: arguments.partition,
        batches: !arguments.no_batches,
        records: arguments.records,
        index: arguments.index,
        decompressed_bytes_max: DECOMPRESSED_BYTES_MAX,
    };
    let mut print = |item: &Item| {
        if arguments.json {
            writeln!(out, "{}", escape::json(&item_json(item).to_string()))
        } else {
            writeln!(out, "{}", item_text(item))
        }
    };
    dump(&RealFs, &arguments.dir, &options, &mut print)?;
    out.flush()
        .map_err(|error| io_error(&arguments.dir, error))?;
    Ok(ExitCode::SUCCESS)
}

fn io_error(path: &Path, source: io::Error) -> LogError {
    LogError::Io {
        path: path.to_owned(),
        source,
    }
}

/// Whether the reader of the output has closed the pipe.
fn is_closed_pipe(error: &LogError) -> bool {
    matches!(error, LogError::Io { source, .. } if source.kind() == io::ErrorKind::BrokenPipe)
}

fn finding_json(finding: &Finding) -> serde_json::Value {
    let severity = finding.problem.severity();
    json!({
        "severity": severity.to_string(),
        "file": finding.path,
        "position": finding.position,
        "base_offset": finding.offsets.map(|(base, _)| base.0),
        "end_offset": finding.offsets.map(|(_, end)| end.0),
        "problem": finding.problem.to_string(),
    })
}

fn summary_json(summary: &Summary) -> serde_json::Value {
    json!({
        "severity": "summary",
        "partitions": summary.partitions,
        "segments": summary.segments,
        "sealed": summary.sealed,
        "batches": summary.batches,
        "records": summary.records,
        "bytes": summary.bytes,
        "notes": summary.notes,
        "unreadable": summary.unreadable,
        "damage": summary.damage,
    })
}

fn summary_text(summary: &Summary) -> String {
    let worst = if summary.damage > 0 {
        Severity::Damage
    } else if summary.unreadable > 0 {
        Severity::Unreadable
    } else {
        Severity::Note
    };
    let verdict = match worst {
        Severity::Damage => "DAMAGED",
        Severity::Unreadable => "incomplete (read errors)",
        Severity::Note => "good",
    };
    format!(
        "{verdict}: {} partitions, {} segments ({} sealed), {} batches, {} records, {} bytes; \
         {} damaged, {} unreadable, {} notes",
        summary.partitions,
        summary.segments,
        summary.sealed,
        summary.batches,
        summary.records,
        summary.bytes,
        summary.damage,
        summary.unreadable,
        summary.notes,
    )
}

/// Formats an item as one line. Keys, header names and topics come from clients, so the values are
/// quoted and escaped to prevent a forged pair or line.
fn item_text(item: &Item) -> String {
    let mut line = item.kind.to_owned();
    for (name, value) in &item.fields {
        let value = match value {
            // The dump has already escaped backslashes.
            Value::Text(text)
                if text.contains(|c: char| c.is_whitespace() || "\"=".contains(c)) =>
            {
                format!("\"{}\"", text.replace('"', "\\\""))
            }
            value => value.to_string(),
        };
        line.push_str(&format!(" {name}={value}"));
    }
    escape::line(&line)
}

fn item_json(item: &Item) -> serde_json::Value {
    let mut object = Map::new();
    object.insert("kind".to_owned(), json!(item.kind));
    for (name, value) in &item.fields {
        let value = match value {
            Value::Number(number) => json!(number),
            Value::Flag(flag) => json!(flag),
            Value::Text(text) => json!(text),
            Value::Null => serde_json::Value::Null,
        };
        object.insert((*name).to_owned(), value);
    }
    serde_json::Value::Object(object)
}
