//! Where a new subscription begins in each partition.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use mainstem_broker_core::{
    ErrorCode,
    routing::{Leader, Reader},
};
use mainstem_metadata::{Image, Topic};
use mainstem_record::{Offset, PartitionId};

use super::State;
use crate::{PublishError, delivery::partitions_of, hub::Hub};

impl State {
    /// `starts`, or those of the last new subscription if no partition has moved since.
    pub(super) fn share_starts(
        &mut self,
        starts: Arc<[(PartitionId, Offset)]>,
    ) -> Arc<[(PartitionId, Offset)]> {
        let last = self.last_starts.as_ref().and_then(Weak::upgrade);
        let starts = last.filter(|last| *last == starts).unwrap_or(starts);
        self.last_starts = Some(Arc::downgrade(&starts));
        starts
    }
}

impl Hub {
    /// The present ends of the partitions that a filter may match, exposed or not: what is below is
    /// not part of a subscription that is made now.
    pub(crate) async fn starts(
        &self,
        image: &Image,
        filter: &str,
    ) -> Result<Arc<[(PartitionId, Offset)]>, PublishError> {
        let mut starts: BTreeMap<PartitionId, Offset> = BTreeMap::new();
        let mut may_ask = true;
        let relevant =
            |topic: &&Arc<Topic>| !topic.internal && self.is_relevant(image, filter, topic);
        for topic in image.topics_by_id.values().filter(relevant) {
            starts.extend(self.ends_of(topic, &mut may_ask).await?);
        }
        Ok(starts.into_iter().collect())
    }

    /// The present ends of a topic's partitions; see [`Hub::present_end`].
    pub(super) async fn ends_of(
        &self,
        topic: &Topic,
        may_ask: &mut bool,
    ) -> Result<Vec<(PartitionId, Offset)>, PublishError> {
        let mut ends = Vec::new();
        for id in partitions_of(topic) {
            match self.core.reader_when_open(id).await {
                Ok(partition) => {
                    let end = self.present_end(id, &partition, may_ask).await;
                    ends.push((id, self.retained.start_of(topic, id, end).await));
                }
                // A partition whose end is not known would be taken for one that is made later,
                // and be given from its beginning.
                Err(code @ ErrorCode::LeaderNotAvailable) => {
                    return Err(self.publisher.unavailable(id, &code));
                }
                Err(_) => {}
            }
        }
        Ok(ends)
    }

    /// Where a subscription begins that is made now: above all that was acknowledged before. An in-sync
    /// replica has all of that, so the leader is asked only if it has records that it does not know to
    /// be committed, or if there is no such replica here.
    /// Once a leader has not answered, none is asked any more: a client waits for this.
    async fn present_end(&self, id: PartitionId, reader: &Reader, may_ask: &mut bool) -> Offset {
        let ends = reader.ends();
        // What is retained is known here earlier; or the log has lost its end since.
        let passed = self.retained.passed(id);
        let is_in_sync = reader.local().is_some() && !reader.is_catching_up();
        let may_lag = !is_in_sync || (ends.log_end > ends.committed_end && !self.core.leads(id));
        // What is retained and not known here must not be skipped, too.
        let may_lag = may_lag && !self.retained.is_any_silent();
        if passed <= ends.committed_end && !may_lag {
            return ends.committed_end;
        }
        let mut limit = ends.log_end;
        if *may_ask {
            match self.core.leader_end(id).await {
                Ok(end) if may_lag => return end.max(ends.committed_end),
                Ok(end) => limit = end,
                Err(_) => *may_ask = !matches!(self.core.leader(id), Leader::At(_)),
            }
        }
        ends.committed_end.max(passed.min(limit))
    }
}
