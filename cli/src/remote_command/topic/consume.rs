//! `mainstem topic consume`, and `mainstem mqtt subscribe`, which follows a filter in the same way.

use std::{
    io::{self, IsTerminal as _, Write},
    process::ExitCode,
    time::Duration,
};

use clap::Args;
use mainstem_admin_types::{
    operator::{Origin, RecordPage, SearchPage, Unavailable},
    rows::{Row, RowPage},
};
use mainstem_env::Env;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::{
    format::{Format, FormatArguments},
    last::{self, Begin},
};
use crate::remote_command::{
    CommandError,
    client::Client,
    decoding, listing,
    options::ConnectionOptions,
    origin, output,
    parts::{self, WantedParts},
};

/// The longest wait for new records in one request.
const FOLLOW_WAIT_MS: u64 = 10_000;
/// The time for which unavailable partitions are retried after the others are read. The time is
/// enough for a failover.
pub(super) const UNAVAILABLE_WAIT_MAX: Duration = Duration::from_secs(10);
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// The maximum number of unavailable partitions that a message names.
const NAMED_PARTITIONS_MAX: usize = 10;

#[derive(Debug, Args)]
pub(crate) struct ConsumeArguments {
    /// The Kafka topic. Needs Read on it.
    #[arg(required_unless_present = "filter")]
    topic: Option<String>,
    /// Read what this MQTT topic filter matches, such as 'sensors/+/temp', instead of a topic.
    /// Needs the rights of a subscriber.
    #[arg(long, conflicts_with_all = ["topic", "partition"])]
    filter: Option<String>,
    /// Only this partition.
    #[arg(long, short, value_name = "N", value_parser = clap::value_parser!(i32).range(0..))]
    partition: Option<i32>,
    /// The first record: earliest, latest, an offset, an age (90s, 1h30m, 7d), a time (local unless it
    /// has a zone), a date in UTC, or @MILLISECONDS since the Unix epoch. `latest` implies --follow,
    /// and -N is --last N. As in Kafka, a time is the position of the first record of that time, so
    /// older records may follow; `topic search` and a time in --to select by timestamp.
    #[arg(long, value_name = "PLACE", default_value = "earliest", value_parser = last::parse_begin)]
    #[arg(allow_negative_numbers = true)]
    from: Begin,
    /// End before this offset, age, time or date, written as for --from. A time selects records by
    /// their timestamps, which may be out of order, so the scan runs to the present end.
    #[arg(long, value_name = "PLACE", value_parser = origin::parse, conflicts_with_all = ["last", "follow"])]
    to: Option<Origin>,
    /// Begin with the newest N records of all partitions together, at most 100000.
    #[arg(long, value_name = "N", conflicts_with = "from", value_parser = last::parse_count)]
    last: Option<usize>,
    /// Stop after this many records.
    #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// At the end, wait for new records.
    #[arg(long, short)]
    follow: bool,
    /// Print binary values as JSON; `auto` uses the topic's schema, or detects the encoding. With
    /// --json, it is added as `decoded` [default: auto on a terminal].
    #[arg(long, value_name = "ENCODING", value_parser = ["auto", "cbor", "msgpack"])]
    decode: Option<String>,
    #[command(flatten)]
    format: FormatArguments,
}

#[derive(Debug, Args)]
pub(crate) struct SubscribeArguments {
    /// An MQTT topic filter, such as 'sensors/+/temp'. Needs the rights of a subscriber.
    filter: String,
    /// Begin with stored messages: from earliest, an age (90s, 1h30m, 7d), a time (local unless it
    /// has a zone), or a date in UTC.
    #[arg(long, value_name = "PLACE", default_value = "latest", value_parser = last::parse_begin)]
    #[arg(allow_negative_numbers = true)]
    from: Begin,
    /// Begin with the newest N stored messages, at most 100000.
    #[arg(long, value_name = "N", conflicts_with = "from", value_parser = last::parse_count)]
    last: Option<usize>,
    /// Stop after this many messages.
    #[arg(long, short = 'n', value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    count: Option<u64>,
    /// Print binary payloads as JSON; `auto` uses the topic's schema, or detects the encoding
    /// [default: auto on a terminal].
    #[arg(long, value_name = "ENCODING", value_parser = ["auto", "cbor", "msgpack"])]
    decode: Option<String>,
    #[command(flatten)]
    format: FormatArguments,
}

/// Describes the unavailable partitions, with the first partition's error. Returns `None` if the
/// list is empty.
pub(super) fn describe(unavailable: &[Unavailable]) -> Option<String> {
    let error = &unavailable.first()?.error;
    let named = unavailable.iter().take(NAMED_PARTITIONS_MAX);
    let names: Vec<_> = named
        .map(|one| format!("{}-{}", one.topic, one.partition))
        .collect();
    let more = if unavailable.len() > names.len() {
        " and more"
    } else {
        ""
    };
    Some(format!("cannot read {}{more}: {error}", names.join(", ")))
}

/// Returns the query parameters for a first page that begins at `origin`.
fn parameters_of(origin: Origin) -> Value {
    match origin {
        Origin::Earliest => json!({ "from": "earliest" }),
        Origin::Latest => json!({ "from": "latest" }),
        Origin::Offset(offset) => json!({ "offset": offset.to_string() }),
        Origin::TimeMs(time_ms) => json!({ "time_ms": time_ms.to_string() }),
    }
}

/// Replaces each record of a page by the bytes to print.
fn rendered<T>(
    mut page: RecordPage<T>,
    render: impl Fn(T) -> Result<Vec<u8>, CommandError>,
) -> Result<RecordPage<Vec<u8>>, CommandError> {
    let records = page.items.drain(..).map(render).collect::<Result<_, _>>()?;
    Ok(page.map_items(|_| records))
}

impl SubscribeArguments {
    pub(in crate::remote_command) fn run(
        &self,
        options: &ConnectionOptions,
    ) -> Result<ExitCode, CommandError> {
        let consume = ConsumeArguments {
            topic: None,
            filter: Some(self.filter.clone()),
            partition: None,
            from: self.from,
            to: None,
            last: self.last,
            count: self.count,
            follow: true,
            decode: self.decode.clone(),
            format: self.format.clone(),
        };
        consume.run(options)
    }
}

impl ConsumeArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let is_terminal = io::stdout().is_terminal();
        let is_mqtt = self.filter.is_some();
        let format = self.format.format(options.json, is_terminal, is_mqtt)?;
        let client = Client::for_reads(options)?;
        listing::print(|out| self.read(&client, &format, out))
    }

    /// Prints pages until the count or the end is reached.
    fn read(
        &self,
        client: &Client,
        format: &Format<'_>,
        out: &mut dyn Write,
    ) -> Result<(), CommandError> {
        let is_following = self.follow || self.from == Begin::At(Origin::Latest);
        let env = Env::real();
        let count = self.count.unwrap_or(u64::MAX);
        let parts = WantedParts::new(format.parts());
        let fetch = |start, limit| self.fetch(client, &parts, start, limit, format);
        let (mut printed, mut start) = self.begin(fetch, out)?;
        if printed == count {
            return Ok(());
        }

        let mut end = None;
        let mut reported = None;
        let mut stalled_since = None;
        let mut is_waiting = false;
        loop {
            let limit = count - printed;
            let page = fetch(start, limit)?;
            let is_idle = page.items.is_empty() && !page.more;
            for (record, _) in page.items.iter().zip(0..limit) {
                out.write_all(record).map_err(CommandError::Output)?;
                printed += 1;
            }
            out.flush().map_err(CommandError::Output)?;

            let problem = describe(&page.unavailable);
            if problem != reported
                && let Some(problem) = &problem
            {
                output::warn(problem);
            }
            reported = problem;

            if printed == count {
                return Ok(());
            }
            match &reported {
                None if !page.more && !is_following => break,
                Some(problem) if is_idle => {
                    let since = *stalled_since.get_or_insert_with(|| env.now());
                    if !is_following && env.now().saturating_sub(since) >= UNAVAILABLE_WAIT_MAX {
                        let reason = format!("the output is incomplete: {problem}");
                        return Err(CommandError::rejected(reason));
                    }
                    std::thread::sleep(RETRY_PAUSE);
                }
                _ => stalled_since = None,
            }

            if is_following && !page.more && !is_waiting {
                eprintln!("mainstem: waiting for new records; end with Ctrl-C");
                is_waiting = true;
            }
            start = if is_following {
                let wait_ms = is_waiting.then(|| FOLLOW_WAIT_MS.to_string());
                json!({ "cursor": page.next, "wait_ms": wait_ms })
            } else {
                // Reading stops at the end that the first page reported, or a busy topic would
                // never finish.
                json!({ "cursor": page.next, "until": end.get_or_insert(page.tail) })
            };
        }

        if printed == 0 {
            eprintln!("mainstem: no records; try {}", self.advice());
        }
        Ok(())
    }

    /// Prints the last records, if requested. Returns the number of records printed, and the query
    /// parameters for the next page.
    fn begin(
        &self,
        fetch: impl Fn(Value, u64) -> Result<RecordPage<Vec<u8>>, CommandError>,
        out: &mut dyn Write,
    ) -> Result<(u64, Value), CommandError> {
        let wanted = match self.last.map_or(self.from, Begin::Last) {
            Begin::At(from) => {
                let mut start = parameters_of(from);
                if let Some(to) = self.to {
                    origin::set_end(&mut start, from, to)?;
                }
                return Ok((0, start));
            }
            Begin::Last(_) if self.to.is_some() => {
                return Err(CommandError::Usage(
                    "--to cannot be used with --from -N".to_owned(),
                ));
            }
            Begin::Last(wanted) => wanted,
        };

        let records = last::read(wanted, fetch)?;
        let mut printed = 0;
        for record in &records.printed {
            if self.count == Some(printed) {
                break;
            }
            out.write_all(record).map_err(CommandError::Output)?;
            printed += 1;
        }
        out.flush().map_err(CommandError::Output)?;

        // Without --follow, records written after the first page are not printed.
        let until = (!self.follow).then_some(&records.tail);
        Ok((printed, json!({ "cursor": records.tail, "until": until })))
    }

    /// Requests a page, and formats its records.
    fn fetch(
        &self,
        client: &Client,
        parts: &WantedParts,
        mut query: Value,
        limit: u64,
        format: &Format<'_>,
    ) -> Result<RecordPage<Vec<u8>>, CommandError> {
        query["topic"] = json!(self.topic);
        query["filter"] = json!(self.filter);
        query["partition"] = json!(self.partition.map(|index| index.to_string()));
        query["bytes_max"] = json!(format.bytes_max().map(|bytes| bytes.to_string()));

        parts.request(&query, Some(limit), |query| match format {
            Format::Values(values) if parts::has_rows(query) => {
                let rows: RowPage = self.seek_or_read(client, query, format)?;
                rendered(SearchPage::<Row>::from(rows).page, |row| values.render(row))
            }
            _ => rendered(self.seek_or_read(client, query, format)?, |record| {
                format.render(record)
            }),
        })
    }

    /// Requests a page. A time in `--from` is a position, unless `--to` is a time too.
    fn seek_or_read<T: DeserializeOwned>(
        &self,
        client: &Client,
        query: &Value,
        format: &Format<'_>,
    ) -> Result<T, CommandError> {
        let starts_at_time = matches!(self.from, Begin::At(Origin::TimeMs(_)));
        let ends_at_time = matches!(self.to, Some(Origin::TimeMs(_)));
        if starts_at_time && !ends_at_time {
            let mut seeking = query.clone();
            seeking["seek"] = json!("true");
            return self.request(client, &seeking, format);
        }

        self.request(client, query, format)
    }

    fn request<T: DeserializeOwned>(
        &self,
        client: &Client,
        query: &Value,
        format: &Format<'_>,
    ) -> Result<T, CommandError> {
        let path = "/api/v1/records";
        match (&self.decode, format) {
            (Some(encoding), _) => decoding::look_up(client, path, query, encoding),
            (None, Format::Readable { .. }) => decoding::look_up(client, path, query, "auto"),
            (None, _) => client.look_up(path, query),
        }
    }

    fn advice(&self) -> &'static str {
        match (self.from, &self.filter) {
            _ if self.to.is_some() => "an earlier --from, or a later --to",
            (Begin::At(Origin::Earliest) | Begin::Last(_), None) => {
                "--follow, or `mainstem topic produce`"
            }
            (Begin::At(Origin::Earliest) | Begin::Last(_), Some(_)) => {
                "--follow, or `mainstem mqtt publish`"
            }
            _ => "--follow, or an earlier --from",
        }
    }
}
