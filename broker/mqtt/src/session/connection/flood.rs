//! Marks the publishes of a [quiet](crate::publish::quiet) client, which a held topic still takes.

use mainstem_log::Append;

use super::handle::Session;
use crate::publish::quiet;

impl Session {
    /// Notes that a link's publish to `topic` has found no space. From now on, the link is judged for
    /// each MQTT topic. Returns whether this one is a flood.
    pub fn note_link_without_space(&self, topic: &str) -> bool {
        let now_ms = self.connections.core.env.wall_ms();
        let rates = self.counters.topic_rates.get_or_init(Box::default);
        rates.note_no_space(topic, now_ms)
    }

    /// Whether publishes to different MQTT topics must not share an append.
    #[inline]
    pub(super) fn is_judged_by_topic(&self, now_ms: i64) -> bool {
        let rates = self.counters.topic_rates.get();
        rates.is_some_and(|rates| rates.are_measured(now_ms))
    }

    /// Counts an append that begins with a publish to `topic`, and marks it if the client is quiet.
    #[inline]
    pub(super) fn mark_if_quiet(&self, append: &mut Append, topic: &str) {
        let Some(rate) = &self.counters.rate else {
            return;
        };
        let (bytes, now_ms) = match append {
            Append::Record {
                record, timestamp, ..
            } => (record.size_bytes(), timestamp.0),
            Append::Burst {
                records, timestamp, ..
            } => (records.size_bytes(), timestamp.0),
            _ => return,
        };

        let is_client_quiet = rate.charge(bytes, now_ms);
        let rates = self.counters.topic_rates.get();
        let is_topic_quiet = rates.is_some_and(|rates| rates.charge(topic, bytes, now_ms));
        if is_client_quiet || is_topic_quiet {
            quiet::mark(append);
        }
    }
}
