//! The calls between coordinators and partition leaders on different nodes.
//!
//! ```text
//! TRANSACTIONS call  version, 1, transactional id, producer, adds, coordinator
//!                    epoch, partitions                                             -> version, codes
//!                    version, 2, sender, generation, producer, commit, coordinator
//!                    epoch, bumps epoch, (partition, leader epoch)s                -> version, codes
//! ```

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use mainstem_broker_core::{
    Core, ErrorCode, Producer, TransactionRef,
    calls::{Endpoint, Incoming, Reply, malformed, stopping},
    codec::{Reader, Writer},
    transaction::TransactionMarker,
};
use mainstem_peers::Service;
use mainstem_record::{BrokerId, Incarnation, LeaderEpoch, Member, ProducerEpoch, ProducerId};

use super::{
    Shared, Verification,
    coordinator::TURN_WAIT,
    markers::{MarkerCall, WRITE_LIMIT},
};

/// The version of all bodies.
const VERSION: u8 = 1;
const KIND_VERIFY: u8 = 1;
const KIND_MARKERS: u8 = 2;

/// How long a call may take: a wait for a turn, and one write.
const CALL_LIMIT: Duration = WRITE_LIMIT.saturating_add(TURN_WAIT);

#[derive(Debug, PartialEq, Eq)]
enum Call<'a> {
    Verify(Verification<'a>),
    Markers(MarkerCall),
}

/// Asks a coordinator to verify or add partitions. Returns a code for each; `None` if it does not answer.
pub(super) async fn verify(
    core: &Core,
    coordinator: BrokerId,
    verification: &Verification<'_>,
) -> Option<Vec<ErrorCode>> {
    let codes = call(core, coordinator, encode_verify(verification)).await?;
    (codes.len() == verification.partitions.len()).then_some(codes)
}

/// Asks a leader to write markers. Returns a code for each partition; `None` if it does not answer.
pub(super) async fn send_markers(
    core: &Core,
    leader: BrokerId,
    markers: &MarkerCall,
) -> Option<Vec<ErrorCode>> {
    let codes = call(core, leader, encode_markers(markers)).await?;
    (codes.len() == markers.partitions.len()).then_some(codes)
}

async fn call(core: &Core, to: BrokerId, body: Bytes) -> Option<Vec<ErrorCode>> {
    let peers = core.access()?.peers();
    let answer = peers.call_when_free(to, Service::TRANSACTIONS, body, CALL_LIMIT);
    let answer = answer.await.inspect_err(|error| {
        tracing::debug!(node = %to, %error, "transaction call failed");
    });
    let answer = answer.ok()?;
    let mut reader = Reader::versioned(&answer, VERSION)?;
    reader.list(|reader| ErrorCode::from_code(reader.u16()?.cast_signed()))
}

fn write_producer(out: &mut Writer, producer: Producer) {
    out.i64(producer.id.0).u16(producer.epoch.0.cast_unsigned());
}

fn read_producer(reader: &mut Reader<'_>) -> Option<Producer> {
    Some(Producer {
        id: ProducerId(reader.i64()?),
        epoch: ProducerEpoch(reader.u16()?.cast_signed()),
    })
}

fn encode_verify(call: &Verification<'_>) -> Bytes {
    let transaction = call.transaction;
    let mut out = Writer::new(VERSION);
    out.u8(KIND_VERIFY).text(transaction.id);
    write_producer(&mut out, transaction.producer);
    out.u8(transaction.adds.into());
    out.u32(call.coordinator_epoch.cast_unsigned());
    out.varint(call.partitions.len() as u64);
    for id in &call.partitions {
        out.partition(*id);
    }
    out.finish()
}

fn encode_markers(call: &MarkerCall) -> Bytes {
    let mut out = Writer::new(VERSION);
    out.u8(KIND_MARKERS);
    out.u32(call.sender.broker.0.cast_unsigned());
    out.u64(call.sender.incarnation.0).u64(call.generation);
    write_producer(&mut out, call.marker.producer);
    out.u8(call.marker.commit.into());
    out.u32(call.marker.coordinator_epoch.cast_unsigned());
    out.u8(call.marker.bumps_epoch.into());
    out.varint(call.partitions.len() as u64);
    for (id, epoch) in &call.partitions {
        out.partition(*id).u32(epoch.0.cast_unsigned());
    }
    out.finish()
}

fn decode(body: &[u8]) -> Option<Call<'_>> {
    let mut reader = Reader::versioned(body, VERSION)?;
    match reader.u8()? {
        KIND_VERIFY => Some(Call::Verify(Verification {
            transaction: TransactionRef {
                id: reader.text()?,
                producer: read_producer(&mut reader)?,
                adds: reader.bool()?,
            },
            coordinator_epoch: reader.u32()?.cast_signed(),
            partitions: reader.list(Reader::partition)?,
        })),
        KIND_MARKERS => Some(Call::Markers(MarkerCall {
            sender: Member::new(
                BrokerId(reader.u32()?.cast_signed()),
                Incarnation(reader.u64()?),
            ),
            generation: reader.u64()?,
            marker: TransactionMarker {
                producer: read_producer(&mut reader)?,
                commit: reader.bool()?,
                coordinator_epoch: reader.u32()?.cast_signed(),
                bumps_epoch: reader.bool()?,
            },
            partitions: reader.list(|reader| {
                Some((
                    reader.partition()?,
                    LeaderEpoch(reader.u32()?.cast_signed()),
                ))
            })?,
        })),
        _ => None,
    }
}

/// Serves [`Service::TRANSACTIONS`].
pub(super) fn serve(core: &Core, shared: &Arc<Shared>) {
    Endpoint::calls(Arc::downgrade(shared), reply).serve(core, Service::TRANSACTIONS);
}

async fn reply(shared: Weak<Shared>, call: Incoming) -> Reply {
    let call = decode(&call.body).ok_or_else(malformed)?;
    let shared = shared.upgrade().ok_or_else(stopping)?;
    let codes = match call {
        Call::Verify(call) => shared.verify_here(&call).await,
        Call::Markers(call) => shared.markers.serve(&call).await,
    };
    let mut out = Writer::new(VERSION);
    out.varint(codes.len() as u64);
    for code in codes {
        out.u16(code.code().cast_unsigned());
    }
    Ok(out.finish())
}

#[cfg(test)]
mod tests {
    use mainstem_record::{PartitionId, PartitionIndex, TopicId};

    use super::*;

    #[test]
    fn calls_round_trip_and_truncated_ones_are_rejected() {
        let producer = Producer {
            id: ProducerId(7),
            epoch: ProducerEpoch(i16::MAX),
        };
        let partition = PartitionId {
            topic: TopicId(uuid::Uuid::from_u128(9)),
            index: PartitionIndex(3),
        };
        let transaction = TransactionRef {
            id: "orders",
            producer,
            adds: true,
        };
        let markers = MarkerCall {
            sender: Member::new(BrokerId(2), Incarnation(5)),
            generation: 11,
            marker: TransactionMarker {
                producer,
                commit: true,
                coordinator_epoch: 4,
                bumps_epoch: false,
            },
            partitions: vec![(partition, LeaderEpoch(6))],
        };
        let verify = Verification {
            transaction,
            partitions: vec![partition],
            coordinator_epoch: -1,
        };
        for (body, call) in [
            (encode_verify(&verify), Call::Verify(verify)),
            (encode_markers(&markers), Call::Markers(markers)),
        ] {
            assert_eq!(decode(&body), Some(call));
            assert!((0..body.len()).all(|end| decode(&body[..end]).is_none()));
        }
    }
}
