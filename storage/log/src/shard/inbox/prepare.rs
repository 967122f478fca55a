//! What is done with an append on its caller's task: everything that does not need the partition.

use bytes::{Bytes, BytesMut};
use mainstem_record::{BatchBuilder, BatchHeader, BatchOptions, check_stored};

use super::{ReplicaWork, Work};
use crate::{
    error::AppendError,
    partition::append::{Ack, Append, ReplicaAppend},
    planted::{Bug, planted},
    producer_state::qos2_of,
};

/// The largest record of [`Append::Record`]: with what a batch adds it still fits one.
const RECORD_BYTES_MAX: usize = (i32::MAX as usize) - (1 << 20);

/// Builds or checks the batch, if there is one.
pub(super) fn prepare(append: Append) -> Result<(Work, Ack), AppendError> {
    match append {
        Append::Batch { batch, ack } => {
            let header = batch_header(&batch)?;
            debug_assert!(
                mainstem_record::validate(&batch).is_ok(),
                "the caller must validate the batch"
            );
            let batch = owned(batch);
            let internal = false;
            let work = Work::Batch {
                batch,
                header,
                internal,
            };
            Ok((work, ack))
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
            let work = Work::Record {
                record,
                attributes,
                timestamp,
                qos2,
            };
            Ok((work, ack))
        }
        Append::Records { records, ack } => {
            let bytes = records.iter().map(|(record, _)| record.size_bytes() + 32);
            let mut builder = BatchBuilder::with_capacity(BatchOptions::default(), bytes.sum());
            for (record, timestamp) in &records {
                builder.push(0, *timestamp, record);
            }
            if builder.is_empty() {
                return Err(AppendError::InvalidBatch);
            }
            let batch = builder.finish().map_err(|_| AppendError::BatchTooLarge)?;
            let header = batch_header(&batch)?;
            let internal = true;
            let work = Work::Batch {
                batch,
                header,
                internal,
            };
            Ok((work, ack))
        }
    }
}

/// Takes the batches of a leader apart and checks each, as recovery does.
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

/// The header of what is one whole batch by its length and counts.
fn batch_header(batch: &[u8]) -> Result<BatchHeader, AppendError> {
    let header = BatchHeader::parse(batch).map_err(|_| AppendError::InvalidBatch)?;
    let counts = header.record_count >= 1
        && header.last_offset_delta.checked_add(1) == Some(header.record_count);
    if header.size_bytes() != batch.len() || !counts {
        return Err(AppendError::InvalidBatch);
    }
    Ok(header)
}

/// A buffer that can be stamped: the same one if nobody else holds it.
fn owned(batch: Bytes) -> BytesMut {
    batch
        .try_into_mut()
        .unwrap_or_else(|shared| BytesMut::from(&shared[..]))
}
