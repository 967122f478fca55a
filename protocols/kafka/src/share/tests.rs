//! Version 1 against the message codec, and version 2 against itself.

use bytes::Bytes;
use kafka_protocol::{
    messages::{ApiKey, ShareAcknowledgeResponse, ShareFetchResponse},
    protocol::Decodable,
};
use mainstem_broker_kafka::{Acknowledgement, ErrorCode, ShareLimits, ShareOutcome, ShareRequest};
use mainstem_record::Offset;

use super::*;
use crate::{api, bounded, handlers::hints::Node};

fn id(topic: u128, index: i32) -> PartitionId {
    let (topic, index) = (TopicId(Uuid::from_u128(topic)), PartitionIndex(index));
    PartitionId { topic, index }
}

#[test]
fn a_relayed_request_passes_the_gate_and_is_read_as_written() {
    let acknowledgement = Acknowledgement {
        first: Offset(3),
        last: Offset(4),
        kinds: Bytes::from_static(&[1, 4]),
    };
    let request = ShareRequest {
        group: "g".into(),
        member: "m".into(),
        epoch: 7,
        is_renewal: true,
        partitions: [
            (id(1, 0), vec![acknowledgement]),
            (id(1, 1), vec![]),
            (id(2, 0), vec![]),
        ]
        .into(),
        forgotten: vec![id(3, 5)],
        fetch: Some(ShareLimits {
            wait_ms: 1,
            bytes_min: 2,
            bytes_max: 3,
            records_max: 4,
            is_exact: true,
        }),
    };
    let (body, key) = (encode_fetch(&request), ApiKey::ShareFetch);
    assert!(bounded::check(api::find(key as i16).unwrap().1, 2, &body).is_ok());
    assert_eq!(decode_request(key, 2, &body), Ok(request));
}

#[test]
fn the_codec_and_a_gateway_read_the_responses() {
    let records = ShareOutcome {
        batches: vec![Bytes::from_static(b"batches")],
        acquired: vec![(Offset(5)..Offset(9), 2)],
        ..ShareOutcome::default()
    };
    let failed = ShareOutcome {
        error: Some(ErrorCode::NotLeaderOrFollower),
        acknowledge_error: Some(ErrorCode::InvalidRecordState),
        ..ShareOutcome::default()
    };
    let mut envelope = Envelope::default();
    envelope.response.lock_ms = 30_000;
    envelope.response.partitions = [(id(1, 0), records), (id(1, 1), failed)].into();
    envelope.nodes.push(Node {
        id: 2,
        host: "host".to_owned(),
        port: 9092,
    });
    let frame = envelope.encode(ApiKey::ShareFetch, 1, 0).to_bytes();
    assert_eq!(frame[..4], (frame.len() as u32 - 4).to_be_bytes());
    assert_eq!(
        decode_response(&frame.slice(4..)),
        Ok(Ok(envelope.response.clone()))
    );
    let mut body = frame.slice(9..);
    let fetched = ShareFetchResponse::decode(&mut body, 1).unwrap();
    assert!(body.is_empty());
    let first = &fetched.responses[0].partitions[0];
    assert_eq!(first.records.as_deref(), Some(&b"batches"[..]));
    assert_eq!(first.acquired_records[0].last_offset, 8);
    assert_eq!(first.current_leader.leader_id, -1);
    assert_eq!(fetched.node_endpoints[0].port, 9092);

    let mut body = envelope
        .encode(ApiKey::ShareAcknowledge, 1, 0)
        .to_bytes()
        .slice(9..);
    let acknowledged = ShareAcknowledgeResponse::decode(&mut body, 1).unwrap();
    assert!(body.is_empty());
    assert_eq!(acknowledged.responses[0].partitions[1].error_code, 121);
}
