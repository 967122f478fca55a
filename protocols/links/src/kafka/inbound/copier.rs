//! Stores the fetched records of one remote partition in the local topic. The link's position passes
//! a record only when the record is durable here, in the topic or set aside.

use kafka_protocol::messages::fetch_response::PartitionData;
use mainstem_env::charge_work;
use mainstem_record::{
    BatchBuilder, BatchError, BatchHeader, BatchOptions, EncodedRecord, RecordView, TimestampMs,
    records,
};

use crate::{
    failure::Failure,
    kafka::{
        committed::{Committed, DECOMPRESSED_BYTES_MAX, Fetched},
        fingerprint::{self, NO_EPOCH},
        local::{LocalTopic, Unfit},
        local_name,
    },
    loops::Passed,
    memory::LinkMemory,
    metrics::Skip,
    outbox::{FOLLOWS_REJECTED, record_order_key},
    running::{RemotePosition, Running},
    set_aside::{Inbound, InboundBody, InboundRecord, InboundWriter},
    spec::OnReject,
    violation::Violation,
};

/// Copies the batches of one partition of a response.
pub(super) struct Copier<'a> {
    link: &'a Running,
    topic: &'a str,
    partition: i32,
    local: LocalTopic<'a>,
    set_aside: InboundWriter<'a>,
    /// The topic goes both ways, so the link's own records come back.
    has_echoes: bool,
    has_ids: bool,
    /// The position after the records that were pushed to `local` or `set_aside`.
    position: RemotePosition,
}

impl<'a> Copier<'a> {
    /// Opens the local topic for the records of a remote partition from `position` on.
    pub(super) async fn open(
        link: &'a Running,
        topic: &'a str,
        partition: i32,
        has_ids: bool,
        position: RemotePosition,
    ) -> Result<Self, Failure> {
        let spec = &link.remote.spec;
        let unprefixed = topic.strip_prefix(&spec.remote_prefix);
        Ok(Self {
            link,
            topic,
            partition,
            local: LocalTopic::open(link, &local_name(link, topic)).await?,
            set_aside: link.set_aside.inbound.writer().await?,
            has_echoes: spec.out.iter().any(|name| Some(&**name) == unprefixed),
            has_ids,
            position,
        })
    }

    pub(super) async fn copy(mut self, data: &PartitionData) -> Result<RemotePosition, Failure> {
        for fetched in Committed::new(data) {
            let header = match fetched {
                Ok(Fetched::Hidden(header)) => header,
                Ok(Fetched::Records(header, batch)) => {
                    if let Err(error) = self.copy_batch(&header, &batch).await? {
                        self.pass_batch(&header, &error).await?;
                    }
                    header
                }
                Ok(Fetched::Corrupt(header, error)) => {
                    self.pass_batch(&header, &error).await?;
                    header
                }
                Err(error) => {
                    self.flush().await?;
                    let record = self.record_name(self.position.offset);
                    return Err(Failure::blocked(format!("{record}: {error}")));
                }
            };

            // A marker is the only record of its batch.
            let timestamp = header
                .attributes
                .is_control()
                .then_some(header.max_timestamp);
            self.advance(&header, header.next_offset().0, timestamp);
        }

        self.flush().await?;
        self.checked_position()
    }

    /// Returns the position for the link's checkpoint, if every copied record is durable here.
    fn checked_position(&self) -> Result<RemotePosition, Failure> {
        match self.local.unconfirmed {
            0 => Ok(self.position),
            count => Err(self.link.discard(&Violation::NotDurable(count))),
        }
    }

    /// Copies the records of one batch. The inner error means that the batch cannot be read.
    async fn copy_batch(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
    ) -> Result<Result<(), BatchError>, Failure> {
        let records = match records(batch, DECOMPRESSED_BYTES_MAX) {
            Ok(records) => records,
            Err(error) => return Ok(Err(error)),
        };

        // A decompressed batch may be far larger than the response, which is charged already.
        let mut memory = LinkMemory::new(&self.link.selection.node);
        memory.set(records.body_bytes().saturating_sub(batch.len()));
        charge_work(records.body_bytes()).await;

        for record in &records {
            let record = match record {
                Ok(record) => record,
                Err(error) => return Ok(Err(error)),
            };
            if record.offset.0 >= self.position.offset {
                self.copy_record(&record).await?;
            }
            self.advance(header, record.offset.next().0, Some(record.timestamp));
        }
        Ok(Ok(()))
    }

    async fn copy_record(&mut self, record: &RecordView<'_>) -> Result<(), Failure> {
        let mark = self.local.mark(record);
        match mark.in_headers(record.headers.iter()) {
            Passed::OtherWay if self.has_echoes => return Ok(()),
            Passed::SameWay => {
                self.link
                    .skipped(Skip::Loop, 1, &self.record_name(record.offset.0));
                return Ok(());
            }
            Passed::Never | Passed::OtherWay => {}
        }

        let encoded = match self.local.encode(record, &mark).await {
            Ok(encoded) => encoded,
            Err(Unfit::Invalid(why)) => {
                let is_unfit = self.link.on_reject() == OnReject::Continue;
                return Box::pin(self.reject(record, &why, is_unfit)).await;
            }
            Err(Unfit::Interrupted) => return Err(Failure::retry("the node is stopping")),
        };
        if self.follows_rejected(record) {
            return Box::pin(self.reject(record, FOLLOWS_REJECTED, false)).await;
        }

        while !self.link.pace.admit(encoded.size_bytes()) {
            self.flush().await?;
            self.link.pace.ready().await;
        }
        if self.local.is_full(&encoded) {
            self.flush().await?;
        }
        self.link
            .outbox
            .note_replacement(self.local.name(), record.key);
        self.local.push(self.partition, record, encoded);
        Ok(())
    }

    /// Whether an earlier record of the same key is set aside. A record without a key replaces no
    /// earlier record, and so does not wait.
    fn follows_rejected(&self, record: &RecordView<'_>) -> bool {
        record.key.is_some()
            && self.set_aside.holds_any()
            && self
                .set_aside
                .holds(&record_order_key(self.local.name(), record.key))
    }

    /// Sets a record aside. If that fails, skips an unfit record, and blocks the link at any other.
    async fn reject(
        &mut self,
        record: &RecordView<'_>,
        why: &str,
        is_unfit: bool,
    ) -> Result<(), Failure> {
        if self.set_aside.is_full() {
            self.flush().await?;
        }

        let mut batch = BatchBuilder::with_capacity(BatchOptions::default(), 0);
        let encoded = EncodedRecord::new(record.key, record.value, record.headers.iter());
        batch.push(0, record.timestamp, &encoded);
        let order_key = record_order_key(self.local.name(), record.key).into_owned();
        let inbound = Inbound {
            order_key: order_key.clone(),
            body: InboundBody::Record(InboundRecord {
                local_topic: self.local.name().to_owned(),
                remote_partition: self.partition,
                batch: batch.finish().map_err(Failure::blocked_by)?.into(),
                is_resent: false,
            }),
            is_unfit,
        };

        match self.set_aside.push(self.link, inbound, why) {
            Ok(()) => {
                if is_unfit {
                    self.link.outbox.note_unreplaced(order_key);
                }
                Ok(())
            }
            Err(_) if is_unfit => {
                let name = self.record_name(record.offset.0);
                self.link.skipped(Skip::Invalid, 1, &name);
                Ok(())
            }
            Err(obstacle) => self.block(record.offset.0, 1, obstacle.explain(why)).await,
        }
    }

    async fn pass_batch(
        &mut self,
        header: &BatchHeader,
        error: &BatchError,
    ) -> Result<(), Failure> {
        let first = self.position.offset.max(header.base_offset.0);
        match u64::try_from(header.next_offset().0.saturating_sub(first)) {
            Ok(count @ 1..) => self.block(first, count, error.to_string()).await,
            _ => Err(Failure::blocked(format!(
                "{}: {error}",
                self.record_name(first)
            ))),
        }
    }

    /// Blocks the link at `count` records from `offset`, unless the operator has skipped these
    /// records.
    async fn block(&mut self, offset: i64, count: u64, why: String) -> Result<(), Failure> {
        self.flush().await?;
        let name = self.record_name(offset);
        if !self.link.take_skip(&name) {
            return Err(Failure::blocked_at(name, why));
        }
        self.link.skipped(Skip::Operator, count, &name);
        Ok(())
    }

    /// Moves the position forward to `offset`. `timestamp` belongs to the record before `offset`,
    /// if known.
    fn advance(&mut self, header: &BatchHeader, offset: i64, timestamp: Option<TimestampMs>) {
        if offset > self.position.offset {
            self.position.offset = offset;
            self.position.epoch = if self.has_ids {
                header.leader_epoch.0.max(NO_EPOCH)
            } else {
                timestamp.map_or(NO_EPOCH, fingerprint::of)
            };
        }
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        // The topic comes first. After a failure, the records ahead of a set-aside record of their
        // key would otherwise be set aside behind it.
        self.local.flush().await?;
        self.set_aside.flush().await?;

        let position = self.checked_position()?;
        if let Some(before) = self.link.remote_position(self.topic, self.partition) {
            self.link
                .inbound_passed(position.offset.abs_diff(before.offset));
        }
        self.link
            .set_remote_position(self.topic, self.partition, position);
        Ok(())
    }

    fn record_name(&self, offset: i64) -> String {
        format!(
            "remote partition {}-{} offset {offset}",
            self.topic, self.partition
        )
    }
}
