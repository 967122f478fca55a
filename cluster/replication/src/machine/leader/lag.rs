//! How far followers are behind, for operators.

use std::time::Duration;

use mainstem_record::{BrokerId, Offset};

use super::Leader;

/// What a replica of the segment lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Behind {
    /// Who holds that replica.
    pub follower: BrokerId,
    /// The first offset that it has not acked.
    pub from: Offset,
    /// For how long it has not held all; zero if it does.
    pub time: Duration,
}

impl Leader {
    /// How far each other replica is behind, whether in sync or not.
    pub fn behind(&self, now: Duration) -> impl Iterator<Item = Behind> {
        let others = self.image.replicas.iter().copied();
        others.filter(|it| *it != self.me.broker).map(move |it| {
            let (from, caught_up) = self.progress(self.followers.get(&it));
            let has_all = from >= self.leo();
            Behind {
                follower: it,
                from,
                time: match has_all {
                    true => Duration::ZERO,
                    false => now.saturating_sub(caught_up),
                },
            }
        })
    }
}
