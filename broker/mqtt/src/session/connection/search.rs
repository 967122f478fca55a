//! Searches the log for a resent QoS 2 publish, in a partition that may have evicted the session's
//! producer state.
//!
//! Such a partition would store the publish again. But the record has the identity in a header, and
//! the intent gives the time from which to search. A partition that has evicted nothing is only
//! asked, and not read. The append carries the offset that the search has reached, and fails with a
//! transient error if an eviction has overtaken the search.

use std::ops::Range;

use mainstem_broker_mqtt_base::PublishError;
use mainstem_log::Doubt;
use mainstem_record::{Offset, PartitionId, TimestampMs};

use super::handle::Session;
use crate::limits::{CLOCK_SKEW_MS_MAX, SEARCH_PAUSE, SEARCH_WAIT};

impl Session {
    /// Whether a QoS 2 publish has arrived before under this packet id, and is not known to be
    /// stored.
    pub(crate) fn is_in_doubt(&self, packet_id: u16) -> bool {
        let state = self.entry.state.lock();
        let known = state.inbound().get(&packet_id);
        known.is_some_and(|known| !known.is_stored)
    }

    /// Returns the part of the log in which an earlier attempt of the QoS 2 publish `packet_id` may
    /// be stored, so that the leader can detect a duplicate.
    pub(crate) fn doubt(&self, packet_id: u16) -> Option<Doubt> {
        let known = self.entry.state.lock().inbound().get(&packet_id).copied()?;
        Some(Doubt {
            since: TimestampMs(known.since_ms?),
            searched_to: known.searched_to,
        })
    }

    /// Searches the log for an earlier attempt of a resent QoS 2 publish that the partition's
    /// producer state may no longer recognise, and marks the publish as stored if the record is
    /// found. The session's later publishes share the search, and an interrupted search continues
    /// where it stopped. A partition other than the `present` one is always searched.
    pub(crate) async fn search_log(
        &self,
        packet_id: u16,
        present: PartitionId,
    ) -> Result<(), PublishError> {
        let known = self.entry.state.lock().inbound().get(&packet_id).copied();
        let Some((id, since_ms, searched_to)) = known
            .and_then(|inbound| Some((inbound.partition?, inbound.since_ms?, inbound.searched_to)))
        else {
            return Ok(());
        };
        if self.connections.core.image().partition(id).is_none() {
            return Ok(());
        }

        let unavailable = || {
            let reason = "failed to search for a resent QoS 2 publish";
            self.connections.publisher.unavailable(id, &reason)
        };
        let evicted = if id == present {
            self.evicted(id, since_ms).await
        } else {
            self.written_since(id, since_ms).await
        };
        let evicted = evicted.ok_or_else(unavailable)?;

        let state = &self.entry.state;
        state.lock().note_searched(id, since_ms, &[], evicted.start);
        let mut from = evicted.start.max(searched_to);
        while from < evicted.end && self.is_in_doubt(packet_id) {
            self.check_owner()?;
            let reading = self.connections.delivery.read_qos2(id, from).await;
            let (found, next) = reading.ok_or_else(unavailable)?;
            state.lock().note_searched(id, since_ms, &found, next);
            from = next;
        }
        Ok(())
    }

    /// Returns the range of a partition's offsets that were written from `since_ms` on, in which to
    /// search for an earlier attempt of a resent QoS 2 publish. Returns `None` if the leader does
    /// not answer.
    async fn written_since(&self, id: PartitionId, since_ms: i64) -> Option<Range<Offset>> {
        let since = TimestampMs(since_ms.saturating_sub(CLOCK_SKEW_MS_MAX));
        let start = self
            .connections
            .core
            .routing
            .leader_arrived_since(id, since)
            .await?;
        Some(start..self.connections.core.routing.leader_end(id).await.ok()?)
    }

    /// Returns the offsets written since `since_ms` whose QoS 2 producer state the partition may
    /// have evicted, and which must therefore be searched for a duplicate. Returns `None` if no
    /// leader answers.
    async fn evicted(&self, id: PartitionId, since_ms: i64) -> Option<Range<Offset>> {
        let core = &self.connections.core;
        let since = TimestampMs(since_ms.saturating_sub(CLOCK_SKEW_MS_MAX));
        let deadline = core.env.now() + SEARCH_WAIT;
        loop {
            let evicted = core.routing.evicted_qos2(id, since).await;
            if evicted.is_some() || core.env.now() >= deadline {
                return evicted;
            }
            core.env.sleep(SEARCH_PAUSE).await;
        }
    }
}
