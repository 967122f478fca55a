//! Prepares an append on the caller's task, doing all work that does not need the partition.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mainstem_record::{
    Attributes, BatchBuilder, BatchHeader, BatchOptions, EncodedRecord, ProducerEpoch, ProducerId,
    TimestampMs, check_stored,
};

use super::{MqttRecords, MqttWork, RecordPair, ReplicaWork, Work};
use crate::{
    KeyWatch,
    error::AppendError,
    partition::append::{Ack, Append, BURST_BYTES_MAX, ReplicaAppend, VerificationGuard},
    planted::{Bug, planted},
    producer_state::{Fencing, qos2_of},
    segment::tail_cache::fitted,
};

/// The largest record of an [`Append::Record`], which leaves room for the batch's overhead.
const RECORD_BYTES_MAX: usize = (i32::MAX as usize) - (1 << 20);

/// Builds or checks the batch, if there is one.
pub(super) fn prepare(append: Append) -> Result<(Work, Ack), AppendError> {
    match append {
        Append::Batch { batch, ack } => Ok((of_client(batch, Fencing::None)?, ack)),
        Append::TransactionalBatch { batch, guard, ack } => {
            Ok((of_client(batch, fencing(guard))?, ack))
        }
        Append::Record {
            record,
            attributes,
            timestamp,
            qos2,
            ack,
        } => {
            if record.size_bytes() > RECORD_BYTES_MAX {
                return Err(AppendError::BatchTooLarge);
            }
            let work = MqttWork {
                records: MqttRecords::One(record, qos2),
                attributes,
                timestamp,
                searched_to: None,
            };
            Ok((Work::Mqtt(work), ack))
        }
        Append::Repeat { record, doubt } => {
            let (mut work, ack) = prepare(*record)?;
            if let Work::Mqtt(work) = &mut work {
                work.searched_to = Some(doubt.searched_to);
            }
            Ok((work, ack))
        }
        Append::Pair {
            first,
            second,
            unless_changed,
        } => of_pair(*first, *second, unless_changed),
        Append::Burst { records, .. } if records.is_empty() => Err(AppendError::InvalidBatch),
        Append::Burst { records, .. } if records.size_bytes() > BURST_BYTES_MAX => {
            Err(AppendError::BatchTooLarge)
        }
        Append::Burst {
            records,
            attributes,
            timestamp,
            ack,
        } => {
            let work = MqttWork {
                records: MqttRecords::Burst(records),
                attributes,
                timestamp,
                searched_to: None,
            };
            Ok((Work::Mqtt(work), ack))
        }
        Append::Records { records, ack } => Ok((
            of_broker(BatchOptions::default(), &records, Fencing::None)?,
            ack,
        )),
        Append::TransactionalRecords {
            records,
            producer,
            guard,
            ack,
        } => Ok((
            of_broker(transactional(producer), &records, fencing(guard))?,
            ack,
        )),
        Append::Marker {
            producer,
            marker,
            bumps_epoch,
            timestamp,
            ack,
        } => {
            let mut options = transactional(producer);
            options.attributes = options.attributes.with_control(true);
            let record = EncodedRecord::new(Some(&marker.key()), Some(&marker.value()), []);
            let fencing = if bumps_epoch {
                Fencing::EpochBump
            } else {
                Fencing::None
            };
            Ok((of_broker(options, &[(record, timestamp)], fencing)?, ack))
        }
    }
}

fn of_pair(
    first: Append,
    second: Append,
    unless_changed: Option<Arc<KeyWatch>>,
) -> Result<(Work, Ack), AppendError> {
    let (Work::Mqtt(mut work), ack) = prepare(first)? else {
        return Err(AppendError::InvalidBatch);
    };
    let MqttRecords::One(first, qos2) = work.records else {
        return Err(AppendError::InvalidBatch);
    };
    let Append::Record {
        record,
        attributes,
        timestamp,
        qos2: None,
        ..
    } = second
    else {
        return Err(AppendError::InvalidBatch);
    };
    if first.size_bytes() + record.size_bytes() > RECORD_BYTES_MAX {
        return Err(AppendError::BatchTooLarge);
    }

    let pair = RecordPair {
        first,
        second: record,
        second_attributes: attributes,
        second_timestamp: timestamp,
        unless_changed,
    };
    work.records = MqttRecords::Pair(Box::new(pair), qos2);
    Ok((Work::Mqtt(work), ack))
}

fn fencing(guard: Option<VerificationGuard>) -> Fencing {
    guard.map_or(Fencing::EpochBump, Fencing::Guard)
}

fn transactional((producer_id, producer_epoch): (ProducerId, ProducerEpoch)) -> BatchOptions {
    BatchOptions {
        attributes: Attributes(0).with_transactional(true),
        producer_id,
        producer_epoch,
        ..BatchOptions::default()
    }
}

fn of_client(batch: Bytes, fencing: Fencing) -> Result<Work, AppendError> {
    let header = batch_header(&batch)?;
    debug_assert!(
        mainstem_record::validate(&batch).is_ok(),
        "the caller must validate the batch"
    );
    Ok(Work::Batch {
        batch: owned(batch),
        header,
        internal: false,
        fencing,
    })
}

fn of_broker(
    options: BatchOptions,
    records: &[(EncodedRecord, TimestampMs)],
    fencing: Fencing,
) -> Result<Work, AppendError> {
    let bytes = records.iter().map(|(record, _)| record.size_bytes() + 32);
    let mut builder = BatchBuilder::with_capacity(options, bytes.sum());
    for (record, timestamp) in records {
        builder.push(0, *timestamp, record);
    }
    if builder.is_empty() {
        return Err(AppendError::InvalidBatch);
    }
    let batch = builder.finish().map_err(|_| AppendError::BatchTooLarge)?;
    Ok(Work::Batch {
        header: batch_header(&batch)?,
        batch,
        internal: true,
        fencing,
    })
}

/// Splits a leader's bytes into batches, and validates each batch as recovery does.
pub(super) fn prepare_replica(
    append: &ReplicaAppend,
    decompressed_bytes_max: usize,
) -> Result<ReplicaWork, AppendError> {
    let mut rest = append.batches.clone();
    let mut work = ReplicaWork {
        segment: append.segment,
        batches: Vec::new(),
        bytes: rest.len(),
        qos2: Vec::new(),
        copied: false,
    };

    let mut next = append.at;
    while !rest.is_empty() {
        let header = BatchHeader::parse(&rest).map_err(|_| AppendError::InvalidBatch)?;
        if header.size_bytes() > rest.len() || header.base_offset != next {
            return Err(AppendError::InvalidBatch);
        }
        let batch = rest.split_to(header.size_bytes());
        if check_stored(&batch).is_err() && !planted(Bug::UncheckedReplica) {
            return Err(AppendError::InvalidBatch);
        }

        qos2_of(&header, &batch, decompressed_bytes_max, |id| {
            work.qos2.push(id)
        });
        next = header.next_offset();
        work.batches.push((header, batch));
    }

    if work.batches.is_empty() {
        return Err(AppendError::InvalidBatch);
    }
    Ok(work)
}

/// Parses the header, and checks by the length and counts that `batch` is exactly one batch.
fn batch_header(batch: &[u8]) -> Result<BatchHeader, AppendError> {
    let header = BatchHeader::parse(batch).map_err(|_| AppendError::InvalidBatch)?;
    let counts = header.record_count >= 1
        && header.last_offset_delta.checked_add(1) == Some(header.record_count);
    let lacks_producer = header.attributes.is_transactional() && !header.has_producer();
    if header.size_bytes() != batch.len() || !counts || lacks_producer {
        return Err(AppendError::InvalidBatch);
    }
    Ok(header)
}

/// Returns a buffer that can be stamped, copying only if the buffer is shared or much larger.
fn owned(batch: Bytes) -> BytesMut {
    batch
        .try_into_mut()
        .map_or_else(|shared| BytesMut::from(&shared[..]), fitted)
}
