//! Every record survives the way there and back, and those of the first release stay readable.

use std::sync::Arc;

use mainstem_broker_core::Principal;
use mainstem_broker_mapping::{MessageProperties, UserId};
use mainstem_record::{BrokerId, Incarnation, Member, PartitionIndex, TopicId};
use proptest::prelude::*;
use uuid::Uuid;

use super::*;

fn partition() -> impl Strategy<Value = PartitionId> {
    (any::<u128>(), 0..i32::MAX).prop_map(|(topic, index)| PartitionId {
        topic: TopicId(Uuid::from_u128(topic)),
        index: PartitionIndex(index),
    })
}

fn positions() -> impl Strategy<Value = Vec<(PartitionId, Offset)>> {
    prop::collection::vec((partition(), (0..i64::MAX).prop_map(Offset)), 0..5)
}

fn qos() -> impl Strategy<Value = QoS> {
    (0u8..3).prop_map(|bits| QoS::from_bits(bits).expect("three of them"))
}

fn will() -> impl Strategy<Value = Will> {
    (
        ".{0,9}",
        any::<Vec<u8>>(),
        qos(),
        any::<(bool, u32)>(),
        any::<Option<u32>>(),
        any::<Vec<(String, String)>>(),
    )
        .prop_map(
            |(topic, payload, qos, (retain, delay_s), expiry_s, user)| Will {
                topic,
                payload: payload.into(),
                qos,
                retain,
                delay_s,
                properties: MessageProperties {
                    expiry_s,
                    user,
                    ..MessageProperties::default()
                },
            },
        )
}

fn user() -> impl Strategy<Value = (User, IpAddr)> {
    (".{1,9}", any::<Option<i64>>(), any::<IpAddr>()).prop_map(|(name, id, address)| {
        let (principal, id) = (Principal::user(&name), id.map(UserId));
        (User { principal, id }, address)
    })
}

fn flight() -> impl Strategy<Value = FlightRecord> {
    let origin = prop_oneof![
        Just(FlightOrigin::Feed),
        Just(FlightOrigin::Shared),
        any::<u64>().prop_map(|token| FlightOrigin::Taking(Take {
            group: "g/a".into(),
            token
        })),
        ".{1,9}".prop_map(FlightOrigin::Retained)
    ];
    (
        any::<(u16, bool, bool)>(),
        qos(),
        origin,
        partition(),
        0..i64::MAX,
        any::<Vec<u32>>(),
    )
        .prop_map(
            |((packet_id, released, retain), qos, origin, partition, offset, subscription_ids)| {
                FlightRecord {
                    packet_id,
                    qos,
                    released,
                    retain,
                    origin,
                    partition,
                    offset: Offset(offset),
                    subscription_ids,
                }
            },
        )
}

proptest! {
    #[test]
    fn records_come_back_as_they_were(
        id in any::<[u8; 16]>(),
        (epoch, expiry_s) in any::<(u32, u32)>(),
        offline_since_ms in any::<Option<i64>>(),
        will in prop::option::of(will()),
        user in prop::option::of(user()),
        starts in positions(),
        inflight in prop::collection::vec(flight(), 0..5),
        qos in qos(),
        (no_local, retain_as_published, subscription_id) in any::<(bool, bool, Option<u32>)>(),
        sequence in any::<u64>(),
    ) {
        let will_origin = will.as_ref().and(offline_since_ms).map(|ms| WillOrigin::LostAt(TimestampMs(ms)));
        let session = SessionRecord { id, epoch, expiry_s, offline_since_ms, will, will_intent: None, will_origin, user: user.clone(), login_rights: None };
        prop_assert_eq!(SessionRecord::decode(&session.encode()), Some(session));
        let options = Options { qos, no_local, retain_as_published, subscription_id };
        let subscription = SubscriptionRecord { options, starts: starts.clone(), in_progress: InProgress::default() };
        prop_assert_eq!(SubscriptionRecord::decode(&subscription.encode()), Some(subscription));
        let partition = starts.first().map(|(partition, _)| *partition);
        let walk = |live_from: Option<Arc<[(PartitionId, Offset)]>>| WalkRecord { filter: "b/#".into(), after: no_local.then(|| "b/1".into()), live_from };
        let shared = Some(Arc::from(starts.as_slice()));
        let mut walks = vec![walk(shared.clone()), walk(None), walk(shared)];
        walks.retain(|_| retain_as_published);
        let excepted = starts.iter().map(|(id, _)| *id).collect();
        let progress = (starts.len() % 2 == 1).then_some(progress::ProgressReference { generation: 7, excepted });
        let outbound = OutboundRecord { progress, walks, feeds: starts, inflight, replays: Vec::new(), retained: vec!["a/#".to_owned(); usize::from(no_local)] };
        prop_assert_eq!(OutboundRecord::decode(&outbound.encode()), Some(outbound));
        let intent = Intent { sequence, is_stored: no_local, partition, since_ms: partition.and(offline_since_ms) };
        prop_assert_eq!(Intent::decode(&intent.encode()), Some(intent));
        let owner = Member::new(BrokerId(3), Incarnation(sequence));
        let claim = Claim { term: epoch, owner };
        let user = user.map(|(user, _)| user);
        prop_assert_eq!(decode_claim(&encode_claim(claim, user.as_ref())), Some((claim, user)));
    }

    #[test]
    fn keys_come_back_and_differ(client in ".{0,12}", filter in ".{0,12}", packet_id in any::<u16>()) {
        let keys = [
            Key::Session { client: &client },
            Key::Subscription { client: &client, filter: &filter },
            Key::Intent { client: &client, packet_id },
            Key::Outbound { client: &client },
            Key::Claim { client: &client },
            Key::SiteReport { client: &client },
            Key::Will { client: &client, epoch: packet_id.into() },
        ];
        let mut encoded: Vec<Bytes> = keys.iter().map(Key::encode).collect();
        for (key, bytes) in keys.iter().zip(&encoded) {
            prop_assert_eq!(Key::decode(bytes), Some(*key));
        }
        encoded.dedup();
        prop_assert_eq!(encoded.len(), keys.len());
    }

    #[test]
    fn damaged_bytes_are_refused_without_panic(bytes in prop::collection::vec(any::<u8>(), 0..60)) {
        let mut with_format = vec![FORMAT];
        with_format.extend(&bytes);
        for bytes in [&bytes, &with_format] {
            let _ = (Key::decode(bytes), SessionRecord::decode(bytes));
            let _ = (SubscriptionRecord::decode(bytes), OutboundRecord::decode(bytes));
            let _ = decode_claim(bytes);
        }
    }
}

#[test]
fn the_user_follows_what_the_first_release_wrote() {
    // Format, id, epoch 2, expiry 60, online, no will.
    let released = [&[1][..], &[7; 16], &[0, 0, 0, 2, 0, 0, 0, 60, 0, 0]].concat();
    let mut session = SessionRecord {
        id: [7; 16],
        epoch: 2,
        expiry_s: 60,
        offline_since_ms: None,
        will: None,
        will_intent: None,
        will_origin: None,
        user: None,
        login_rights: None,
    };
    assert_eq!(
        session.encode(),
        released,
        "nothing new for an anonymous one"
    );
    assert_eq!(SessionRecord::decode(&released).as_ref(), Some(&session));

    let ann = User {
        principal: Principal::user("ann"),
        id: Some(UserId(5)),
    };
    session.user = Some((ann, IpAddr::from([10, 0, 0, 9])));
    let id = [1, 0, 0, 0, 0, 0, 0, 0, 5];
    let owned = [&released[..], b"\x08User:ann", &id, &[4, 10, 0, 0, 9]].concat();
    assert_eq!(session.encode(), owned);
    for cut in released.len() + 1..owned.len() {
        assert_eq!(SessionRecord::decode(&owned[..cut]), None, "cut at {cut}");
    }
}
