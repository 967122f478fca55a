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
//! A span is a partition, with a first and a last offset.

use std::{
    sync::{Arc, Weak},
    time::Duration,
};

use bytes::Bytes;
use mainstem_broker_core::{
    Core, ErrorCode,
    calls::{Endpoint, Incoming, Reply, malformed, stopping},
    codec::{self, Input, Reader, Writer, layout},
};
use mainstem_peers::Service;
use mainstem_record::BrokerId;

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

layout! {
    enum Call<'a> {
        KIND_VERIFY => Verify(verification),
        KIND_MARKERS => Markers(markers),
        KIND_FATE => Fate(orphan),
    }
    struct Verification<'a> { transaction, coordinator_epoch, partitions }
    struct MarkerCall { sender, generation, marker, partitions }
    struct Orphan { partition, producer, first }
    struct Span { first, last }
    enum Fate {
        0 => Open,
        1 => Committed(last),
        2 => Aborted,
        3 => Forgotten,
    }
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
    call(core, coordinator, encode_orphan(orphan))
        .await
        .and_then(|answer| decode_found(&answer))
        .unwrap_or(Err(ErrorCode::CoordinatorNotAvailable))
}

async fn call(core: &Core, to: BrokerId, body: Bytes) -> Option<Bytes> {
    let peers = core.routing.access()?.peers();
    peers
        .call_when_free(to, Service::TRANSACTIONS, body, CALL_LIMIT)
        .await
        .inspect_err(|error| {
            tracing::debug!(node = %to, %error, "transaction call failed");
        })
        .ok()
}

fn encode_verify(verification: &Verification<'_>) -> Bytes {
    codec::encode(VERSION, &(KIND_VERIFY, verification))
}

fn encode_markers(markers: &MarkerCall) -> Bytes {
    codec::encode(VERSION, &(KIND_MARKERS, markers))
}

fn encode_orphan(orphan: Orphan) -> Bytes {
    codec::encode(VERSION, &Call::Fate(orphan))
}

fn decode(body: &[u8]) -> Option<Call<'_>> {
    codec::decode(VERSION, body)
}

fn encode_marked(marked: &Marked) -> Bytes {
    if marked.spans.is_empty() {
        codec::encode(VERSION, &marked.codes)
    } else {
        codec::encode(VERSION, &(&marked.codes, &marked.spans))
    }
}

fn decode_marked(answer: &[u8]) -> Option<Marked> {
    let mut reader = Reader::versioned(answer, VERSION)?;
    let codes = reader.get()?;
    let spans = match reader.rest() {
        [] => Vec::new(),
        _ => reader.get()?,
    };
    Some(Marked { codes, spans })
}

fn encode_found(found: &Result<Option<Found>, ErrorCode>) -> Bytes {
    match found {
        Ok(found) => codec::encode(VERSION, &(ErrorCode::None, found)),
        Err(code) => codec::encode(VERSION, &(code, None::<Found>)),
    }
}

fn decode_found(answer: &[u8]) -> Option<Result<Option<Found>, ErrorCode>> {
    let (code, found): (ErrorCode, _) = codec::decode(VERSION, answer)?;
    Some(if code.is_ok() { Ok(found) } else { Err(code) })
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
    use mainstem_broker_core::{Producer, TransactionRef, transaction::TransactionMarker};
    use mainstem_peers::golden::{Golden, PARTITION};
    use mainstem_record::{
        Incarnation, LeaderEpoch, Member, Offset, PartitionId, PartitionIndex, ProducerEpoch,
        ProducerId, TopicId,
    };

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
