//! The lag of the followers, as reported to operators.

use std::time::Duration;

use mainstem_record::{BrokerId, Offset};

use super::Leader;

/// The lag of one replica of the segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Behind {
    pub follower: BrokerId,
    /// The first offset that the follower has not acknowledged.
    pub from: Offset,
    /// The time since the follower was last caught up, or zero if it is caught up.
    pub time: Duration,
}

impl Leader {
    /// Returns the lag of each other replica, whether in sync or not.
    pub fn behind(&self, now: Duration) -> impl Iterator<Item = Behind> {
        let others = self.image.replicas.iter().copied();
        others
            .filter(|broker| *broker != self.me.broker)
            .map(move |broker| {
                let (from, caught_up) = self.progress(self.followers.get(&broker));
                let has_all = from >= self.leo();
                Behind {
                    follower: broker,
                    from,
                    time: if has_all {
                        Duration::ZERO
                    } else {
                        now.saturating_sub(caught_up)
                    },
                }
            })
    }
}
