//! Reads the last records of a topic or filter. The records are fetched newest first, and buffered
//! so that the command can print oldest first.

use std::time::Duration;

use mainstem_admin_types::operator::{Origin, RecordPage};
use mainstem_env::Env;
use serde_json::{Value, json};

use super::consume::{RETRY_PAUSE, UNAVAILABLE_WAIT_MAX, describe};
use crate::remote_command::{CommandError, origin};

/// The maximum number of buffered records. `BYTES_MAX` limits the buffered output.
const RECORDS_MAX: usize = 100_000;
const BYTES_MAX: usize = 256 << 20;

/// The value of `--from`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Begin {
    At(Origin),
    /// The given number of records before the end.
    Last(usize),
}

pub(super) struct LastRecords {
    /// The formatted records, oldest first.
    pub(super) printed: Vec<Vec<u8>>,
    /// The cursor that continues after the newest record.
    pub(super) tail: String,
}

/// Parses the value of `--last` for clap.
pub(super) fn parse_count(text: &str) -> Result<usize, String> {
    text.parse::<usize>()
        .ok()
        .filter(|count| (1..=RECORDS_MAX).contains(count))
        .ok_or_else(|| format!("expected a number of records from 1 to {RECORDS_MAX}"))
}

/// Parses the value of `--from` for clap.
pub(super) fn parse_begin(text: &str) -> Result<Begin, String> {
    match text.strip_prefix('-') {
        Some(count) => parse_count(count).map(Begin::Last),
        None => origin::parse(text).map(Begin::At).map_err(str::to_owned),
    }
}

/// Reads the last `count` records. `fetch` takes a page's start parameters and limit, and returns
/// the formatted records.
pub(super) fn read(
    count: usize,
    fetch: impl Fn(Value, u64) -> Result<RecordPage<Vec<u8>>, CommandError>,
) -> Result<LastRecords, CommandError> {
    let env = Env::real();
    let mut stalled_since = None::<Duration>;
    let mut start = json!({ "direction": "backward" });
    let mut printed = Vec::new();
    let mut bytes = 0;
    let mut tail = None;

    loop {
        let limit = count - printed.len();
        let page = fetch(start.clone(), limit as u64)?;
        // An unavailable partition may hold newer records than this page, so the page is requested
        // again.
        if let Some(problem) = describe(&page.unavailable) {
            let since = *stalled_since.get_or_insert_with(|| env.now());
            if env.now().saturating_sub(since) >= UNAVAILABLE_WAIT_MAX {
                let reason = format!("the last records are unknown: {problem}");
                return Err(CommandError::rejected(reason));
            }
            std::thread::sleep(RETRY_PAUSE);
            continue;
        }
        stalled_since = None;

        for text in page.items.into_iter().take(limit) {
            bytes += text.len();
            printed.push(text);
        }
        if bytes > BYTES_MAX {
            return Err(CommandError::rejected(format!(
                "the last {count} records take more than {} MiB; ask for fewer, or give --from a time",
                BYTES_MAX >> 20
            )));
        }

        // The first page fixes the end from which all pages count back.
        let end = tail.take().unwrap_or(page.tail);
        if printed.len() == count || !page.more {
            printed.reverse();
            return Ok(LastRecords { printed, tail: end });
        }
        tail = Some(end);
        start = json!({ "cursor": page.next });
    }
}
