//! Which feed of a lane may go on. They take turns, except that one waits at a change of the routes
//! for those that lead up to it (I-MQTT-9).

use std::sync::Arc;

use mainstem_broker_mapping::Handovers;
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId};

use super::{Inbox, Mode, lane::Lane};
use crate::Delivery;

// === impl Lane ===

impl Lane {
    fn handovers<'i>(&mut self, image: &'i Image) -> Option<Handovers<'i>> {
        let feeds = &self.feeds;
        self.order.handovers(image, |partition| {
            let feed = feeds.get(&partition)?;
            Some(feed.next()..feed.position.known_end())
        })
    }

    /// A feed that is behind, and where it must go on. Feeds that have caught up become live on the way.
    pub(super) fn next_behind(
        &mut self,
        image: impl FnOnce() -> Arc<Image>,
    ) -> Option<(PartitionId, Offset)> {
        let image = (!self.behind.is_empty()).then(image)?;
        let handovers = self.handovers(&image);
        for _ in 0..self.behind.len() {
            let partition = self.behind.pop_front()?;
            let Some(feed) = self.feeds.get_mut(&partition) else {
                continue;
            };
            let Mode::Behind(next) = feed.mode else {
                continue;
            };
            if next >= feed.position.begun() {
                feed.mode = Mode::Live(next);
                continue;
            }
            self.behind.push_back(partition);
            let limit = handovers.as_ref().and_then(|all| all.limit(partition));
            if limit.is_none_or(|limit| next < limit) {
                self.read_limit = limit;
                return Some((partition, next));
            }
        }
        None
    }

    /// After [`Lane::next_behind`] has found nothing: whether a feed waits at a change of the routes.
    /// Nothing tells it when the others have got there, so it has to look again.
    pub(super) fn is_held(&self, spare: usize) -> bool {
        !self.behind.is_empty() && self.room(spare) > 0
    }

    fn hold(&mut self, image: &Image, partition: PartitionId, last: Offset) -> bool {
        let limit = self.handovers(image).and_then(|all| all.limit(partition));
        if limit.is_none_or(|limit| last < limit) {
            return false;
        }
        let Some(feed) = self.feeds.get(&partition) else {
            return false;
        };
        self.set_mode(partition, Mode::Behind(feed.next()));
        true
    }
}

// === impl Inbox ===

impl Inbox {
    /// Comes before [`Inbox::push_live`]. Has the feed fall behind if one of `deliveries` must wait at a
    /// change of the routes, and says so.
    pub(crate) fn hold(&mut self, image: &Image, deliveries: &[Delivery]) -> bool {
        let Some(Delivery { token, .. }) = deliveries.last() else {
            return false;
        };
        let lane = self.lane_mut(token.replay());
        lane.is_some_and(|lane| lane.hold(image, token.partition, token.offset))
    }

    /// [`Lane::is_held`] of a replay, or else of the plain subscriptions.
    pub(crate) fn is_held(&mut self, replay: Option<u64>) -> bool {
        let spare = self.flow.spare();
        let lane = self.lane_mut(replay);
        lane.is_some_and(|lane| lane.is_held(spare))
    }

    /// A partition in which the plain subscriptions were left at `at` cannot be read yet.
    pub(crate) fn await_feed(&mut self, partition: PartitionId, at: Offset) {
        self.own.order.await_feed(partition, at);
    }
}
