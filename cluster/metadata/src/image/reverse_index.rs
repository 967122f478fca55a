//! Indexes of the first levels by topic, and of the bans by end time. The indexes are not stored,
//! and are rebuilt when a snapshot is read.

use imbl::OrdSet;
use mainstem_record::TopicId;

use super::{Route, RouteTarget};
use crate::security::{BanTarget, SecurityState};

/// Indexes that save a command from searching the whole image. Only the state machine changes the
/// indexes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ReverseIndex {
    levels: OrdSet<(TopicId, String)>,
    ban_ends: OrdSet<(i64, BanTarget)>,
}

impl ReverseIndex {
    pub(crate) fn of<'a>(
        routes: impl IntoIterator<Item = (&'a String, &'a Route)>,
        security: &SecurityState,
    ) -> Self {
        let mut index = Self::default();
        for (level, route) in routes {
            index.add_level(level, route.target);
        }
        for (target, until_ms) in &security.bans {
            index.replace_ban(target, None, *until_ms);
        }
        index
    }

    pub(crate) fn add_level(&mut self, level: &str, target: RouteTarget) {
        if let RouteTarget::OwnTopic(id) = target {
            self.levels.insert((id, level.to_owned()));
        }
    }

    /// Removes and returns the first levels whose own topic is `id`.
    pub(crate) fn take_levels(&mut self, id: TopicId) -> Vec<String> {
        let from = self.levels.range((id, String::new())..);
        let own: Vec<_> = from.take_while(|entry| entry.0 == id).cloned().collect();
        for entry in &own {
            self.levels.remove(entry);
        }
        own.into_iter().map(|(_, level)| level).collect()
    }

    /// Moves the end of the ban on `target` from `old_ms` to `new_ms`. `None` stands for no ban or
    /// a permanent ban.
    pub(crate) fn replace_ban(
        &mut self,
        target: &BanTarget,
        old_ms: Option<i64>,
        new_ms: Option<i64>,
    ) {
        if let Some(old_ms) = old_ms {
            self.ban_ends.remove(&(old_ms, target.clone()));
        }
        if let Some(new_ms) = new_ms {
            self.ban_ends.insert((new_ms, target.clone()));
        }
    }

    /// The bans that have ended at `now_ms`.
    pub(crate) fn ended_bans(&self, now_ms: i64) -> Vec<BanTarget> {
        let ended = self.ban_ends.iter().take_while(|entry| entry.0 <= now_ms);
        ended.map(|(_, target)| target.clone()).collect()
    }
}
