//! Small numbers for the partitions that retained messages come from: an id takes 20 bytes.

use std::collections::BTreeMap;

use mainstem_record::{PartitionId, PartitionIndex, TopicId};

#[derive(Debug, Default)]
pub(super) struct Origins {
    by_number: Vec<PartitionId>,
    by_id: BTreeMap<PartitionId, Origin>,
    /// Numbers that no message uses.
    free: Vec<usize>,
    /// Rises whenever a partition is added or removed.
    pub(super) version: u64,
}

#[derive(Debug)]
struct Origin {
    number: usize,
    messages: usize,
    /// The length of their topics.
    name_bytes: usize,
}

// === impl Origins ===

impl Origins {
    pub(super) fn get(&self, number: usize) -> Option<PartitionId> {
        self.by_number.get(number).copied()
    }

    /// The number of a partition, for one more message.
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

    /// A partition has one message less.
    pub(super) fn release(&mut self, id: PartitionId, name: &str) {
        match self.by_id.get_mut(&id) {
            Some(origin) if origin.messages > 1 => {
                origin.messages -= 1;
                origin.name_bytes -= name.len();
            }
            _ => {
                self.version += 1;
                self.free.extend(self.by_id.remove(&id).map(|it| it.number));
            }
        }
    }

    /// The number of the messages from a Kafka topic, and the length of their topics.
    pub(super) fn totals(&self, topic: TopicId) -> (usize, usize) {
        let index = PartitionIndex(0);
        let from = self.by_id.range(PartitionId { topic, index }..);
        from.take_while(|(id, _)| id.topic == topic)
            .fold((0, 0), |sum, (_, it)| {
                (sum.0 + it.messages, sum.1 + it.name_bytes)
            })
    }

    /// Whether a message comes from that partition.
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
