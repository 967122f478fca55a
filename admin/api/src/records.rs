//! The routes under `/records`.

use std::time::Duration;

use axum::response::Response;
use mainstem_admin_operator::is_backward;
use mainstem_admin_types::{
    common::PAGE_ITEMS_DEFAULT,
    operator::{
        Encoding, FIELDS_MAX, Grouping, Origin, Parts, RECORDS_PAGE_MAX, ReadRecords, Record,
        Search, SearchPage, Selector, Start, WAIT_MS_MAX,
    },
    rows::{Row, RowPage},
};
use serde::Deserialize;

use super::{
    all_fields,
    call::Call,
    query::parsed,
    reply::{Rejection, Reply, as_compact_json, as_json},
};

/// The maximum size of a read's parameters, which fits two cursors with the maximum number of
/// partitions.
const QUERY_BYTES_MAX: usize = 4 << 20;
/// The shortest pause between two polls of the log ends while a read waits.
const POLL_PAUSE: Duration = Duration::from_millis(100);
/// The minimum ratio of a pause to the poll before it, so that a wide filter takes little of a
/// core.
const REST_FACTOR: u32 = 4;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Query {
    topic: Option<String>,
    partition: Option<String>,
    filter: Option<String>,
    direction: Option<String>,
    from: Option<String>,
    offset: Option<String>,
    time_ms: Option<String>,
    seek: Option<String>,
    cursor: Option<String>,
    until: Option<String>,
    to_offset: Option<String>,
    to_time_ms: Option<String>,
    limit: Option<String>,
    wait_ms: Option<String>,
    bytes_max: Option<String>,
    text: Option<String>,
    #[serde(rename = "where")]
    condition: Option<String>,
    fields: Option<String>,
    all_fields: Option<String>,
    decode: Option<String>,
    client_id: Option<String>,
    parts: Option<String>,
    // Only a summary takes the next three parameters.
    field: Option<String>,
    step_ms: Option<String>,
    merged: Option<String>,
}

fn invalid<T>(text: &str) -> Result<T, Rejection> {
    Err(Rejection::Invalid(text.to_owned()))
}

fn number(name: &str, text: Option<String>) -> Result<Option<i64>, Rejection> {
    match parsed::<i64>(name, text)? {
        Some(..0) => invalid(&format!("{name} must not be negative")),
        number => Ok(number),
    }
}

/// Makes `read` stop at `end`, if that is given. Returns the cursor of the end, which becomes the
/// page's `tail`, so that later pages need not locate the end again.
async fn stop_at(
    call: &Call,
    read: &mut ReadRecords,
    end: Option<Origin>,
) -> Result<Option<String>, Rejection> {
    let Some(end) = end else {
        return Ok(None);
    };
    if is_backward(&read.start) {
        return invalid("only a forward read takes to_offset or to_time_ms");
    }
    let operator = call.operator()?;
    read.until = Some(Box::pin(operator.cursor_at(&call.caller, read, end)).await?);
    Ok(read.until.clone())
}

impl Query {
    fn end(&mut self) -> Result<Option<Origin>, Rejection> {
        let offset = number("to_offset", self.to_offset.take())?.map(Origin::Offset);
        let time = number("to_time_ms", self.to_time_ms.take())?.map(Origin::TimeMs);
        match (offset, time, self.until.as_ref().or(self.wait_ms.as_ref())) {
            (None, None, _) => Ok(None),
            (end, None, None) | (None, end, None) => Ok(end),
            _ => invalid("give only one of to_offset, to_time_ms, until and wait_ms"),
        }
    }

    fn start(&mut self) -> Result<Start, Rejection> {
        let offset = number("offset", self.offset.take())?;
        let time_ms = number("time_ms", self.time_ms.take())?;
        let origin = match (self.from.as_deref(), offset, time_ms) {
            (None, None, None) => None,
            (Some("earliest"), None, None) => Some(Origin::Earliest),
            (Some("latest"), None, None) => Some(Origin::Latest),
            (Some(_), None, None) => return invalid("from must be earliest or latest"),
            (None, Some(offset), None) => Some(Origin::Offset(offset)),
            (None, None, Some(time_ms)) => Some(Origin::TimeMs(time_ms)),
            _ => return invalid("give only one of from, offset and time_ms"),
        };
        match (self.cursor.take(), self.direction.as_deref()) {
            (Some(cursor), None) if origin.is_none() => Ok(Start::Cursor(cursor)),
            (Some(_), _) => invalid("a cursor takes no direction, from, offset or time_ms"),
            (None, None | Some("forward")) => {
                Ok(Start::Forward(origin.unwrap_or(Origin::Earliest)))
            }
            (None, Some("backward")) => Ok(Start::Backward(origin.unwrap_or(Origin::Latest))),
            (None, Some(_)) => invalid("direction must be forward or backward"),
        }
    }

    fn into_read(mut self) -> Result<(ReadRecords, Duration), Rejection> {
        let start = self.start()?;
        let selector = match (
            self.topic,
            parsed("partition", self.partition)?,
            self.filter,
        ) {
            (Some(topic), partition, None) => Selector::Topic(topic, partition),
            (None, None, Some(filter)) => Selector::Filter(filter),
            (None, Some(_), Some(_)) => return invalid("a partition needs a topic, not a filter"),
            _ => return invalid("give either a topic or a filter"),
        };

        let wait_ms = parsed("wait_ms", self.wait_ms)?.unwrap_or(0);
        if wait_ms > WAIT_MS_MAX {
            return invalid(&format!("wait_ms must be at most {WAIT_MS_MAX}"));
        }

        // One path above the limit is enough for the search to be rejected.
        let paths = self
            .fields
            .iter()
            .flat_map(|list| list.split(','))
            .take(FIELDS_MAX + 1)
            .map(|path| path.trim().to_owned());
        let search = Search {
            text: self.text,
            publisher: self.client_id,
            is_seek: parsed("seek", self.seek)?.unwrap_or(false),
            condition: self.condition,
            fields: paths.collect(),
            decode: parsed("decode", self.decode)?,
            parts: parsed("parts", self.parts)?,
        };
        let default_limit = search.parts.map_or(PAGE_ITEMS_DEFAULT, |_| usize::MAX);
        let read = ReadRecords {
            selector,
            start,
            until: self.until,
            limit: parsed("limit", self.limit)?.unwrap_or(default_limit),
            bytes_max: parsed("bytes_max", self.bytes_max)?.unwrap_or(usize::MAX),
            search,
        };

        if (wait_ms > 0 || read.until.is_some()) && is_backward(&read.start) {
            return invalid("only a forward read takes wait_ms or until");
        }
        if wait_ms > 0 && read.until.is_some() {
            return invalid("give only one of wait_ms and until");
        }

        Ok((read, Duration::from_millis(wait_ms)))
    }
}

/// Renders a page. With `fields_encoding`, each record also gets all fields of its payload.
fn render(
    found: SearchPage<Record>,
    parts: Option<Parts>,
    fields_encoding: Option<Encoding>,
) -> Response {
    match (parts, fields_encoding) {
        (None, None) => as_json(&found),
        (None, Some(encoding)) => as_json(&all_fields::add(found, encoding)),
        (Some(Parts::ALL), None) => as_compact_json(&found),
        (Some(Parts::ALL), Some(encoding)) => as_compact_json(&all_fields::add(found, encoding)),
        (Some(parts), _) => {
            let rows = found.map(|record| {
                let fields =
                    fields_encoding.and_then(|encoding| all_fields::fields_of(&record, encoding));
                Row::new(record, fields, parts)
            });
            as_compact_json(&RowPage::from(rows))
        }
    }
}

pub(super) async fn read(mut call: Call) -> Reply {
    let mut query: Query = call.parameters_within(QUERY_BYTES_MAX).await?;
    if query.field.is_some() || query.step_ms.is_some() || query.merged.is_some() {
        return invalid("only a summary takes field, step_ms or merged");
    }

    let has_all_fields = parsed("all_fields", query.all_fields.take())?.unwrap_or(false);
    if has_all_fields && query.bytes_max.is_some() {
        return invalid("give only one of all_fields and bytes_max");
    }

    if query.parts.is_some() && query.bytes_max.is_some() {
        return invalid("give only one of parts and bytes_max");
    }

    let end = query.end()?;
    let (mut read, wait) = query.into_read()?;
    let parts = read.search.parts;
    if has_all_fields && parts.is_some() {
        // The paths of a payload's fields can be far larger than the payload.
        read.limit = read.limit.min(RECORDS_PAGE_MAX);
    }
    if has_all_fields && matches!(read.search.decode, None | Some(Encoding::Auto)) {
        read.search.decode = Some(Encoding::All);
    }
    let fields_encoding = if has_all_fields {
        read.search.decode
    } else {
        None
    };
    let tail = stop_at(&call, &mut read, end).await?;

    let operator = call.operator()?;
    let env = call.env().clone();
    let deadline = env.now() + wait;
    loop {
        let began = env.now();
        let reading = operator.search_records(&call.caller, &read);
        let mut found = Box::pin(reading).await?;

        let left = deadline.saturating_sub(env.now());
        let pause = POLL_PAUSE.max((env.now() - began) * REST_FACTOR).min(left);
        let is_idle = found.page.items.is_empty() && !found.page.more && !left.is_zero();
        if !is_idle || !call.pause(pause).await? {
            found.page.tail = tail.unwrap_or(found.page.tail);
            return call
                .blocking(move || render(found, parts, fields_encoding))
                .await;
        }

        read.start = Start::Cursor(found.page.next);
    }
}

pub(super) async fn summary(mut call: Call) -> Reply {
    let mut query: Query = call.parameters_within(QUERY_BYTES_MAX).await?;
    let unused = [
        &query.direction,
        &query.limit,
        &query.wait_ms,
        &query.bytes_max,
        &query.fields,
        &query.all_fields,
        &query.seek,
    ];
    if unused.iter().any(|given| given.is_some()) {
        return invalid(
            "a summary takes no direction, limit, wait_ms, bytes_max, fields, all_fields or seek",
        );
    }

    let grouping = Grouping {
        field: query.field.take(),
        step_ms: parsed("step_ms", query.step_ms.take())?,
        is_merged: parsed("merged", query.merged.take())?.unwrap_or(false),
        is_by_arrival: false,
    };
    let end = query.end()?;
    let (mut read, _) = query.into_read()?;
    let render = match read.search.parts {
        None => as_json,
        Some(Parts::ALL) => as_compact_json,
        Some(_) => return invalid("a summary takes only parts=all"),
    };
    let tail = stop_at(&call, &mut read, end).await?;

    let operator = call.operator()?;
    let mut found = Box::pin(operator.search_summaries(&call.caller, &read, grouping)).await?;
    found.page.tail = tail.unwrap_or(found.page.tail);
    call.blocking(move || render(&found)).await
}

pub(super) async fn produce(mut call: Call) -> Reply {
    let operator = call.operator()?;
    let request = call.published(0).await?;
    let produced = Box::pin(operator.produce(&call.caller, request));
    Ok(as_json(&produced.await?))
}
