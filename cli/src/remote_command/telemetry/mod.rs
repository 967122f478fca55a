//! `mainstem topic search`, `mainstem topic plot` and `mainstem mqtt tree`. For all three commands,
//! the node scans the records and returns one bounded page at a time.

mod columns;
mod condition;
mod lines;
mod plot;
mod search;
mod tree;

use std::ops::ControlFlow;

use clap::Args;
use mainstem_admin_types::operator::{Origin, SearchPage, Summary};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use self::condition::Where;
pub(crate) use self::{plot::PlotArguments, search::SearchArguments, tree::TreeArguments};
use super::{
    CommandError, client::Client, decoding, origin, output, parts::WantedParts,
    progress::ProgressLines,
};

const SUMMARY_PATH: &str = "/api/v1/records/summary";
/// `--scan-max` is checked between pages, so pages are small once it is this many records away.
const SCAN_MARGIN: u64 = 500_000;

/// The flags that name the topic, partition or MQTT topic filter to read.
#[derive(Debug, Args)]
struct Source {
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
}

/// The flags that select records by position, text and condition, and that limit the scan.
#[derive(Debug, Args)]
struct Reading {
    /// The first record: earliest, an offset, an age (90s, 1h30m, 7d), a time (local unless it has a
    /// zone), a date in UTC, or @MILLISECONDS since the Unix epoch. A time skips the records whose
    /// timestamp is earlier.
    #[arg(long, value_name = "PLACE", default_value = "earliest", value_parser = origin::parse)]
    from: Origin,
    /// End before this offset, age, time or date, written as for --from. A time selects records by
    /// their timestamps, which may be out of order, so the scan runs to the present end.
    #[arg(long, value_name = "PLACE", value_parser = origin::parse)]
    to: Option<Origin>,
    /// Only records whose value, MQTT topic, key or headers contain this text. Case matters.
    #[arg(long, allow_hyphen_values = true)]
    text: Option<String>,
    /// Only records whose payload meets this condition, such as 'celsius>30 and cells.0.ok=false'.
    /// It may use and, or, not, parentheses and quoted text. If repeated, all conditions must hold.
    #[arg(long = "where", value_name = "CONDITION")]
    conditions: Vec<String>,
    /// The payloads' encoding; `auto` uses the topic's schema, or detects the encoding. A pipe gets
    /// Protobuf and Avro values as JSON only with this flag [default: auto].
    #[arg(long, value_name = "ENCODING", value_parser = ["auto", "json", "cbor", "msgpack"])]
    decode: Option<String>,
    /// Fail once this many records are scanned and more are left.
    #[arg(long, value_name = "N", default_value_t = 10_000_000)]
    scan_max: u64,
}

impl Source {
    fn query(&self) -> Value {
        let partition = self.partition.map(|index| index.to_string());
        json!({ "topic": self.topic, "filter": self.filter, "partition": partition })
    }
}

impl Reading {
    /// Requests one page, with the payloads decoded if they are shown that way.
    fn look_up<T: DeserializeOwned>(
        &self,
        client: &Client,
        path: &str,
        query: &Value,
    ) -> Result<T, CommandError> {
        let shown = self
            .decode
            .as_deref()
            .or(output::has_tables().then_some("auto"));
        match shown {
            Some(encoding) => decoding::look_up(client, path, query, encoding),
            None => client.look_up(path, query),
        }
    }

    /// Fetches all pages of summaries, as [`Self::pages`] does.
    fn summaries(
        &self,
        client: &Client,
        parts: &WantedParts,
        query: Value,
        each: impl FnMut(Vec<Summary>, &mut Value) -> Result<ControlFlow<()>, CommandError>,
    ) -> Result<Value, CommandError> {
        let fetch = |query: &Value| self.look_up(client, SUMMARY_PATH, query);
        self.pages(parts, query, None, fetch, each)
    }

    /// Fetches all pages up to `--to` or the current end, each with at most `limit` records. `each`
    /// receives the items of each page, and may change the query for the next page.
    ///
    /// Returns the cursor of the end. A query that has this cursor as `until` reads the same records
    /// again, without repeating the warnings.
    fn pages<T>(
        &self,
        parts: &WantedParts,
        mut query: Value,
        limit: Option<u64>,
        fetch: impl Fn(&Value) -> Result<SearchPage<T>, CommandError>,
        mut each: impl FnMut(Vec<T>, &mut Value) -> Result<ControlFlow<()>, CommandError>,
    ) -> Result<Value, CommandError> {
        let (start, place) = match self.from {
            Origin::Earliest => ("from", "earliest".to_owned()),
            Origin::Latest => ("from", "latest".to_owned()),
            Origin::Offset(offset) => ("offset", offset.to_string()),
            Origin::TimeMs(time_ms) => ("time_ms", time_ms.to_string()),
        };
        query[start] = json!(place);
        let is_first_pass = query["until"].is_null();
        if is_first_pass && let Some(to) = self.to {
            origin::set_end(&mut query, self.from, to)?;
        }

        query["text"] = json!(self.text);
        let mut condition = Where::of(&self.conditions)?;
        query["where"] = json!(condition.as_ref().map(|condition| &condition.text));
        query["decode"] = json!("auto");

        let mut scanned = 0_u64;
        let mut progress = ProgressLines::new();
        loop {
            if self.scan_max.saturating_sub(scanned) < SCAN_MARGIN {
                parts.clear();
            }
            let found = parts.request(&query, limit, &fetch)?;
            let page = found.page;
            if query["until"].is_null() {
                query["until"] = json!(page.tail);
            }
            if let Some(condition) = &mut condition
                && let Some(report) = found.condition
            {
                condition.add(report);
            }

            let has_enough = each(page.items, &mut query)?.is_break();
            if is_first_pass
                && (has_enough || !page.more)
                && let Some(condition) = &condition
            {
                condition.warn_of_absent_fields();
            }
            if has_enough {
                return Ok(query["until"].take());
            }

            scanned = scanned.saturating_add(page.scanned);
            if !page.more {
                let end = query["until"].take();
                return page.unavailable.first().map_or(Ok(end), |one| {
                    Err(CommandError::rejected(format!(
                        "the result is incomplete: cannot read {}-{}: {}",
                        one.topic, one.partition, one.error
                    )))
                });
            }

            let state = format!("scanned {scanned} records, about {} left", page.remaining);
            if scanned >= self.scan_max {
                return Err(CommandError::rejected(format!(
                    "the result is incomplete: {state}; raise --scan-max, or give a later --from"
                )));
            }
            progress.show(|| state);

            if let Some(parameters) = query.as_object_mut() {
                parameters
                    .retain(|name, _| ![start, "to_offset", "to_time_ms"].contains(&name.as_str()));
            }
            query["cursor"] = json!(page.next);
        }
    }
}
