//! Kafka requests, to a node that has a topic, groups and an open transaction.

use bytes::Buf as _;
use kafka_protocol::messages::ApiKey;

use super::{
    BYTES_FACTOR, BYTES_FREE, KAFKA, KAFKA_SASL, SEPARATOR, Server, find, repair_each,
    requests::{Ids, framed, login},
    with_server,
};
use crate::{Target, Trace, targets::batch};

/// The length and the correlation id of a response.
const RESPONSE_HEADER_BYTES: usize = 8;

pub(in crate::targets) const REQUESTS: Target = Target {
    name: "kafka-requests",
    run,
    seeds,
    repair: |input| repair_each(input, repair),
    bytes_free: BYTES_FREE,
    bytes_factor: BYTES_FACTOR,
    short: 60,
};

/// A Fetch of what [`super::mqtt::canary`] has published.
pub(super) fn canary() -> Vec<u8> {
    let template = "-1 0 0 65536 0i8 [ 'canary [ 0 0i64 65536 ] ]";
    Ids::default().encode(ApiKey::Fetch, 4, template)
}

/// Creates what the templates name.
async fn set_up(server: &Server) -> Ids {
    let (mut connection, mut ids) = (server.connect(KAFKA).await, Ids::default());
    for request in [
        ids.request(ApiKey::Metadata, 1),
        ids.request(ApiKey::FindCoordinator, 0),
        ids.encode(ApiKey::FindCoordinator, 1, "'tx 1i8"),
        ids.request(ApiKey::Produce, 3),
        ids.request(ApiKey::OffsetCommit, 2),
        ids.request(ApiKey::ConsumerGroupHeartbeat, 0),
        ids.request(ApiKey::CreateAcls, 1),
    ] {
        connection.send(&request).await;
    }
    let image = server.node.metadata.image();
    ids.topic = image.topic("t").expect("the topic").id.0.into_bytes();

    let join = "'g 30000 ' 'consumer [ 'range $subscription ]";
    let joined = connection
        .send(&ids.encode(ApiKey::JoinGroup, 0, join))
        .await;
    // The leader's id follows the name of the protocol.
    let mut leader = &joined[find(&joined, b"range").expect("a generation") + 5..];
    let length = leader.get_u16();
    ids.member = leader[..usize::from(length)].to_vec();

    let producer = connection
        .send(&ids.request(ApiKey::InitProducerId, 0))
        .await;
    // The id follows the throttle time and the error code.
    ids.producer = (&producer[RESPONSE_HEADER_BYTES + 6..]).get_i64();
    for request in [
        ids.request(ApiKey::AddPartitionsToTxn, 0),
        ids.request(ApiKey::AddOffsetsToTxn, 0),
        ids.encode(
            ApiKey::Produce,
            3,
            "'tx -1i16 1000 [ 't [ 0 $transactional ] ]",
        ),
    ] {
        connection.send(&request).await;
    }
    let earliest = "[ 32i8 'pool [ 'share.auto.offset.reset 0i8 'earliest ] ] 0i8";
    let request = ids.encode(ApiKey::IncrementalAlterConfigs, 0, earliest);
    connection.send(&request).await;
    // It creates the topic of the share groups' state, which takes longer than a client here waits.
    let request = ids.request(ApiKey::AlterShareGroupOffsets, 0);
    let mut response = connection.send(&request).await;
    while response.is_empty() && !connection.is_closed {
        response = connection.send(&[]).await;
    }
    ids
}

/// One input for each advertised API, with a request of each version; and logins.
fn seeds() -> Vec<Vec<u8>> {
    let (ids, advertised) = with_server(async |server| {
        let ids = set_up(server).await;
        let request = ids.request(ApiKey::ApiVersions, 0);
        (ids, server.connect(KAFKA).await.send(&request).await)
    });
    let mut seeds: Vec<Vec<Vec<u8>>> = Vec::new();
    // The APIs follow the error code and their count.
    for mut api in advertised[RESPONSE_HEADER_BYTES + 6..].chunks(6) {
        let key = ApiKey::try_from(api.get_i16()).expect("a known API");
        // Produce advertises versions that it does not serve.
        let versions = api.get_i16().max(key.valid_versions().min)..=api.get_i16();
        let requests = versions.map(|version| ids.request(key, version));
        match key {
            ApiKey::SaslHandshake => {}
            // A connection logs in once.
            ApiKey::SaslAuthenticate => seeds.extend(requests.map(|request| {
                let handshake = ids.request(ApiKey::SaslHandshake, 1);
                vec![handshake, request, ids.request(ApiKey::Metadata, 12)]
            })),
            // A share session ends with its connection.
            ApiKey::ShareAcknowledge => {
                let fetch = ids.request(ApiKey::ShareFetch, 1);
                seeds.push([fetch].into_iter().chain(requests).collect());
            }
            _ => seeds.push(requests.collect()),
        }
    }
    seeds.push(vec![
        ids.request(ApiKey::SaslHandshake, 0),
        framed(&login()),
    ]);
    seeds.push(vec![
        ids.encode(ApiKey::SaslHandshake, 1, "'SCRAM-SHA-256"),
        ids.encode(ApiKey::SaslAuthenticate, 2, "=n,,n=admin,r=nonce"),
    ]);
    seeds.iter().map(|seed| seed.join(SEPARATOR)).collect()
}

/// Makes the length of a frame right, and the checksum of a record batch in it.
fn repair(frame: &mut [u8]) {
    let Some((length, request)) = frame.split_first_chunk_mut::<4>() else {
        return;
    };
    *length = (request.len() as i32).to_be_bytes();
    // A batch has its base offset and its length before these: no leader epoch, and the magic byte.
    let start = find(request, b"\xff\xff\xff\xff\x02").and_then(|at| at.checked_sub(12));
    if let Some(start) = start.filter(|_| request.starts_with(&[0, 0])) {
        let length = (&request[start + 8..]).get_u32() as usize;
        batch::repair(&mut request[start..], 12 + length);
    }
}

/// An input that begins with a SaslHandshake goes to the listener that demands a login.
fn port(input: &[u8]) -> u16 {
    if input.get(4..6) == Some(&(ApiKey::SaslHandshake as i16).to_be_bytes()[..]) {
        KAFKA_SASL
    } else {
        KAFKA
    }
}

fn run(input: &[u8], trace: &mut Trace) {
    with_server(async |server| {
        set_up(server).await;
        server.feed(port(input), 0, input, trace).await;
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The only errors that the seeds get. Most arise because a later version repeats what an earlier one
    /// has done.
    const ERRORS: &[&str] = &[
        "JoinGroup MemberIdRequired",
        "LeaveGroup UnknownMemberId",
        "DeleteTopics UnknownTopicId",
        "DeleteTopics UnknownTopicOrPartition",
        "EndTxn InvalidTxnState",
        "DeleteGroups GroupIdNotFound",
        "ElectLeaders ElectionNotNeeded",
        "DescribeUserScramCredentials ResourceNotFound",
        "UnregisterBroker BrokerIdNotRegistered",
    ];

    #[test]
    fn seeds_are_answered_by_their_handlers() {
        let mut errors = Vec::new();
        for seed in seeds() {
            with_server(async |server| {
                set_up(server).await;
                let responses = server.send_each(port(&seed), 0, &seed).await;
                let counted = server.counted();
                assert!(!responses.contains(&Vec::new()), "{seed:?}: {counted:?}");
                let prefix = "kafka_request_errors_total ";
                let found = counted.iter().filter_map(|it| it.strip_prefix(prefix));
                errors.extend(found.map(str::to_owned));
            });
        }
        assert_eq!(errors, ERRORS);
    }
}
