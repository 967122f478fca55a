//! Reads the Sparkplug messages of one partition, and notices where records are missing.
//!
//! Retention, compaction, the disk share, corruption and a power cut all leave offsets without a
//! record. Any such offset may have held a birth.

use std::{ops::ControlFlow, sync::Arc};

use mainstem_broker_core::{Isolation, routing::Reader};
use mainstem_broker_mqtt_base::{advanced, scan::inspect};
use mainstem_log::{Chunk, Read};
use mainstem_record::{Batches, Offset, PartitionId};
use mainstem_sparkplug::Topic;
use tokio::sync::Notify;

use super::SparkplugRecord;
use crate::{delivery::Deliverer, limits::FOLLOW_READ_BYTES};

/// The decoder's position in a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Cursor {
    /// The next offset to read.
    pub(super) next: Offset,
    /// The end of the last range of missing records. Earlier births give no names.
    pub(super) complete_from: Offset,
}

/// A reader of one partition, with the guard of its subscription.
#[derive(Default)]
pub(super) struct SourceReader(Option<(Reader, Box<dyn Send + Sync>)>);

/// The result of one read.
pub(super) struct SourcePage {
    /// Each message with the [`Cursor::complete_from`] at its offset.
    pub(super) messages: Vec<(SparkplugRecord, Offset)>,
    pub(super) end: Cursor,
}

/// Iterates over the offsets of the complete batches in which a scan may pass over records:
/// transaction markers, and producers' batches, which may be aborted or have no MQTT topic.
fn passable_batches(chunk: &Chunk) -> impl Iterator<Item = std::ops::Range<Offset>> {
    let batches = chunk.batches.iter().cloned().flat_map(Batches::new);
    batches.map_while(Result::ok).filter_map(|(header, _)| {
        let offsets = header.base_offset..header.next_offset();
        let is_complete = i64::from(header.record_count) == offsets.end.0 - offsets.start.0;
        (is_complete && !header.attributes.is_mqtt()).then_some(offsets)
    })
}

impl SourceReader {
    /// Reads once at `cursor`. Returns `None` if nothing can be read now. New records then wake `more`.
    pub(super) async fn read(
        &mut self,
        deliverer: &Deliverer,
        id: PartitionId,
        mut cursor: Cursor,
        more: &Arc<Notify>,
    ) -> Option<SourcePage> {
        let core = &deliverer.core;
        self.0.take_if(|(reader, _)| !reader.is_current());
        if self.0.is_none() {
            let reader = core.routing.reader(id).ok()?;
            let subscription = reader.subscribe(more);
            self.0 = Some((reader, Box::new(subscription)));
        }
        let (reader, _) = self.0.as_ref()?;

        let from = cursor.next;
        let end = reader.ends().stable_end;
        if from >= end {
            return None;
        }

        let known = core.image().version;
        let read = Read {
            from,
            bytes_max: FOLLOW_READ_BYTES,
            at_least_one_batch: true,
            end,
        };
        let found = Box::pin(reader.read_isolated(read, Isolation::ReadCommitted)).await;
        let Some((chunk, _)) = advanced(found, from) else {
            self.0 = None;
            return None;
        };
        if !deliverer.router.knows_changes(id, known).await {
            return None;
        }

        let image = core.image();
        let scan = deliverer.scan_in(&image, id)?;
        let mut passable = passable_batches(&chunk).peekable();
        let mut present_end = from;
        let mut skip_to = |cursor: &mut Cursor, offset: Offset| {
            present_end = present_end.max(cursor.next);
            while let Some(batch) = passable.next_if(|batch| batch.start <= present_end) {
                present_end = present_end.max(batch.end);
            }
            if present_end < offset {
                cursor.complete_from = offset;
            }
            cursor.next = offset;
        };

        let mut messages = Vec::new();
        let mut bytes = 0;
        let mut reached = chunk.next;
        inspect(&scan, &chunk, from, &mut String::new(), |scanned| {
            if bytes >= FOLLOW_READ_BYTES {
                reached = scanned.offset;
                return ControlFlow::Break(());
            }
            skip_to(&mut cursor, scanned.offset);
            cursor.next = scanned.offset.next();
            if Topic::parse(scanned.topic).is_some() {
                let message = SparkplugRecord::of(id, scanned);
                bytes += message.topic.len() + message.payload.len();
                messages.push((message, cursor.complete_from));
            }
            ControlFlow::Continue(())
        });
        skip_to(&mut cursor, reached);

        Some(SourcePage {
            messages,
            end: cursor,
        })
    }
}
