//! The calls between coordinators and partition leaders on different nodes.
//!
//! ```text
//! TRANSACTIONS call  version, 1, transactional id, producer, adds, coordinator
//!                    epoch, partitions                                             -> version, codes
//!                    version, 2, sender, generation, producer, commit, coordinator
//!                    epoch, bumps epoch, (partition, leader epoch)s                -> version, codes, spans
//!                    version, 3, partition, producer, first offset                 -> version, code, id and fate
//! ```
//!
//! Kind 3, and the spans (partition, first and last offset), exist from feature level 3.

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
    TransactionService, Verification,
    coordinator::TURN_WAIT,
    machine::{Fate, Orphan, Span},
    markers::{Marked, MarkerCall, WRITE_LIMIT},
    orphans::Found,
};

/// The version of all bodies.
const VERSION: u8 = 1;
const KIND_VERIFY: u8 = 1;
const KIND_MARKERS: u8 = 2;
const KIND_FATE: u8 = 3;

/// The timeout of a call, which covers one wait for an entry's `turn` lock and one write.
const CALL_LIMIT: Duration = WRITE_LIMIT.saturating_add(TURN_WAIT);

#[derive(Debug, PartialEq, Eq)]
enum Call<'a> {
    Verify(Verification<'a>),
    Markers(MarkerCall),
    Fate(Orphan),
}

/// Asks a coordinator to verify or add partitions. Returns a code for each partition, or `None` if
/// there is no answer.
pub(super) async fn verify(
    core: &Core,
    coordinator: BrokerId,
    verification: &Verification<'_>,
) -> Option<Vec<ErrorCode>> {
    let answer = call(core, coordinator, encode_verify(verification)).await?;
    let codes = decode_marked(&answer)?.codes;
    (codes.len() == verification.partitions.len()).then_some(codes)
}

/// Asks a leader to write markers. Returns `None` if there is no answer.
pub(super) async fn send_markers(
    core: &Core,
    leader: BrokerId,
    markers: &MarkerCall,
) -> Option<Marked> {
    let marked = decode_marked(&call(core, leader, encode_markers(markers)).await?)?;
    (marked.codes.len() == markers.partitions.len()).then_some(marked)
}

/// Asks a coordinator for the fate of an orphan.
pub(super) async fn ask_fate(
    core: &Core,
    coordinator: BrokerId,
    orphan: Orphan,
) -> Result<Option<Found>, ErrorCode> {
    let answer = call(core, coordinator, encode_orphan(orphan)).await;
    let answer = answer.and_then(|answer| decode_found(&answer));
    answer.unwrap_or(Err(ErrorCode::CoordinatorNotAvailable))
}

async fn call(core: &Core, to: BrokerId, body: Bytes) -> Option<Bytes> {
    let peers = core.access()?.peers();
    let answer = peers.call_when_free(to, Service::TRANSACTIONS, body, CALL_LIMIT);
    let answer = answer.await.inspect_err(|error| {
        tracing::debug!(node = %to, %error, "transaction call failed");
    });
    answer.ok()
}

fn read_code(reader: &mut Reader<'_>) -> Option<ErrorCode> {
    ErrorCode::from_code(reader.u16()?.cast_signed())
}

fn encode_marked(marked: &Marked) -> Bytes {
    let mut out = Writer::new(VERSION);
    out.varint(marked.codes.len() as u64);
    for code in &marked.codes {
        out.u16(code.code().cast_unsigned());
    }
    if !marked.spans.is_empty() {
        out.varint(marked.spans.len() as u64);
        for (id, span) in &marked.spans {
            out.partition(*id).offset(span.first).offset(span.last);
        }
    }
    out.finish()
}

fn decode_marked(answer: &[u8]) -> Option<Marked> {
    let mut reader = Reader::versioned(answer, VERSION)?;
    let codes = reader.list(read_code)?;
    let spans = match reader.rest() {
        [] => Vec::new(),
        _ => reader.list(|reader| {
            let id = reader.partition()?;
            let first = reader.offset()?;
            let last = reader.offset()?;
            Some((id, Span { first, last }))
        })?,
    };
    Some(Marked { codes, spans })
}

fn encode_orphan(orphan: Orphan) -> Bytes {
    let mut out = Writer::new(VERSION);
    out.u8(KIND_FATE).partition(orphan.partition);
    write_producer(&mut out, orphan.producer);
    out.offset(orphan.first);
    out.finish()
}

fn encode_found(found: &Result<Option<Found>, ErrorCode>) -> Bytes {
    let mut out = Writer::new(VERSION);
    let code = found.as_ref().err().copied().unwrap_or(ErrorCode::None);
    out.u16(code.code().cast_unsigned());
    let found = found.as_ref().ok().and_then(Option::as_ref);
    out.optional(found, |out, (id, fate)| {
        out.text(id);
        match *fate {
            Fate::Open => out.u8(0),
            Fate::Committed(last) => out.u8(1).offset(last),
            Fate::Aborted => out.u8(2),
            Fate::Forgotten => out.u8(3),
        };
    });
    out.finish()
}

fn decode_found(answer: &[u8]) -> Option<Result<Option<Found>, ErrorCode>> {
    let mut reader = Reader::versioned(answer, VERSION)?;
    let code = read_code(&mut reader)?;
    let found = reader.optional(|reader| {
        let id: Arc<str> = reader.text()?.into();
        let fate = match reader.u8()? {
            0 => Fate::Open,
            1 => Fate::Committed(reader.offset()?),
            2 => Fate::Aborted,
            3 => Fate::Forgotten,
            _ => return None,
        };
        Some((id, fate))
    })?;
    Some(if code.is_ok() { Ok(found) } else { Err(code) })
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
        KIND_FATE => Some(Call::Fate(Orphan {
            partition: reader.partition()?,
            producer: read_producer(&mut reader)?,
            first: reader.offset()?,
        })),
        _ => None,
    }
}

/// Serves [`Service::TRANSACTIONS`].
pub(super) fn serve(core: &Core, shared: &Arc<TransactionService>) {
    Endpoint::calls(Arc::downgrade(shared), reply).serve(core, Service::TRANSACTIONS);
}

async fn reply(shared: Weak<TransactionService>, call: Incoming) -> Reply {
    let call = decode(&call.body).ok_or_else(malformed)?;
    let shared = shared.upgrade().ok_or_else(stopping)?;
    Ok(match call {
        Call::Verify(call) => encode_marked(&Marked {
            codes: shared.verify_here(&call).await,
            spans: Vec::new(),
        }),
        Call::Markers(call) => encode_marked(&shared.markers.serve(&call).await),
        Call::Fate(orphan) => encode_found(&shared.fate_here(orphan).await),
    })
}

#[cfg(test)]
mod tests {
    use mainstem_peers::golden::{Golden, PARTITION};
    use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};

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
        let (first, last) = (Offset(4), Offset(9));
        let orphan = Orphan {
            partition,
            producer,
            first,
        };
        for spans in [vec![], vec![(partition, Span { first, last })]] {
            let codes = vec![ErrorCode::None];
            let marked = Marked { codes, spans };
            assert_eq!(decode_marked(&encode_marked(&marked)), Some(marked));
        }
        let fates = [
            Fate::Open,
            Fate::Committed(last),
            Fate::Aborted,
            Fate::Forgotten,
        ];
        let found = fates.map(|fate| Ok(Some((Arc::from("orders"), fate))));
        for found in found
            .into_iter()
            .chain([Ok(None), Err(ErrorCode::NotCoordinator)])
        {
            assert_eq!(decode_found(&encode_found(&found)), Some(found));
        }
        for (body, call) in [
            (encode_orphan(orphan), Call::Fate(orphan)),
            (encode_verify(&verify), Call::Verify(verify)),
            (encode_markers(&markers), Call::Markers(markers)),
        ] {
            assert_eq!(decode(&body), Some(call));
            assert!((0..body.len()).all(|end| decode(&body[..end]).is_none()));
        }
    }

    #[test]
    fn golden_transactions() {
        let producer = Producer {
            id: ProducerId(7),
            epoch: ProducerEpoch(8),
        };
        let verify = Verification {
            transaction: TransactionRef {
                id: "orders",
                producer,
                adds: true,
            },
            partitions: vec![PARTITION],
            coordinator_epoch: -1,
        };
        let markers = MarkerCall {
            sender: Member::new(BrokerId(2), Incarnation(3)),
            generation: 4,
            marker: TransactionMarker {
                producer,
                commit: true,
                coordinator_epoch: 5,
                bumps_epoch: false,
            },
            partitions: vec![(PARTITION, LeaderEpoch(6))],
        };
        let orphan = Orphan {
            partition: PARTITION,
            producer,
            first: Offset(9),
        };
        let mut golden = Golden::default();
        for call in [
            Call::Verify(verify),
            Call::Markers(markers),
            Call::Fate(orphan),
        ] {
            golden.pin_body("call", &encode_call(&call), |body| {
                decode(body)
                    .as_ref()
                    .map(encode_call)
                    .ok_or_else(String::new)
            });
        }
        let span = Span {
            first: Offset(4),
            last: Offset(9),
        };
        for spans in [vec![], vec![(PARTITION, span)]] {
            let codes = vec![ErrorCode::None, ErrorCode::NotCoordinator];
            golden.pin("marked", &Marked { codes, spans }, encode_marked, |body| {
                decode_marked(body)
            });
        }
        let fates = [
            Fate::Open,
            Fate::Committed(Offset(9)),
            Fate::Aborted,
            Fate::Forgotten,
        ];
        let mut answers = vec![Ok(None), Err(ErrorCode::NotCoordinator)];
        answers.extend(fates.map(|fate| Ok(Some((Arc::from("orders"), fate)))));
        for found in answers {
            golden.pin("found", &found, encode_found, |body| decode_found(body));
        }
        golden.check(env!("CARGO_MANIFEST_DIR"), "transactions");
    }

    fn encode_call(call: &Call<'_>) -> Bytes {
        match call {
            Call::Verify(call) => encode_verify(call),
            Call::Markers(call) => encode_markers(call),
            Call::Fate(orphan) => encode_orphan(*orphan),
        }
    }
}
