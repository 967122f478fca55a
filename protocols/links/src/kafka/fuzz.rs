//! The fuzzing entry points, which decode a remote's bytes as a Kafka link does, without a
//! connection.

use bytes::Bytes;
use kafka_protocol::messages::{self as m, metadata_request::MetadataRequestTopic};
use mainstem_kafka::client::{self, Call};
use mainstem_record::validate_records;

use super::{
    cluster::{leader_addresses, topics_of},
    committed::{Committed, Fetched},
    sasl::Scram,
    topic_name,
};

/// A lower limit than a link's, which keeps an execution short.
const DECOMPRESSED_BYTES_MAX: usize = 64 << 10;

/// Reads an API key, a version, and the frame of a response with correlation id 0. Returns the outcome.
pub fn response(input: &[u8]) -> &'static str {
    fn decode<R: Call>(version: u8, frame: &[u8]) -> Option<R::Response> {
        let version = i16::from(version).clamp(R::SHAPE.min, R::SHAPE.max);
        client::decode::<R>(version, 0, Bytes::copy_from_slice(frame)).ok()
    }

    let [key, version, frame @ ..] = input else {
        return "short";
    };

    let version = *version;
    let outcome = match key {
        0 => decode::<m::ProduceRequest>(version, frame).map(|_| "Produce"),
        1 => decode::<m::FetchRequest>(version, frame).map(|response| fetched(&response)),
        2 => decode::<m::ListOffsetsRequest>(version, frame).map(|_| "ListOffsets"),
        3 => decode::<m::MetadataRequest>(version, frame).map(|response| metadata(&response)),
        17 => decode::<m::SaslHandshakeRequest>(version, frame).map(|_| "SaslHandshake"),
        18 => decode::<m::ApiVersionsRequest>(version, frame).map(|_| "ApiVersions"),
        19 => decode::<m::CreateTopicsRequest>(version, frame).map(|_| "CreateTopics"),
        22 => decode::<m::InitProducerIdRequest>(version, frame).map(|_| "InitProducerId"),
        32 => decode::<m::DescribeConfigsRequest>(version, frame).map(|_| "DescribeConfigs"),
        _ => decode::<m::SaslAuthenticateRequest>(version, frame).map(|response| {
            let scram = Scram::new("SCRAM-SHA-256", "user", "nonce".to_owned());
            match scram.and_then(|scram| scram.challenge(&response.auth_bytes)) {
                Some(_) => "a challenge",
                None => "no challenge",
            }
        }),
    };
    outcome.unwrap_or("malformed")
}

fn metadata(response: &m::MetadataResponse) -> &'static str {
    let topic = MetadataRequestTopic::default().with_name(Some(topic_name("t")));
    let request = m::MetadataRequest::default().with_topics(Some(vec![topic]));
    match topics_of(response, &request).map(|topics| leader_addresses(response, &topics)) {
        Ok(Ok(_)) => "leaders",
        Ok(Err(_)) => "no address",
        Err(_) => "no topic",
    }
}

fn fetched(response: &m::FetchResponse) -> &'static str {
    let partitions = response
        .responses
        .iter()
        .flat_map(|topic| &topic.partitions);
    let outcomes = partitions
        .flat_map(Committed::new)
        .map(|fetched| match fetched {
            Ok(Fetched::Records(_, batch)) => {
                match validate_records(&batch, DECOMPRESSED_BYTES_MAX) {
                    Ok(_) => "records",
                    Err(_) => "malformed records",
                }
            }
            Ok(Fetched::Hidden(_)) => "a hidden batch",
            Ok(Fetched::Corrupt(header, _)) if header.next_offset().0 < 0 => "a negative offset",
            Ok(Fetched::Corrupt(..)) => "a corrupt batch",
            Err(_) => "an unreadable batch",
        });
    outcomes.max().unwrap_or("no batch")
}
