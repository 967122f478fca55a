//! Assigns small numbers to the partitions that retained messages come from. A partition id takes
//! 20 bytes, which is too much to store in every slot of the index.

use std::collections::BTreeMap;

use mainstem_record::{PartitionId, PartitionIndex, TopicId};

#[derive(Debug, Default)]
pub(super) struct Origins {
    by_number: Vec<PartitionId>,
    by_id: BTreeMap<PartitionId, Origin>,
    /// Numbers that no message uses.
    free: Vec<usize>,
    /// A counter that rises whenever a partition is added or removed.
    pub(super) version: u64,
}

#[derive(Debug)]
struct Origin {
    number: usize,
    messages: usize,
    /// The total length of the messages' MQTT topics.
    name_bytes: usize,
}

// === impl Origins ===

impl Origins {
    pub(super) fn get(&self, number: usize) -> Option<PartitionId> {
        self.by_number.get(number).copied()
    }

    /// Counts one more message from a partition, and returns the partition's number.
    pub(super) fn acquire(&mut self, id: PartitionId, name: &str) -> usize {
        let origin = self.by_id.entry(id).or_insert_with(|| {
            self.version += 1;
            let number = self.free.pop().unwrap_or(self.by_number.len());
            match self.by_number.get_mut(number) {
                Some(unused) => *unused = id,
                None => self.by_number.push(id),
            }
            Origin {
                number,
                messages: 0,
                name_bytes: 0,
            }
        });
        origin.messages += 1;
        origin.name_bytes += name.len();
        origin.number
    }

    /// Counts one message less from a partition, and frees the number after the last message.
    pub(super) fn release(&mut self, id: PartitionId, name: &str) {
        match self.by_id.get_mut(&id) {
            Some(origin) if origin.messages > 1 => {
                origin.messages -= 1;
                origin.name_bytes -= name.len();
            }
            _ => {
                self.version += 1;
                self.free
                    .extend(self.by_id.remove(&id).map(|origin| origin.number));
            }
        }
    }

    /// Returns the number of messages from a Kafka topic, and the total length of their MQTT
    /// topics.
    pub(super) fn totals(&self, topic: TopicId) -> (usize, usize) {
        let index = PartitionIndex(0);
        let from = self.by_id.range(PartitionId { topic, index }..);
        from.take_while(|(id, _)| id.topic == topic)
            .fold((0, 0), |sum, (_, origin)| {
                (sum.0 + origin.messages, sum.1 + origin.name_bytes)
            })
    }

    /// Whether any retained message comes from the partition `id`.
    pub(super) fn contains(&self, id: PartitionId) -> bool {
        self.by_id.contains_key(&id)
    }

    /// The topics of the partitions that have messages, in order.
    pub(super) fn topics(&self) -> impl Iterator<Item = TopicId> {
        let mut last = None;
        let topics = self.by_id.keys().map(|id| id.topic);
        topics.filter(move |topic| last.replace(*topic) != Some(*topic))
    }
}
