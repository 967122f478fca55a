//! The end of a range of records, and the timestamps that the range selects.
//!
//! Producers choose the timestamps, so a record of a range of time can follow any number of later
//! ones, and an earlier record can follow the first one of the range. Such a range therefore runs to
//! the present end of each partition, and selects its records by their timestamps.

use std::{ops::Range, sync::Arc};

use mainstem_admin_types::common::Error;
use mainstem_broker_core::Caller;

use super::{Cursor, Direction, Operator, Origin, Probe, ReadRecords};

/// The character between an end's cursor and its time. No cursor contains this character.
const TIME_MARK: char = '~';

/// A decoded [`ReadRecords::until`].
pub(super) struct RangeEnd {
    pub(super) cursor: Cursor,
    /// The first timestamp after the range. `None` unless the range ends at a time.
    to_ms: Option<i64>,
}

/// Returns the timestamps that a read from `start` to `end` selects, or `None` for all timestamps.
pub(super) fn selected_times_ms(
    start: &Cursor,
    end: Option<&RangeEnd>,
    is_seek: bool,
) -> Option<Range<i64>> {
    let from_ms = match (start.direction, start.origin) {
        (Direction::Forward, Origin::TimeMs(time_ms)) if !is_seek => Some(time_ms),
        _ => None,
    };
    let to_ms = end.and_then(|end| end.to_ms);
    if from_ms.is_none() && to_ms.is_none() {
        return None;
    }

    Some(from_ms.unwrap_or(i64::MIN)..to_ms.unwrap_or(i64::MAX))
}

impl RangeEnd {
    pub(super) fn decode(text: &str) -> Result<Self, Error> {
        let timed = text
            .split_once(TIME_MARK)
            .and_then(|(cursor, time)| Some((cursor, time.parse::<i64>().ok()?)));
        Ok(Self {
            cursor: Cursor::decode(timed.map_or(text, |(cursor, _)| cursor))?,
            to_ms: timed.map(|(_, to_ms)| to_ms),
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
