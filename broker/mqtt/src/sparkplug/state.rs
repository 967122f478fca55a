//! Stores the decoder's cursors together with the tables of those cursors, in `__mqtt_sparkplug`.
//!
//! ```text
//! partition          -> format 1, the next offset, the end of the last missing records
//! partition, sender  -> the sender's last birth, as `Tables` encodes it
//! partition, node    -> the last sequence number of an edge node, from feature level 8
//! ```
//!
//! A checkpoint follows the output that it covers, and ends with the cursor. A large checkpoint
//! takes several batches, so a crash can leave a birth that is ahead of the cursor. Such a birth
//! gives no name to an earlier message, whose readings are already stored.

use std::collections::BTreeMap;

use bytes::Bytes;
use mainstem_broker_core::{
    ErrorCode,
    codec::{Reader, Writer},
    coordinator::{
        InternalTopic, KeyValue, NotReplayed, Position, ReplayRecord, StateLog, code_of,
    },
};
use mainstem_record::{LeaderEpoch, PartitionId, PartitionIndex};
use mainstem_sparkplug::Tables;

use super::source::{Cursor, SourceReader};

/// The topic's only partition, whose leader runs the decoder.
const INDEX: PartitionIndex = PartitionIndex(0);
const CURSOR_FORMAT: u8 = 1;
/// The size in bytes at which a batch of a checkpoint is appended.
const BATCH_BYTES: usize = 1 << 20;

/// The decoder's state for one partition.
#[derive(Default)]
pub(super) struct SourceState {
    /// `None` before the decoder has begun with the partition, and after the partition's deletion.
    pub(super) cursor: Option<Cursor>,
    stored_cursor: Option<Cursor>,
    pub(super) tables: Tables,
    pub(super) reader: SourceReader,
    /// True once this term has compared the cursor with the partition's ends.
    pub(super) is_open: bool,
}

/// `__mqtt_sparkplug`, during one unbroken leadership of this node.
pub(super) struct Checkpoints {
    pub(super) topic: InternalTopic,
    pub(super) since: LeaderEpoch,
}

fn record(id: PartitionId, sender: &str, value: Option<Bytes>) -> KeyValue {
    let mut key = Writer::default();
    key.partition(id).raw(sender.as_bytes());
    KeyValue {
        key: key.finish(),
        value,
    }
}

fn encode_cursor(cursor: Cursor) -> Bytes {
    let mut writer = Writer::new(CURSOR_FORMAT);
    writer.offset(cursor.next).offset(cursor.complete_from);
    writer.finish()
}

fn decode_cursor(value: &[u8]) -> Option<Cursor> {
    let mut reader = Reader::new(value.strip_prefix(&[CURSOR_FORMAT])?);
    Some(Cursor {
        next: reader.offset()?,
        complete_from: reader.offset()?,
    })
}

impl Checkpoints {
    /// Fails once another node may have run the decoder, or a restore has begun.
    pub(super) fn check(&self) -> Result<(), ErrorCode> {
        if self.topic.leads_since(INDEX, self.since) && !self.topic.core.image().is_restoring() {
            Ok(())
        } else {
            Err(ErrorCode::NotLeaderOrFollower)
        }
    }

    pub(super) async fn load(&self) -> Result<BTreeMap<PartitionId, SourceState>, ErrorCode> {
        let mut sources = BTreeMap::<PartitionId, SourceState>::new();
        let mut each = |record: ReplayRecord<'_>| {
            let mut key = Reader::new(record.key);
            let Some(id) = key.partition() else { return };
            let source = sources.entry(id).or_default();
            if key.rest().is_empty() {
                source.cursor = record.value.and_then(decode_cursor);
                source.stored_cursor = source.cursor;
            } else {
                source
                    .tables
                    .load(&String::from_utf8_lossy(key.rest()), record.value);
            }
        };
        let mut position = Position::default();
        match self.topic.read(INDEX, &mut position, &mut each).await {
            Ok(()) => Ok(sources),
            Err(NotReplayed::NotYet(code)) => Err(code),
            Err(NotReplayed::Broken(_)) => Err(ErrorCode::KafkaStorageError),
        }
    }

    /// Stores the changes of a source. After a failure, the state must be loaded again.
    pub(super) async fn store(
        &self,
        id: PartitionId,
        source: &mut SourceState,
    ) -> Result<(), ErrorCode> {
        let numberings = Vec::from_iter(source.tables.take_numberings());

        let mut batch = Vec::new();
        let mut bytes = 0;
        // A number must not be stored before the end of the births that its gap has caused.
        for (sender, stored) in source.tables.take_changes().chain(numberings) {
            if bytes >= BATCH_BYTES {
                self.append(std::mem::take(&mut batch)).await?;
                bytes = 0;
            }
            bytes += size_of::<KeyValue>() + sender.len() + stored.as_ref().map_or(0, Vec::len);
            batch.push(record(id, &sender, stored.map(Bytes::from)));
        }
        if batch.is_empty() && source.cursor == source.stored_cursor {
            return Ok(());
        }
        batch.push(record(id, "", source.cursor.map(encode_cursor)));
        source.stored_cursor = source.cursor;
        self.append(batch).await
    }

    async fn append(&self, records: Vec<KeyValue>) -> Result<(), ErrorCode> {
        self.check()?;
        let ticket = self.topic.append(INDEX, records).await?;
        ticket.await.map(drop).map_err(|error| code_of(&error))
    }
}
