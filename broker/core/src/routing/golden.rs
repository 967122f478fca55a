//! Pins the bytes of forwarded appends and reads.

use bytes::Bytes;
use mainstem_log::{AbortedTransaction, Ack, AppendError, Appended, Doubt, Ends, Qos2Id};
use mainstem_peers::golden::{Golden, PARTITION};
use mainstem_record::{
    BatchBuilder, BatchOptions, BrokerId, EncodedRecord, EncodedRecords, Incarnation, Member,
    Offset, ProducerId, TimestampMs,
};

use super::{
    read_wire::{Answer, ReadRequest, TailResponse, decode_tail_request, encode_tail_request},
    sequence::BatchPosition,
    wire::{
        Claim, ForwardedBatch, Guard, GuardKind, Item, Payload, Routed, decode_outcomes,
        encode_batch, encode_outcomes,
    },
};
use crate::Isolation;

fn record() -> EncodedRecord {
    EncodedRecord::new(Some(b"k"), Some(b"v"), [])
}

fn items() -> Vec<Item> {
    let publish = |qos2| Payload::Record {
        record: record(),
        attributes: 1,
        timestamp: TimestampMs(2),
        qos2,
    };
    let item = |payload, ack| Item {
        payload,
        ack,
        guard: None,
        routed: None,
        doubt: None,
    };
    let plain = |ack| item(publish(None), ack);
    let guarded = |kind, claim| Item {
        guard: Some(Guard {
            client: "client".into(),
            claim,
            kind,
        }),
        ..plain(Ack::Durable)
    };
    let routed = |ack, undecided_level| Item {
        routed: Some(Routed {
            version: 300,
            undecided_level,
        }),
        ..plain(ack)
    };

    let claim = Claim {
        term: 3,
        owner: Member::new(BrokerId(4), Incarnation(5)),
    };
    let qos2 = Qos2Id {
        session: [0x33; 16],
        epoch: 4,
        sequence: 5,
    };
    let doubt = Some(Doubt {
        since: TimestampMs(6),
        searched_to: Offset(7),
    });
    let mut records = EncodedRecords::default();
    records.push(None, Some(b"one"), []);
    records.push(None, Some(b"two"), []);
    let burst = Payload::Burst {
        records,
        attributes: 1,
        timestamp: TimestampMs(2),
    };

    vec![
        plain(Ack::None),
        plain(Ack::Written),
        plain(Ack::Unhurried),
        plain(Ack::Deferrable),
        guarded(GuardKind::Present, None),
        guarded(GuardKind::New, Some(claim)),
        guarded(GuardKind::Last, Some(claim)),
        routed(Ack::Durable, None),
        routed(Ack::Unhurried, Some("level".into())),
        Item {
            doubt,
            ..routed(Ack::Deferrable, None)
        },
        Item {
            doubt,
            ..item(publish(Some(qos2)), Ack::Durable)
        },
        item(burst, Ack::Durable),
        item(
            Payload::Records(vec![(record(), TimestampMs(2))]),
            Ack::Durable,
        ),
    ]
}

#[test]
fn golden_appends() {
    let mut golden = Golden::default();
    let batch = |predecessor, items| ForwardedBatch {
        partition: PARTITION,
        position: BatchPosition {
            incarnation: Incarnation(0x11),
            number: 0x13,
            predecessor,
        },
        items,
    };
    let encode =
        |batch: &ForwardedBatch| encode_batch(batch.partition, batch.position, batch.items.iter());
    // Level 5 accepts one more acknowledgement code, and nothing else that level 4 has rejected.
    let decode = |body: &_| {
        let is_released = |item: &Item| item.ack != Ack::Readable;
        ForwardedBatch::decode(body).filter(|batch| batch.items.iter().all(is_released))
    };
    for item in items() {
        golden.pin("item", &batch(None, vec![item]), encode, decode);
    }
    let follower = batch(Some(0x12), items()[..2].to_vec());
    golden.pin("predecessor", &follower, encode, decode);
    let ack = Ack::Readable;
    let readable = batch(
        None,
        vec![Item {
            ack,
            ..items().remove(0)
        }],
    );
    golden.pin("readable", &readable, encode, ForwardedBatch::decode);

    let appended = |log_append_time, duplicate| Appended {
        base_offset: Offset(1),
        last_offset: Offset(2),
        log_append_time,
        log_start: Offset(3),
        duplicate,
    };
    let outcomes = vec![
        Ok(appended(None, true)),
        Ok(appended(Some(TimestampMs(4)), false)),
        Err(AppendError::BatchTooLarge),
        Err(AppendError::InvalidBatch),
        Err(AppendError::InvalidProducerEpoch),
        Err(AppendError::Removed),
        Err(AppendError::NoSpace),
        Err(AppendError::RollStalled),
        Err(AppendError::PartitionFailed),
        Err(AppendError::ShardFailed),
        Err(AppendError::SegmentFull),
        Err(AppendError::NotLeader),
        Err(AppendError::Rerouted),
    ];
    golden.pin(
        "outcomes",
        &outcomes,
        |outcomes| encode_outcomes(outcomes),
        |body| decode_outcomes(body),
    );
    golden.check(env!("CARGO_MANIFEST_DIR"), "appends");
}

#[test]
fn golden_reads() {
    let mut golden = Golden::default();
    let read = |isolation| ReadRequest::Read {
        partition: PARTITION,
        from: Offset(1),
        bytes_max: 2,
        isolation,
    };
    for request in [
        ReadRequest::Ends(PARTITION),
        read(Isolation::ReadUncommitted),
        read(Isolation::ReadCommitted),
        ReadRequest::OffsetAt(PARTITION, TimestampMs(1)),
        ReadRequest::OpenTransactions(PARTITION),
        ReadRequest::ArrivedSince(PARTITION, TimestampMs(1)),
    ] {
        golden.pin(
            "request",
            &request,
            |request| request.encode(),
            |body| ReadRequest::decode(body),
        );
    }
    golden.pin(
        "tail-request",
        &(PARTITION, Offset(1)),
        |tail| encode_tail_request(tail.0, tail.1),
        |body| decode_tail_request(body),
    );

    let answer = |stable_end, aborted, batches| Answer {
        ends: Ends {
            log_start: Offset(1),
            log_end: Offset(9),
            synced_end: Offset(8),
            committed_end: Offset(7),
            stable_end,
        },
        next: Offset(5),
        batches,
        aborted,
    };
    let aborted = AbortedTransaction {
        producer_id: ProducerId(2),
        first_offset: Offset(3),
        last_offset: Offset(4),
    };
    let mut builder = BatchBuilder::new(BatchOptions::default());
    builder.push(0, TimestampMs(1), &record());
    let batches = builder.finish().unwrap().freeze();
    let mut tails = vec![None];
    for answer in [
        answer(Offset(7), vec![], batches.clone()),
        answer(Offset(6), vec![], Bytes::new()),
        answer(Offset(7), vec![aborted], batches),
    ] {
        golden.pin("answer", &answer, Answer::encode, Answer::decode);
        tails.push(Some(answer));
    }
    for answer in tails {
        let response = TailResponse {
            partition: PARTITION,
            answer,
        };
        golden.pin(
            "tail",
            &response,
            TailResponse::encode,
            TailResponse::decode,
        );
    }
    golden.check(env!("CARGO_MANIFEST_DIR"), "reads");
}
