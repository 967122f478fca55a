//! Detects segment files that were deleted while the node runs. Without this check, the node would
//! keep using the open files, and only the next start would notice the loss.

use std::sync::Arc;

use crate::{
    event::LogEvent, integrity::damage::DamageKind, log::Log, partition::Partition,
    segment::Segment,
};

impl Log {
    /// Checks that the files of all segments exist, and returns the number newly found missing.
    /// Each is logged, counted and reported as [`LogEvent::SegmentDamaged`].
    pub(super) async fn find_missing_files(&self) -> usize {
        let mut partitions = self.partitions();
        partitions.sort_unstable_by_key(Partition::id);
        let mut found = 0;
        for partition in partitions {
            let segments = partition.shared().chain.read().clone();
            let fs = self.tools().env.fs.clone();
            let look = move || {
                let is_gone = |segment: &Arc<Segment>| {
                    segment.held && fs.exists(&segment.path).is_ok_and(|is_there| !is_there)
                };
                segments.into_iter().filter(is_gone).collect::<Vec<_>>()
            };
            let env = &self.tools().env;
            let Some(gone) = env.blocking("log-scrub", look).await else {
                return found;
            };
            for segment in gone {
                found += usize::from(self.note_missing(&partition, &segment));
            }
        }
        found
    }

    /// Reports a segment whose file is missing, and returns true, unless the loss is known or
    /// expected.
    fn note_missing(&self, partition: &Partition, segment: &Arc<Segment>) -> bool {
        let id = partition.id();
        let tools = self.tools();
        // The segment may have been dropped, replaced or removed with the partition during the
        // check.
        if segment.is_dropped() || !partition.shared().has_segment(segment.id) {
            return false;
        }
        if !tools.damages.note(id, segment, DamageKind::Missing) {
            return false;
        }

        let end = segment.end().unwrap_or(partition.ends().log_end);
        tracing::error!(
            partition = %segment.partition, path = %segment.path.display(), base = segment.base.0,
            end = end.0,
            "segment file is missing"
        );
        self.send_event(LogEvent::SegmentDamaged {
            partition: id,
            segment: segment.id,
            path: segment.path.clone(),
            position: 0,
            offsets: (segment.base, end),
        });
        true
    }
}
