//! Converts the end of a range of records, such as a time, to an offset in each partition.
//!
//! The end is located as a start is. So two ranges that meet at a time contain each record exactly
//! once, even if the timestamps are out of order.

use std::sync::Arc;

use futures_util::{StreamExt as _, stream};
use mainstem_broker_core::{Caller, query::common::Error};

use super::{CONCURRENCY, Cursor, Direction, Operator, Origin, Probe, ReadRecords, SCAN_WAIT};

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
        let mut lookups = Vec::new();
        for viewer in &viewers {
            let operator = self.clone();
            let id = viewer.id;
            let bounds = ends.get(&id).copied();
            lookups.push(async move {
                let bounds = bounds?;
                let locating = operator.locate(id, bounds, end, bounds.stable);
                operator
                    .core()
                    .env
                    .timeout(SCAN_WAIT, locating)
                    .await
                    .ok()?
            });
        }
        let mut offsets = stream::iter(lookups).buffered(CONCURRENCY);
        for viewer in &viewers {
            let Some(offset) = offsets.next().await.flatten() else {
                return Err(Error::Unavailable(format!(
                    "failed to find the end of the range in {}-{}: try again",
                    viewer.topic.name, viewer.id.index.0
                )));
            };
            cursor.advance(viewer.id, offset);
        }
        Ok(cursor.encode())
    }
}
