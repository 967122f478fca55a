//! A stored position that passes an unsent message loses that message for good. So every build
//! compares a record with the inbox before the record is stored (I-MQTT-1, I-MQTT-13).
//!
//! No check compares a position with the log or with an earlier position. Restores, truncations and
//! lagging replicas make both comparisons fail for correct sessions. A session that was just loaded
//! has sorted positions and no unsent message, so it passes whatever its records hold.

use mainstem_record::{Offset, PartitionId};

use super::{Inbox, delivery::Origin};
use crate::session::records::OutboundRecord;

/// The reason why a session's positions must not be stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Violation {
    #[error("an unsent message is missing from the queue")]
    MissingMessage,
    #[error("the positions are unsorted or name a partition twice")]
    UnsortedPositions,
    #[error("a position passes an unsent message")]
    PassedMessage,
    #[error("the progress record would advance a partition in which the session lags")]
    MissingException,
}

impl Inbox {
    /// Returns the unsent QoS 1 and 2 records of the plain subscriptions.
    pub(crate) fn counted(&self) -> impl Iterator<Item = (PartitionId, Offset)> {
        let handed = self
            .handed
            .iter()
            .filter(|token| matches!(token.origin, Origin::OwnFollower))
            .map(|token| (token.partition, token.offset));
        self.own.queue.counted().chain(handed)
    }

    /// Checks that the inbox still has every unsent message that the follower has passed.
    pub(crate) fn check_queue(&self) -> Result<(), Violation> {
        let expected = self.own.queue.unsent_count();
        if expected > 0 && self.counted().count() < expected {
            return Err(Violation::MissingMessage);
        }
        Ok(())
    }

    /// Checks that no position passes a message that was `unsent` when the connection ended.
    pub(crate) fn check_detached(&self, unsent: &[(PartitionId, Offset)]) -> Result<(), Violation> {
        let follower = &self.own.follower;
        if unsent
            .iter()
            .any(|(id, offset)| follower.position(*id) > Some(*offset))
        {
            return Err(Violation::PassedMessage);
        }
        Ok(())
    }

    /// Checks a full or amending record. The cost grows only with the record and the queue.
    pub(crate) fn check(&self, record: &OutboundRecord) -> Result<(), Violation> {
        self.check_queue()?;

        let replays = record.replays.iter().map(|replay| &replay.positions);
        let mut lists = replays.chain([&record.feeds]);
        if !lists.all(|list| list.is_sorted_by(|one, next| one.0 < next.0)) {
            return Err(Violation::UnsortedPositions);
        }

        // Messages stay queued after an UNSUBSCRIBE or a topic's deletion has dropped the position.
        let is_passed = |(id, offset)| match record.feeds.binary_search_by_key(&id, |feed| feed.0) {
            Ok(place) => record.feeds[place].1 > offset,
            Err(_) => self.own.follower.position(id).is_some(),
        };
        if self.counted().any(is_passed) {
            return Err(Violation::PassedMessage);
        }

        if let Some(progress) = &record.progress {
            let unsent = self.counted().map(|(id, _)| id);
            let mut lagging = self.own.follower.off_tail().chain(unsent);
            if lagging.any(|id| progress.excepted.binary_search(&id).is_err()) {
                return Err(Violation::MissingException);
            }
        }
        Ok(())
    }

    /// Plants the fault of an inbox that loses the messages that it has handed out.
    #[cfg(test)]
    pub(crate) fn lose_handed(&mut self) {
        self.handed.clear();
    }
}
