//! `mainstem topic produce`.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    io::{self, BufRead as _, BufReader, IsTerminal as _, Read},
    path::PathBuf,
    process::ExitCode,
};

use clap::{Args, builder::NonEmptyStringValueParser};
use mainstem_admin_types::{
    common::Binary,
    operator::{NewRecord, PRODUCE_RECORDS_MAX, Position, Produce, Produced},
};
use mainstem_broker::STORED_PACKET_BYTES_MAX;
use mainstem_process::{escape, settings::path};
use serde::Serialize;

use crate::remote_command::{
    CommandError, client::Client, input, options::ConnectionOptions, output,
};

/// The maximum size of the keys, values and headers in one request. A single record may exceed the
/// limit.
const BATCH_BYTES_MAX: usize = 512 << 10;
/// The maximum size of a line, the same as for a whole file or an MQTT payload.
const LINE_BYTES_MAX: usize = STORED_PACKET_BYTES_MAX;

#[derive(Debug, Args)]
pub(crate) struct ProduceArguments {
    /// The topic's name. It is created if auto.create.topics.enable allows that.
    topic: String,
    /// Append one record with this value, instead of reading standard input.
    #[arg(long, short, value_name = "TEXT", allow_hyphen_values = true)]
    value: Option<OsString>,
    /// Append one record whose value is this whole file, instead of reading lines.
    #[arg(long, short, value_parser = path(), conflicts_with = "value")]
    file: Option<PathBuf>,
    /// The key of every record. MQTT subscribers get the record under TOPIC/KEY.
    #[arg(long, short, value_name = "TEXT", allow_hyphen_values = true)]
    key: Option<OsString>,
    /// Split each line into key and value where this text first occurs. A line without it is an
    /// error.
    #[arg(long, short = 'K', value_name = "TEXT", allow_hyphen_values = true)]
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    #[arg(conflicts_with_all = ["key", "value", "file"])]
    key_separator: Option<String>,
    /// A header of every record. May be repeated.
    #[arg(long, short = 'H', value_name = "NAME=VALUE", value_parser = input::name_and_value)]
    header: Vec<(String, String)>,
    /// The partition [default: by the key's hash, as in the Java client; without keys, one
    /// partition for all records].
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// Send empty values as null, which deletes their key from a compacted topic.
    #[arg(long, short = 'Z')]
    tombstone: bool,
}

/// Sends records in batches, with one request in flight at a time to preserve the order.
struct Producer<'a> {
    arguments: &'a ProduceArguments,
    client: Client,
    /// The next request.
    batch: Produce,
    batch_bytes: usize,
    /// The number of records in a request whose outcome is unknown.
    in_doubt: usize,
    stored: BTreeMap<i32, ProducedRange>,
}

/// The acknowledged records of one partition. Records of other producers may lie within the offset
/// range.
#[derive(Serialize)]
struct ProducedRange {
    partition: i32,
    records: usize,
    first_offset: i64,
    last_offset: i64,
}

#[derive(Serialize)]
struct Summary<'a> {
    topic: &'a str,
    records: usize,
    partitions: Vec<&'a ProducedRange>,
}

fn split<'a>(line: &'a [u8], separator: &[u8]) -> Option<(&'a [u8], &'a [u8])> {
    let mut windows = line.windows(separator.len());
    let start = windows.position(|window| window == separator)?;
    Some((&line[..start], &line[start + separator.len()..]))
}

/// Reads one line into `line`, without the line feed. Returns `false` at the end of the input.
fn read_line(source: &mut BufReader<impl Read>, line: &mut Vec<u8>) -> io::Result<bool> {
    line.clear();
    let mut bounded = source.take(LINE_BYTES_MAX as u64 + 1);
    let bytes = bounded.read_until(b'\n', line)?;
    line.pop_if(|last| *last == b'\n');
    if line.len() <= LINE_BYTES_MAX {
        Ok(bytes > 0)
    } else {
        Err(io::Error::other(format!(
            "longer than {LINE_BYTES_MAX} bytes"
        )))
    }
}

fn summary_lines(summary: &Summary<'_>) -> Vec<String> {
    let count = output::counted(summary.records, "record");
    let mut lines = vec![format!(
        "produced {count} to {}",
        escape::value(summary.topic)
    )];
    lines.extend(summary.partitions.iter().map(|one| {
        format!(
            "  partition={} records={} first_offset={} last_offset={}",
            one.partition, one.records, one.first_offset, one.last_offset
        )
    }));
    lines
}

// === impl ProduceArguments ===

impl ProduceArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let mut producer = Producer {
            arguments: self,
            client: Client::new(options)?,
            batch: Produce {
                topic: self.topic.clone(),
                partition: self.partition,
                records: Vec::new(),
            },
            batch_bytes: 0,
            in_doubt: 0,
            stored: BTreeMap::new(),
        };

        let sent = match (&self.value, &self.file) {
            (Some(value), _) => producer.send_one(value.as_encoded_bytes()),
            (None, Some(file)) => producer.send_one(&input::payload(Some(file))?),
            (None, None) => producer.send_stdin(),
        };
        sent.map_err(|source| CommandError::PartlyProduced {
            source: Box::new(source),
            account: producer.account(),
        })?;

        let summary = Summary {
            topic: &self.topic,
            records: producer.stored_count(),
            partitions: producer.stored.values().collect(),
        };
        output::show(options, &summary, summary_lines)
    }

    fn fixed_key(&self) -> Option<&[u8]> {
        self.key.as_ref().map(|key| key.as_encoded_bytes())
    }

    fn key_and_value<'a>(&'a self, line: &'a [u8]) -> io::Result<(Option<&'a [u8]>, &'a [u8])> {
        let Some(separator) = &self.key_separator else {
            return Ok((self.fixed_key(), line));
        };
        let missing =
            || io::Error::other(format!("no key separator {}", escape::quoted(separator)));
        let (key, value) = split(line, separator.as_bytes()).ok_or_else(missing)?;
        Ok((Some(key), value))
    }
}

// === impl Producer ===

impl Producer<'_> {
    fn send_one(&mut self, value: &[u8]) -> Result<(), CommandError> {
        self.push(self.arguments.fixed_key(), value)?;
        self.flush()
    }

    fn send_stdin(&mut self) -> Result<(), CommandError> {
        if io::stdin().is_terminal() {
            eprintln!("mainstem: each line is a record; end with Ctrl-D");
        }

        let mut source = BufReader::with_capacity(BATCH_BYTES_MAX, io::stdin().lock());
        let arguments = self.arguments;
        let mut line = Vec::new();
        loop {
            // Pending records are sent before a read that may block.
            if !source.buffer().contains(&b'\n') {
                self.flush()?;
            }

            let record = match read_line(&mut source, &mut line) {
                Ok(false) => return Ok(()),
                Ok(true) => arguments.key_and_value(&line),
                Err(error) => Err(error),
            };
            match record {
                Ok((key, value)) => self.push(key, value)?,
                Err(error) => {
                    // Flushing first makes the stored records independent of how the input was
                    // buffered.
                    self.flush()?;
                    let number = self.stored_count() + 1;
                    return Err(CommandError::Input(format!("line {number}: {error}")));
                }
            }
        }
    }

    fn push(&mut self, key: Option<&[u8]>, value: &[u8]) -> Result<(), CommandError> {
        let headers = self.arguments.header.iter();
        // Empty headers count too, because the node also limits the number of values in a request.
        let header_bytes: usize = headers
            .clone()
            .map(|header| 2 + header.0.len() + header.1.len())
            .sum();
        let bytes = key.map_or(0, <[u8]>::len) + value.len() + header_bytes;
        let is_full = self.batch.records.len() == PRODUCE_RECORDS_MAX;
        if is_full || self.batch_bytes + bytes > BATCH_BYTES_MAX {
            self.flush()?;
        }
        let is_null = self.arguments.tombstone && value.is_empty();
        let header =
            |pair: &(String, String)| (pair.0.clone(), Some(Binary::of(pair.1.as_bytes())));
        self.batch_bytes += bytes;
        self.batch.records.push(NewRecord {
            key: key.map(Binary::of),
            value: (!is_null).then(|| Binary::of(value)),
            headers: headers.map(header).collect(),
        });
        Ok(())
    }

    fn flush(&mut self) -> Result<(), CommandError> {
        if self.batch.records.is_empty() {
            return Ok(());
        }

        let answer = self.client.post("/api/v1/records/produce", &self.batch);
        if answer.as_ref().is_err_and(CommandError::is_outcome_unknown) {
            self.in_doubt = self.batch.records.len();
        }
        let Produced {
            topic,
            records,
            created,
        } = answer?;
        if created {
            output::warn(&format!("created topic {topic}, which did not exist"));
        }

        for &Position { partition, offset } in &records {
            let stored = self.stored.entry(partition).or_insert(ProducedRange {
                partition,
                records: 0,
                first_offset: offset,
                last_offset: offset,
            });
            stored.records += 1;
            stored.last_offset = offset;
        }

        // Records without a key stay in the first record's partition, which preserves the order.
        if self.arguments.key.is_none() && self.arguments.key_separator.is_none() {
            self.batch.partition = records.first().map(|first| first.partition);
        }
        self.batch.records.clear();
        self.batch_bytes = 0;
        Ok(())
    }

    fn stored_count(&self) -> usize {
        self.stored.values().map(|stored| stored.records).sum()
    }

    /// Describes which records were stored, for the error message after a failure.
    fn account(&self) -> String {
        let records = |first: usize, count: usize| match count {
            1 => format!("record {first}"),
            _ => format!("records {first} to {}", first + count - 1),
        };
        let stored = self.stored_count();
        let unknown = || {
            format!(
                "{} may or may not be stored",
                records(stored + 1, self.in_doubt)
            )
        };
        match (stored, self.in_doubt) {
            (0, 0) => "nothing was stored".to_owned(),
            (0, _) => format!("{}; nothing else was sent", unknown()),
            (_, 0) => format!("stored {}, and no other", records(1, stored)),
            _ => format!(
                "stored {}; {}; nothing else was sent",
                records(1, stored),
                unknown()
            ),
        }
    }
}
