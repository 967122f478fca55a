//! The share of the disk that the topics created by MQTT may take together.

use mainstem_log::Partition;
use mainstem_metadata::TopicOrigin;

use super::spans;
use crate::core::Core;

impl Core {
    /// The oldest segments go first. An active one is sealed for it: many such topics may have no other.
    ///
    /// A tiered topic loses no record: its segments are dropped once the store has them. They count as
    /// freed at once, so an outage of the store costs the other topics nothing.
    pub(super) async fn keep_mqtt_budget(&self) {
        let Ok(space) = self.env.fs.space(&self.config.data_dir) else {
            return;
        };
        let percent = u64::from(self.config.mqtt.created_topics_disk_percent);
        let budget = space.total / 100 * percent;
        let topic_of =
            |partition: &Partition| self.image().topic_by_id(partition.id().topic).cloned();
        let mut partitions = self.led_partitions();
        partitions.retain(|it| topic_of(it).is_some_and(|topic| topic.origin == TopicOrigin::Mqtt));
        let used: u64 = partitions.iter().map(Partition::size_bytes).sum();
        if used <= budget {
            return;
        }
        let chains = partitions.iter().map(|it| spans::of_log(it.segments()));
        let chains: Vec<_> = chains.collect();
        let counts = spans::oldest_first(&chains, used - budget);
        for ((partition, chain), count) in partitions.iter().zip(&chains).zip(counts) {
            let Some(last) = chain.iter().take(count).next_back() else {
                continue;
            };
            if topic_of(partition).is_some_and(|topic| topic.is_tiered()) {
                self.release_local(partition.id(), last.base);
                continue;
            }
            let end = self.seal(partition, *last).await;
            self.delete_below(partition, end.unwrap_or(last.base)).await;
        }
    }
}
