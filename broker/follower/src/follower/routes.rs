//! Holds a partition back at a change of the MQTT routes, until the follower has passed the records
//! that precede the change in other partitions (I-MQTT-9).

use std::ops::Range;

use mainstem_broker_mapping::Handovers;
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId};

use super::{LogFollower, NO_END, StartAt};

impl LogFollower {
    /// The offset from which a partition has to wait for other partitions (I-MQTT-9).
    pub(super) fn route_limit(&mut self, image: &Image, partition: PartitionId) -> Offset {
        let limit = self.handovers(image).and_then(|all| all.limit(partition));
        limit.unwrap_or(NO_END)
    }

    /// The changes of the routes that the follower has not passed.
    pub(super) fn handovers<'i>(&mut self, image: &'i Image) -> Option<Handovers<'i>> {
        let version = image.mqtt_routes.version();
        if self.passed_routes == version || !self.follows_routes {
            return None;
        }

        let handovers = Handovers::new(image, |partition| self.unread(partition));
        if handovers.is_none() {
            self.passed_routes = version;
        }
        handovers
    }

    /// The offsets of a partition that the follower has yet to pass, for deciding whether a change
    /// of the routes must wait.
    pub(super) fn unread(&self, partition: PartitionId) -> Option<Range<Offset>> {
        if let Some(tail) = self.tail(partition) {
            return Some(self.cursors.at(tail).next..tail.known_end());
        }

        // A deferred partition in which the follower will resume may have any number of records.
        let parked = self.parked.get(partition);
        match self.deferred.get(&partition)? {
            StartAt::Left => None,
            StartAt::Resumed => Some(parked.unwrap_or(Offset::ZERO)..NO_END),
            StartAt::End => Some(parked?..NO_END),
        }
    }
}
