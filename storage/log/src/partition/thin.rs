//! The calls that remove MQTT records of QoS 0 from sealed segments.

use mainstem_env::BoxFuture;
use mainstem_record::SegmentId;

use super::Partition;
use crate::compaction::{self, CompactError, Expendable, Replacement, Thinned};

impl Partition {
    /// Reads a segment, and returns what [`Partition::thin`] would make of it. Returns `None` if the
    /// segment is not sealed and held here.
    ///
    /// # Errors
    /// [`CompactError`].
    pub fn measure_thinning(
        &self,
        segment: SegmentId,
        expendable: Expendable,
        bytes_max: u64,
    ) -> BoxFuture<'_, Result<Option<Thinned>, CompactError>> {
        let shared = &self.inner.shared;
        let tools = &self.inner.tools;
        Box::pin(compaction::measure_thinning(
            shared, tools, segment, expendable, bytes_max,
        ))
    }

    /// Rewrites the adjacent segments `old` as one, without as many of their oldest `expendable` records
    /// as fit in `bytes_max`. Returns `None` if a segment is not sealed and held here, or lacks its
    /// index file. Must not run during another rewrite of the partition.
    ///
    /// # Errors
    /// [`CompactError`].
    pub fn thin<'a>(
        &'a self,
        old: &'a [SegmentId],
        new: SegmentId,
        expendable: Expendable,
        bytes_max: u64,
    ) -> BoxFuture<'a, Result<Option<Replacement>, CompactError>> {
        let shared = &self.inner.shared;
        let tools = &self.inner.tools;
        Box::pin(compaction::thin(
            shared, tools, old, new, expendable, bytes_max,
        ))
    }
}
