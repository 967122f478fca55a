//! The end of a range of records.
//!
//! Producers choose the timestamps, so a record of a range of time can follow any number of later
//! ones. Such a range therefore runs to the present end of each partition, and selects its records
//! by their timestamps.

use std::{ops::Range, sync::Arc};

use mainstem_broker_core::{Caller, query::common::Error};

use super::{Cursor, Direction, Operator, Origin, Probe, ReadRecords};

/// The character between an end's cursor and its time. No cursor contains this character.
const TIME_MARK: char = '~';

/// A decoded [`ReadRecords::until`].
pub(super) struct RangeEnd {
    pub(super) cursor: Cursor,
    /// The timestamps that the range selects. `None` unless the range ends at a time.
    pub(super) times_ms: Option<Range<i64>>,
}

impl RangeEnd {
    pub(super) fn decode(text: &str, start: Origin) -> Result<Self, Error> {
        let from_ms = match start {
            Origin::TimeMs(time_ms) => time_ms,
            _ => i64::MIN,
        };
        let timed = text
            .split_once(TIME_MARK)
            .and_then(|(cursor, time)| Some((cursor, time.parse::<i64>().ok()?)));
        Ok(Self {
            cursor: Cursor::decode(timed.map_or(text, |(cursor, _)| cursor))?,
            times_ms: timed.map(|(_, to_ms)| from_ms..to_ms),
        })
    }
}

impl Operator {
    /// Returns the cursor at `end` in the partitions that `read` selects, for
    /// [`ReadRecords::until`].
    ///
    /// # Errors
    /// As [`Self::records`], or [`Error::Unavailable`] if a partition's leader does not answer.
    pub async fn cursor_at(
        &self,
        caller: &Caller,
        read: &ReadRecords,
        end: Origin,
    ) -> Result<String, Error> {
        let probe = Arc::new(Probe::new(&read.search, None)?);
        let viewers = self.viewers(caller, read, &probe).await?;
        let ids: Vec<_> = viewers.iter().map(|viewer| viewer.id).collect();
        let mut cursor = Cursor::new(Direction::Forward, end, &ids);
        let ends = self.ends(ids).await;
        for viewer in &viewers {
            let Some(bounds) = ends.get(&viewer.id) else {
                return Err(Error::Unavailable(format!(
                    "failed to find the end of the range in {}-{}: try again",
                    viewer.topic.name, viewer.id.index.0
                )));
            };
            let offset = bounds.place(end, bounds.stable);
            cursor.advance(viewer.id, offset.unwrap_or(bounds.stable));
        }
        Ok(match end {
            Origin::TimeMs(time_ms) => format!("{}{TIME_MARK}{time_ms}", cursor.encode()),
            _ => cursor.encode(),
        })
    }
}
