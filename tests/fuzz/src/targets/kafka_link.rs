//! The responses of another Kafka cluster to a link.

use bytes::{BufMut, Bytes};
use kafka_protocol::{
    messages::{
        self as m,
        api_versions_response::ApiVersion,
        create_topics_response::CreatableTopicResult,
        describe_configs_response::{DescribeConfigsResourceResult, DescribeConfigsResult},
        fetch_response::{AbortedTransaction, FetchableTopicResponse, PartitionData},
        list_offsets_response::{ListOffsetsPartitionResponse, ListOffsetsTopicResponse},
        metadata_response::{
            MetadataResponseBroker, MetadataResponsePartition, MetadataResponseTopic,
        },
        produce_response::{PartitionProduceResponse, TopicProduceResponse},
    },
    protocol::{Encodable, HeaderVersion},
};
use mainstem_record::{Attributes, Codec};

use super::{
    Target,
    batch::{marker, repair_first, sample},
};

/// Where the length of the records begins in a seed of Fetch, behind one aborted transaction.
const LENGTH_AT: usize = 2 + 5 + 11 + 17 + 30 + 18 + 4;

pub(super) const RESPONSES: Target = Target {
    name: "kafka-link",
    run: |input, trace| trace.note(mainstem_links::fuzz_kafka::response(input)),
    seeds,
    repair: |input| {
        let mut length = input.iter().skip(LENGTH_AT);
        if let Some(last) = length.position(|byte| *byte < 0x80)
            && input.starts_with(&[1])
        {
            // The tagged fields of the partition, the topic and the response follow.
            let records = LENGTH_AT + last + 1..input.len() - 3;
            repair_first(input.get_mut(records).unwrap_or_default());
        }
    },
    // The gate's allowance for a small message, and the buffers of the codecs.
    bytes_free: 16 << 20,
    bytes_factor: 64,
    short: 20_000,
};

fn seed<R: Encodable + HeaderVersion>(key: u8, version: u8, response: &R) -> Vec<u8> {
    let mut input = vec![key, version];
    input.put_bytes(0, 4 + R::header_version(version.into()) as usize);
    let encoded = response.encode(&mut input, version.into());
    encoded.expect("a valid response");
    input
}

fn fetch(records: Vec<u8>) -> m::FetchResponse {
    let aborted = AbortedTransaction::default().with_producer_id(7.into());
    let partition = PartitionData::default()
        .with_aborted_transactions(Some(vec![aborted]))
        .with_records(Some(records.into()));
    let topic = FetchableTopicResponse::default().with_partitions(vec![partition]);
    m::FetchResponse::default().with_responses(vec![topic])
}

fn seeds() -> Vec<Vec<u8>> {
    let topic = MetadataResponseTopic::default()
        .with_name(Some(m::TopicName("t".into())))
        .with_partitions(vec![MetadataResponsePartition::default()]);
    let metadata = m::MetadataResponse::default()
        .with_brokers(vec![
            MetadataResponseBroker::default().with_host("::1".into()),
        ])
        .with_topics(vec![topic]);
    let produced = vec![PartitionProduceResponse::default()];
    let produced = vec![TopicProduceResponse::default().with_partition_responses(produced)];
    let listed = vec![ListOffsetsPartitionResponse::default()];
    let listed = vec![ListOffsetsTopicResponse::default().with_partitions(listed)];
    let (apis, created) = (
        vec![ApiVersion::default()],
        vec![CreatableTopicResult::default()],
    );
    let configs = vec![DescribeConfigsResourceResult::default()];
    let described = vec![DescribeConfigsResult::default().with_configs(configs)];
    let challenge = Bytes::from_static(b"r=nonce1,s=c2FsdA==,i=4096");
    let mut seeds = vec![
        seed(
            0,
            8,
            &m::ProduceResponse::default().with_responses(produced),
        ),
        seed(2, 5, &m::ListOffsetsResponse::default().with_topics(listed)),
        seed(3, 8, &metadata),
        seed(3, 10, &metadata),
        seed(
            17,
            1,
            &m::SaslHandshakeResponse::default().with_mechanisms(vec!["PLAIN".into()]),
        ),
        seed(
            18,
            0,
            &m::ApiVersionsResponse::default().with_api_keys(apis),
        ),
        seed(
            19,
            4,
            &m::CreateTopicsResponse::default().with_topics(created),
        ),
        seed(22, 1, &m::InitProducerIdResponse::default()),
        seed(
            32,
            2,
            &m::DescribeConfigsResponse::default().with_results(described),
        ),
        seed(
            36,
            1,
            &m::SaslAuthenticateResponse::default().with_auth_bytes(challenge),
        ),
    ];
    let transaction = sample(Codec::None, 2, Attributes(0).with_transactional(true));
    seeds.push(seed(1, 13, &fetch([transaction, marker()].concat())));
    let batch = |codec| seed(1, 13, &fetch(sample(codec, 3, Attributes(0))));
    seeds.extend(Codec::ALL.map(batch));
    seeds
}
