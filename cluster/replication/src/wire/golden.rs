//! Pins the bytes of every message about segments.

use mainstem_log::{AbortedTransaction, Sought};
use mainstem_peers::golden::{Golden, PARTITION};
use mainstem_record::{
    BrokerId, Incarnation, LeaderEpoch, Member, Offset, ProducerId, SegmentId, TimestampMs,
};
use uuid::Uuid;

use super::*;
use crate::machine::{FenceAnswer, leader::FollowRejection};

const SEGMENT: SegmentId = SegmentId(Uuid::from_u128(0xb0b1_b2b3_b4b5_b6b7_b8b9_babb_bcbd_bebf));
const MEMBER: Member = Member {
    broker: BrokerId(0x21),
    incarnation: Incarnation(0x22),
};
const OTHER: Member = Member {
    broker: BrokerId(0x31),
    incarnation: Incarnation(0x32),
};
const PAYLOAD: &str = "payload";

/// Pins samples of one type, with the texts of the errors.
macro_rules! pin {
    ($golden:ident, $type:ident, $samples:expr) => {
        for sample in $samples {
            let body = sample.encode();
            assert_eq!($type::decode(body.clone()), Ok(sample));
            $golden.pin_body(stringify!($type), &body, |body| {
                match $type::decode(body.clone()) {
                    Ok(decoded) => Ok(decoded.encode()),
                    Err(error) => Err(error.to_string()),
                }
            });
        }
    };
}

#[test]
fn golden_liveness() {
    let mut golden = Golden::default();
    let heartbeat = Heartbeat {
        member: MEMBER,
        image: 1,
        ready: true,
        draining: false,
        refused: vec![Suspect {
            member: OTHER,
            ago_ms: 2,
        }],
    };
    pin!(golden, Heartbeat, [heartbeat]);
    let roll = |replicas, leader| RollOrder {
        partition: PARTITION,
        segment: SEGMENT,
        replicas,
        leader,
    };
    let answer = |session, rolls| HeartbeatAnswer {
        image: 1,
        session,
        interval_ms: 2,
        rolls,
    };
    let answers = [
        answer(Session::Live, vec![roll(vec![], None)]),
        answer(
            Session::Live,
            vec![roll(vec![BrokerId(3), BrokerId(4)], None)],
        ),
        answer(
            Session::Live,
            vec![roll(vec![], Some(BrokerId(5))), roll(vec![], None)],
        ),
        answer(Session::Fenced, vec![]),
        answer(Session::Unknown, vec![]),
        answer(Session::NotController, vec![]),
    ];
    pin!(golden, HeartbeatAnswer, answers);
    golden.check(env!("CARGO_MANIFEST_DIR"), "liveness");
}

#[test]
fn golden_line_rates() {
    let rate = |peer, bytes_per_second| LineRate {
        peer: BrokerId(peer),
        bytes_per_second,
    };
    let rates = LineRates {
        received: vec![rate(2, 0x0504)],
        tried: Some(rate(6, 7)),
    };
    let bytes = b"\x01\x03\x01\0\0\0\x02\0\0\0\x04\x05\0\0\0\0\0\0\x01\x06\0\0\0\x07\0\0\0\0\0\0\0";
    assert_eq!(rates.encode(), &bytes[..]);
    assert_eq!(LineRates::decode(rates.encode()), Ok(rates));
}

#[test]
fn golden_probe() {
    let mut golden = Golden::default();
    let report = |member, stuck, sync_ms: Option<u32>| Report {
        member,
        stuck,
        is_slow: sync_ms.is_some(),
        sync_ms,
        delayed: vec![BrokerId(7)],
    };
    let probe = Probe {
        reports: vec![
            report(MEMBER, vec![], Some(1)),
            report(OTHER, vec![BrokerId(2)], None),
        ],
        padding: PAYLOAD.into(),
    };
    pin!(golden, Probe, [probe]);
    let answer = ProbeAnswer {
        image: 1,
        is_sidelined: true,
        has_controller: false,
        padding: PAYLOAD.into(),
    };
    pin!(golden, ProbeAnswer, [answer]);
    golden.check(env!("CARGO_MANIFEST_DIR"), "probe");
}

#[test]
fn golden_seal() {
    let mut golden = Golden::default();
    let questions = [
        SealQuestion::Fence {
            image: 1,
            orders: vec![FenceOrder {
                partition: PARTITION,
                segment: SEGMENT,
                version: 2,
            }],
        },
        SealQuestion::CopyTail(vec![CopyOrder {
            partition: PARTITION,
            segment: SEGMENT,
            from: MEMBER,
            at: Offset(1),
        }]),
        SealQuestion::DigestAt(vec![DigestQuestion {
            partition: PARTITION,
            segment: SEGMENT,
            end: Offset(1),
        }]),
    ];
    pin!(golden, SealQuestion, questions);
    let outcomes = [
        Ok(FenceAnswer {
            segment: SEGMENT,
            member: MEMBER,
            version: 1,
            certificate: Offset(2),
            leo: Offset(3),
        }),
        Err(Unfenced::NotYet),
        Err(Unfenced::Sealed),
        Err(Unfenced::NotHeld),
        Err(Unfenced::Failed),
    ];
    let fenced = outcomes.map(|outcome| Fenced {
        segment: SEGMENT,
        outcome,
    });
    let answers = [
        SealAnswer::Fenced {
            member: MEMBER,
            answers: fenced.to_vec(),
        },
        SealAnswer::Digests {
            member: MEMBER,
            answers: vec![DigestOf {
                segment: SEGMENT,
                end: Offset(1),
                bytes: 2,
                max_timestamp: TimestampMs(-1),
                stored_ms: None,
                digest: 3,
            }],
        },
        SealAnswer::Digests {
            member: MEMBER,
            answers: vec![DigestOf {
                segment: SEGMENT,
                end: Offset(1),
                bytes: 2,
                max_timestamp: TimestampMs(-1),
                stored_ms: Some(4),
                digest: 3,
            }],
        },
    ];
    pin!(golden, SealAnswer, answers);
    golden.check(env!("CARGO_MANIFEST_DIR"), "seal");
}

#[test]
fn golden_copy() {
    let mut golden = Golden::default();
    let asked = [
        Asked::Tail {
            from: MEMBER,
            at: Offset(1),
            bytes_max: 2,
        },
        Asked::ProducerState { position: 1 },
        Asked::Facts { position: 1 },
        Asked::Chunk { number: 1 },
        Asked::Batches {
            from: Offset(1),
            bytes_max: 2,
        },
        Asked::Time {
            from: Offset(1),
            sought: Sought::AtLeast(TimestampMs(2)),
        },
        Asked::Time {
            from: Offset(1),
            sought: Sought::Highest,
        },
        Asked::Stage(Compacted {
            by: MEMBER,
            image: 1,
            base: Offset(2),
            end: Offset(3),
            first_epoch: LeaderEpoch(4),
            epoch: LeaderEpoch(5),
            digest: 6,
        }),
        Asked::Forget,
        Asked::Verify,
    ];
    let questions = asked.map(|asked| CopyQuestion {
        partition: PARTITION,
        segment: SEGMENT,
        asked,
    });
    pin!(golden, CopyQuestion, questions);
    let aborted = AbortedTransaction {
        producer_id: ProducerId(2),
        first_offset: Offset(3),
        last_offset: Offset(4),
    };
    let transactional = |aborted| CopyAnswer::TransactionalBatches {
        end: Offset(1),
        aborted,
        batches: PAYLOAD.into(),
    };
    let answers = [
        CopyAnswer::Batches {
            end: Offset(1),
            batches: PAYLOAD.into(),
        },
        transactional(vec![aborted]),
        CopyAnswer::Corrupt { end: Offset(1) },
        CopyAnswer::Part {
            total: 1,
            bytes: PAYLOAD.into(),
        },
        CopyAnswer::Chunk(PAYLOAD.into()),
        CopyAnswer::Found(None),
        CopyAnswer::Found(Some((Offset(1), TimestampMs(2)))),
        CopyAnswer::Staged(None),
        CopyAnswer::Staged(Some(MEMBER)),
    ];
    pin!(golden, CopyAnswer, answers);
    let slice = CopyQuestion {
        partition: PARTITION,
        segment: SEGMENT,
        asked: Asked::ChunkSlice {
            number: 1,
            position: 2,
            bytes_max: 3,
        },
    };
    let arrival = CopyQuestion {
        partition: PARTITION,
        segment: SEGMENT,
        asked: Asked::Time {
            from: Offset(1),
            sought: Sought::ArrivedSince(TimestampMs(2)),
        },
    };
    pin!(golden, CopyQuestion, [slice, arrival]);
    golden.check(env!("CARGO_MANIFEST_DIR"), "copy");

    // The limit of lists does not apply to aborted transactions.
    let long = transactional(vec![aborted; SEGMENTS_MAX + 1]);
    assert_eq!(CopyAnswer::decode(long.encode()), Ok(long));
}

#[test]
fn golden_stream() {
    let mut golden = Golden::default();
    let hello = FollowerHello {
        follower: MEMBER,
        leader: OTHER,
        credit: 1,
    };
    pin!(golden, FollowerHello, [hello]);
    let follower = [
        FollowerSays::Follow(vec![FollowOf {
            partition: PARTITION,
            segment: SEGMENT,
            epoch: LeaderEpoch(1),
            leo: Offset(2),
            log_end: Offset(3),
        }]),
        FollowerSays::Unfollow(vec![SEGMENT]),
        FollowerSays::Ack {
            credit: 2,
            acks: vec![AckOf {
                segment: SEGMENT,
                leo: Offset(3),
            }],
        },
        FollowerSays::Want(vec![WantOf {
            partition: PARTITION,
            segment: SEGMENT,
            epoch: LeaderEpoch(2),
        }]),
        FollowerSays::Readers(vec![ReadersOf {
            segment: SEGMENT,
            has_readers: true,
        }]),
    ];
    pin!(golden, FollowerSays, follower);
    let append = |at, batches| AppendOf {
        segment: SEGMENT,
        at,
        high_watermark: Offset(1),
        batches,
    };
    let rejections = [
        FollowRejection::NotLeading,
        FollowRejection::Epoch(LeaderEpoch(-2)),
        FollowRejection::NotReplica,
        FollowRejection::StaleIncarnation(Incarnation(3)),
        FollowRejection::AboveLogEnd(Offset(4)),
    ];
    let rejected = rejections.map(|why| RejectedOf {
        segment: SEGMENT,
        why,
    });
    let leader = [
        LeaderSays::Append(vec![
            append(Offset(2), PAYLOAD.into()),
            append(Offset(3), "more".into()),
        ]),
        LeaderSays::Exposed(vec![ExposedOf {
            segment: SEGMENT,
            high_watermark: Offset(2),
        }]),
        LeaderSays::Rejected(rejected.to_vec()),
        LeaderSays::ProducerState(ProducerStateOf {
            segment: SEGMENT,
            is_last: true,
            bytes: PAYLOAD.into(),
        }),
    ];
    pin!(golden, LeaderSays, leader);
    let slice = LeaderSays::Slice {
        is_last: true,
        bytes: PAYLOAD.into(),
    };
    pin!(golden, LeaderSays, [slice]);
    pin!(golden, FollowerSays, [FollowerSays::SliceReceived]);
    golden.check(env!("CARGO_MANIFEST_DIR"), "stream");
}
