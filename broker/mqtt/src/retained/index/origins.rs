//! Small numbers for the partitions that retained messages come from: an id takes 20 bytes.

use std::collections::BTreeMap;

use mainstem_record::{PartitionId, TopicId};

#[derive(Debug, Default)]
pub(super) struct Origins {
    by_number: Vec<PartitionId>,
    by_id: BTreeMap<PartitionId, Origin>,
    /// Numbers that no message uses.
    free: Vec<usize>,
}

#[derive(Debug)]
struct Origin {
    number: usize,
    messages: usize,
}

// === impl Origins ===

impl Origins {
    pub(super) fn get(&self, number: usize) -> Option<PartitionId> {
        self.by_number.get(number).copied()
    }

    /// The number of a partition, for one more message.
    pub(super) fn acquire(&mut self, id: PartitionId) -> usize {
        let origin = self.by_id.entry(id).or_insert_with(|| {
            let number = self.free.pop().unwrap_or(self.by_number.len());
            match self.by_number.get_mut(number) {
                Some(unused) => *unused = id,
                None => self.by_number.push(id),
            }
            Origin {
                number,
                messages: 0,
            }
        });
        origin.messages += 1;
        origin.number
    }

    /// A partition has one message less.
    pub(super) fn release(&mut self, id: PartitionId) {
        match self.by_id.get_mut(&id) {
            Some(origin) if origin.messages > 1 => origin.messages -= 1,
            _ => self.free.extend(self.by_id.remove(&id).map(|it| it.number)),
        }
    }

    /// The topics of the partitions that have messages, in order.
    pub(super) fn topics(&self) -> impl Iterator<Item = TopicId> {
        let mut last = None;
        let topics = self.by_id.keys().map(|id| id.topic);
        topics.filter(move |topic| last.replace(*topic) != Some(*topic))
    }
}
