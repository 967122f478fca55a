//! Decides who may read messages that were stored before the reader asked for them.
//!
//! A device can change hands, so the right to read a topic does not include its past. That takes a
//! stored Allow on `$replay/#`, or a topic rule, which opens the same records over Kafka anyway.

use mainstem_broker_mapping::replay::{ALL_REPLAYS, REPLAY_LEVEL};

use super::{MqttRights, narrowing::Narrowing, rights::Verdict, rule::Rule};
use crate::{
    Operation::Read,
    Permission::{Allow, Deny},
};

impl MqttRights {
    /// Whether the subject may read the history of the Kafka topic `stored_in`. Each record also
    /// needs [`Self::may_read`]. This does not allocate.
    pub fn may_replay(&self, stored_in: &str) -> bool {
        self.history(|| self.open_topic(stored_in)).is_allowed()
    }

    /// Whether [`Self::may_replay`] holds for a Kafka topic that may store messages of `filter`.
    pub fn may_replay_some(&self, filter: &str) -> bool {
        let allow = self.topic_allow_overlapping(filter);
        self.history(|| allow.as_ref()).is_allowed()
    }

    /// Decides on history. `topic_allow` finds the topic rule that opens the records in question.
    pub(super) fn history<'a>(
        &'a self,
        topic_allow: impl FnOnce() -> Option<&'a Rule>,
    ) -> Verdict<'a> {
        let rights = &self.rights;
        if rights.is_super_user {
            return Verdict::SuperUser;
        }

        let replays = (REPLAY_LEVEL, Some("#"));
        if let Some(deny) = rights.on_filter(Deny, Read, replays, |_| true) {
            return Verdict::Rule(deny);
        }

        let allow = rights.on_filter(Allow, Read, replays, |rule| rule.filter() == ALL_REPLAYS);
        Verdict::of(allow.or_else(topic_allow))
    }

    /// Finds an Allow on a Kafka topic that may store messages of `asked`.
    pub(super) fn topic_allow_overlapping(&self, asked: &str) -> Option<Rule> {
        let mut narrowing = Narrowing::new(asked);
        self.add_topic_rules(&mut narrowing);
        narrowing.finish().0
    }
}
