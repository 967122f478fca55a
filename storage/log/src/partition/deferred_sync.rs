//! The calls by which the log's owner lets a partition show records before they are synced.

use mainstem_record::{Offset, SegmentId};

use super::Partition;
use crate::{error::PartitionError, shard::inbox::Control};

impl Partition {
    /// Exempts the MQTT records with [`crate::Ack::None`] or [`crate::Ack::Readable`] from
    /// [`crate::Flush::Always`], while this log commits alone. They are readable at once, and are
    /// synced within five seconds.
    ///
    /// `reserved` names the active segment, and the offset below which the exemption holds. The
    /// owner must have stored that offset durably, and must pass it to [`Partition::skip_to`] after
    /// a power cut. The log asks for more with [`crate::LogEvent::OffsetsWanted`]. `None` ends the
    /// exemption.
    pub async fn defer_syncs(&self, reserved: Option<(SegmentId, Offset)>) {
        // A removed or closed partition takes no appends.
        let _ = self.ask(|reply| Control::DeferSyncs(reserved, reply)).await;
    }

    /// Durably moves the log end up to `end` with a batch that has no records. That batch must stay
    /// the last one of its segment.
    ///
    /// # Errors
    /// [`PartitionError`].
    pub async fn skip_to(&self, end: Offset) -> Result<(), PartitionError> {
        self.ask(|reply| Control::SkipTo(end, reply))
            .await?
            .map(drop)
    }
}
