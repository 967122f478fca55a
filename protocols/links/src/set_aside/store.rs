//! Reads and appends one link's records in the compacted topic `__link_set_aside`. Each append
//! carries the guard of the link's owner.

use std::{collections::BTreeMap, fmt::Display};

use bytes::Bytes;
use mainstem_broker::{LinkNode, SET_ASIDE_TOPIC};
use mainstem_broker_core::{
    coordinator::{InternalTopic, KeyValue, ReplayRecord},
    routing::wire::Guard,
};
use mainstem_log::Ack;
use mainstem_record::Offset;

use super::records::Key;
use crate::failure::Failure;

/// The most tombstones in one append.
const TOMBSTONES_MAX: usize = 4096;

/// Takes the key, the offset and the value of a record; the value of a tombstone is `None`.
type Visitor<'a> = dyn FnMut(Key, Offset, Option<&[u8]>) + Send + 'a;

pub(super) struct Store {
    node: LinkNode,
    link: String,
}

fn failed(why: impl Display) -> Failure {
    Failure::retry(format!("{SET_ASIDE_TOPIC} is unavailable: {why}"))
}

impl Store {
    pub(super) fn new(node: &LinkNode, link: &str) -> Self {
        Self {
            node: node.clone(),
            link: link.to_owned(),
        }
    }

    /// Whether any link has ever set a message aside.
    pub(super) fn exists(&self) -> bool {
        self.topic().is_ok()
    }

    fn topic(&self) -> Result<InternalTopic, Failure> {
        let topic = self.node.set_aside_topic();
        topic.ok_or_else(|| failed("it does not exist"))
    }

    /// Appends `records` in one batch, and returns the first offset once the batch is durable.
    pub(super) async fn append(
        &self,
        guard: &Guard,
        records: impl Iterator<Item = (Key, Option<Bytes>)>,
    ) -> Result<Offset, Failure> {
        let records: Vec<_> = records
            .map(|(key, value)| KeyValue {
                key: key.encode(&self.link),
                value,
            })
            .collect();

        if !self.exists() {
            let created = self.node.create_set_aside_topic();
            // Older releases allow clients to create a topic of this name.
            if !created.await.map_err(failed)?.internal {
                return Err(failed(format_args!(
                    "a client has created a topic of that name; delete it with \
                     `mainstem topic delete {SET_ASIDE_TOPIC}`"
                )));
            }
        }

        let topic = self.topic()?;
        let id = topic.partition_id(topic.partition_of(self.link.as_bytes()));
        let writer = self.node.queued_writer(id).map_err(failed)?;
        let append = topic.append_of(&records, Ack::Durable);
        let ticket = writer.append_guarded(append, || Some(guard.clone())).await;
        let appended = ticket.map_err(failed)?.await.map_err(failed)?;
        Ok(appended.base_offset)
    }

    pub(super) async fn delete(&self, guard: &Guard, keys: &[Key]) -> Result<(), Failure> {
        for part in keys.chunks(TOMBSTONES_MAX) {
            let tombstones: Vec<_> = part.iter().map(|key| (*key, None)).collect();
            self.append(guard, tombstones.into_iter()).await?;
        }
        Ok(())
    }

    /// Visits the link's records in one read from `from` on. Returns the offset at which to go on, or `None`
    /// at the end of the log.
    pub(super) async fn read(
        &self,
        from: Offset,
        visit: &mut Visitor<'_>,
    ) -> Result<Option<Offset>, Failure> {
        let topic = self.topic()?;
        let mut each = |record: ReplayRecord<'_>| {
            if let Some(key) = Key::decode(record.key, &self.link) {
                visit(key, record.offset, record.value);
            }
        };
        let place = (topic.partition_of(self.link.as_bytes()), from);
        let read = Box::pin(topic.read_page(place, &mut each)).await;
        read.map_err(failed)
    }

    /// The result of `describe` for each message of a link of this name.
    pub(super) async fn read_all<T: Send>(
        &self,
        mut describe: impl FnMut(Key, Offset, &[u8]) -> T + Send,
    ) -> Result<BTreeMap<Key, T>, Failure> {
        let mut all = BTreeMap::new();
        let mut next = Some(Offset::ZERO);
        while let Some(from) = next {
            let mut visit = |key, offset, value: Option<&[u8]>| match value {
                Some(value) => drop(all.insert(key, describe(key, offset, value))),
                None => drop(all.remove(&key)),
            };
            next = self.read(from, &mut visit).await?;
        }
        Ok(all)
    }
}
