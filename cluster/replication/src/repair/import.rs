//! Imports the first copy of a restored segment from a backup.

use std::time::Duration;

use bytes::Bytes;
use mainstem_log::PartitionError;
use mainstem_metadata::SegmentRecord;
use mainstem_record::PartitionId;

use super::{Repair, RepairHost, digest_of, tail::FetchGuard};

/// The pause while the partition is being opened, or while the worker searches for the segment.
const PAUSE: Duration = Duration::from_millis(20);
/// The maximum total time of these pauses.
const WAIT_MAX: Duration = Duration::from_secs(60);

impl<H: RepairHost> Repair<H> {
    /// Stores the batches of a sealed segment durably, unless this node already holds the segment.
    pub(crate) async fn import(
        &self,
        id: PartitionId,
        sealed: &SegmentRecord,
        batches: Bytes,
    ) -> Result<(), PartitionError> {
        let inner = &*self.inner;
        let deadline = inner.env.now() + WAIT_MAX;
        while inner.env.now() < deadline {
            if let Some(log) = inner.host.log(id)
                && let Some(_fetch_guard) = FetchGuard::take(inner, sealed.id)
            {
                if log
                    .segments()
                    .iter()
                    .any(|local| local.id == sealed.id && local.held)
                {
                    return Ok(());
                }
                let digest = sealed.digest.map(digest_of);
                return log.import(sealed.id, digest, batches).await;
            }
            inner.env.sleep(PAUSE).await;
        }
        Err(PartitionError::CannotCopy(sealed.id))
    }
}
