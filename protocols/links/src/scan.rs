//! Reads the MQTT messages in a range of one partition, without moving the link's position.

use mainstem_admin_types::topic_text::TopicText;
use mainstem_broker::{Image, Isolation};
use mainstem_broker_core::routing::Reader;
use mainstem_log::{LabelFilters, Read, ReadError};
use mainstem_record::Offset;

use crate::{
    decode::Decoder,
    failure::Failure,
    feeds::READ_BYTES,
    outbox::{Item, Source},
    selection::Selection,
};

pub(crate) struct Scan<'a> {
    selection: &'a Selection,
    image: &'a Image,
    /// The filters with which the index narrows the reads. `None` reads every record.
    labels: Option<&'a LabelFilters>,
    reader: Reader,
    /// The place of the next read.
    from: Source,
    end: Offset,
}

fn unreadable(source: &Source) -> Failure {
    Failure::retry(TopicText::plain("failed to read topic ").then_topic(&source.topic))
}

impl<'a> Scan<'a> {
    /// Begins a scan from `from` up to the partition's last stable offset.
    pub(crate) fn new(
        selection: &'a Selection,
        image: &'a Image,
        labels: Option<&'a LabelFilters>,
        from: Source,
    ) -> Result<Self, Failure> {
        let reader = selection
            .node
            .reader(from.partition)
            .map_err(|_| unreadable(&from))?;
        Ok(Self {
            selection,
            image,
            labels,
            end: reader.ends().stable_end,
            reader,
            from,
        })
    }

    /// Makes the scan end at `end` instead.
    pub(crate) fn up_to(self, end: Offset) -> Self {
        Self { end, ..self }
    }

    /// The first offset that is not read yet.
    pub(crate) fn position(&self) -> Offset {
        self.from.offset
    }

    /// Returns the items of the next read, or `None` at the end. The messages that the link itself
    /// has stored are [`Item::Retained`]. Deleted and corrupt records are passed.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Item>>, Failure> {
        let offset = self.from.offset;
        if offset >= self.end {
            return Ok(None);
        }
        tokio::task::yield_now().await;

        let read = Read {
            from: offset,
            bytes_max: READ_BYTES,
            at_least_one_batch: true,
            end: self.end,
        };
        let isolation = Isolation::ReadCommitted;
        let found = match self.labels {
            Some(labels) => self.reader.read_matching(labels, read, isolation).await,
            None => self.reader.read_isolated(read, isolation).await,
        };

        let (items, next) = match found {
            Ok(chunk) if chunk.next > offset => {
                let until = chunk.next.min(self.end);
                Decoder::new(self.selection, self.image, self.from.clone(), until)
                    .with_inbound()
                    .decode(&chunk)
            }
            Err(ReadError::OutOfRange { log_start, .. }) if log_start > offset => {
                (Vec::new(), log_start)
            }
            Err(ReadError::Damaged { end, .. }) => (Vec::new(), end.max(offset.next())),
            _ => return Err(unreadable(&self.from)),
        };
        self.from.offset = next;
        Ok(Some(items))
    }
}
