//! Produce requests, decoded by hand: the batches stay slices of the frame.

use bytes::Bytes;
use kafka_protocol::protocol::StrBytes;
use uuid::Uuid;

use crate::wire::{DecodeError, Reader};

/// The first flexible version.
const FLEXIBLE_FROM: i16 = 9;
/// The first version that names topics by id (KIP-516).
pub(crate) const TOPIC_IDS_FROM: i16 = 13;
/// A batch is copied if more than `1 / FRAME_REST` of the frame is not part of the batch. The log
/// keeps batches, and accounts for their memory without the frames.
const FRAME_REST: usize = 8;

/// A Produce request, version 3 to 13.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ProduceRequest {
    /// Set by a transactional producer.
    pub(crate) transactional_id: Option<StrBytes>,
    /// The required acknowledgement: -1 for all replicas, 0 for none, 1 for the leader.
    pub(crate) acks: i16,
    /// The client's timeout for the acknowledgement, in milliseconds.
    pub(crate) timeout_ms: i32,
    /// The batches by topic, in the order of the request.
    pub(crate) topics: Vec<TopicData>,
}

/// The batches for one topic.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TopicData {
    /// The topic's name. Empty after decoding if the request names the topic by id.
    pub(crate) name: StrBytes,
    /// The topic's id, from version 13 on.
    pub(crate) id: Option<Uuid>,
    pub(crate) partitions: Vec<PartitionData>,
}

/// The batch for one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct PartitionData {
    pub(crate) index: i32,
    /// The unvalidated bytes of one batch; `None` if null.
    pub(crate) records: Option<Bytes>,
}

// === impl ProduceRequest ===

impl ProduceRequest {
    /// Decodes a body that has passed the gate. No memory is reserved by a claimed count.
    pub(crate) fn decode(version: i16, body: &Bytes) -> Result<Self, DecodeError> {
        let compact = version >= FLEXIBLE_FROM;
        let mut reader = Reader::new(body);
        let transactional_id = string(&mut reader, body, compact)?;
        let acks = reader.i16()?;
        let timeout_ms = reader.i32()?;
        let mut topics = Vec::new();
        for _ in 0..reader.count(compact)?.ok_or(DecodeError::Null)? {
            topics.push(topic(&mut reader, body, version)?);
        }
        if compact {
            reader.skip_tags()?;
        }
        Ok(Self {
            transactional_id,
            acks,
            timeout_ms,
            topics,
        })
    }
}

// === impl PartitionData ===

impl PartitionData {
    /// Takes the batch. The batch is copied out of the frame of `frame_bytes`, unless the batch is
    /// nearly the whole frame.
    pub(crate) fn take_batch(&mut self, frame_bytes: usize) -> Option<Bytes> {
        let records = self.records.take()?;
        if records.len() < frame_bytes - frame_bytes / FRAME_REST {
            return Some(Bytes::copy_from_slice(&records));
        }
        Some(records)
    }
}

/// Reads a string as a copy. A slice would keep the frame shared, and the log would have to copy
/// the batch instead.
fn string(
    reader: &mut Reader<'_>,
    body: &Bytes,
    compact: bool,
) -> Result<Option<StrBytes>, DecodeError> {
    let Some(length) = reader.string_length(compact)? else {
        return Ok(None);
    };
    let range = reader.range(length)?;
    StrBytes::from_utf8(Bytes::copy_from_slice(&body[range]))
        .map(Some)
        .map_err(|_| DecodeError::Utf8)
}

fn topic(reader: &mut Reader<'_>, body: &Bytes, version: i16) -> Result<TopicData, DecodeError> {
    let compact = version >= FLEXIBLE_FROM;
    let (name, id) = if version >= TOPIC_IDS_FROM {
        let id = Uuid::from_slice(reader.take(size_of::<Uuid>())?);
        (
            StrBytes::default(),
            Some(id.map_err(|_| DecodeError::Truncated)?),
        )
    } else {
        (
            string(reader, body, compact)?.ok_or(DecodeError::Null)?,
            None,
        )
    };

    let mut partitions = Vec::new();
    for _ in 0..reader.count(compact)?.ok_or(DecodeError::Null)? {
        let index = reader.i32()?;
        let records = match reader.long_length(compact)? {
            Some(length) => Some(body.slice(reader.range(length)?)),
            None => None,
        };
        if compact {
            reader.skip_tags()?;
        }
        partitions.push(PartitionData { index, records });
    }

    if compact {
        reader.skip_tags()?;
    }
    Ok(TopicData {
        name,
        id,
        partitions,
    })
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use kafka_protocol::{
        messages::{
            self as m, TopicName, TransactionalId,
            produce_request::{PartitionProduceData, TopicProduceData},
        },
        protocol::Encodable,
    };
    use proptest::prelude::*;

    use super::*;

    fn requests() -> impl Strategy<Value = ProduceRequest> {
        let records = proptest::option::of(proptest::collection::vec(any::<u8>(), 0..200));
        let partition = (any::<i32>(), records).prop_map(|(index, records)| PartitionData {
            index,
            records: records.map(Bytes::from),
        });
        let topic = ("[a-z]{0,10}", proptest::collection::vec(partition, 0..4)).prop_map(
            |(name, partitions)| TopicData {
                name: StrBytes::from_string(name),
                id: None,
                partitions,
            },
        );
        (
            proptest::option::of("[a-z]{0,5}"),
            -1i16..2,
            any::<i32>(),
            proptest::collection::vec(topic, 0..4),
        )
            .prop_map(|(id, acks, timeout_ms, topics)| ProduceRequest {
                transactional_id: id.map(StrBytes::from_string),
                acks,
                timeout_ms,
                topics,
            })
    }

    fn by_codec(request: &ProduceRequest, version: i16) -> Bytes {
        let partition = |partition: &PartitionData| {
            PartitionProduceData::default()
                .with_index(partition.index)
                .with_records(partition.records.clone())
        };
        let topic = |topic: &TopicData| {
            TopicProduceData::default()
                .with_name(TopicName(topic.name.clone()))
                .with_topic_id(topic.id.unwrap_or_default())
                .with_partition_data(topic.partitions.iter().map(partition).collect())
        };
        let mut out = BytesMut::new();
        m::ProduceRequest::default()
            .with_transactional_id(request.transactional_id.clone().map(TransactionalId))
            .with_acks(request.acks)
            .with_timeout_ms(request.timeout_ms)
            .with_topic_data(request.topics.iter().map(topic).collect())
            .encode(&mut out, version)
            .expect("encode");
        out.freeze()
    }

    proptest! {
        #[test]
        fn what_the_codec_encodes_is_decoded_the_same(request in requests()) {
            for version in 3..=12 {
                let body = by_codec(&request, version);
                prop_assert_eq!(ProduceRequest::decode(version, &body), Ok(request.clone()));
            }
            let mut by_id = request;
            for (id, topic) in (0..).zip(&mut by_id.topics) {
                (topic.name, topic.id) = (StrBytes::default(), Some(Uuid::from_u128(id)));
            }
            prop_assert_eq!(ProduceRequest::decode(13, &by_codec(&by_id, 13)), Ok(by_id));
        }

        #[test]
        fn arbitrary_bytes_never_panic(bytes in proptest::collection::vec(any::<u8>(), 0..300)) {
            let body = Bytes::from(bytes);
            for version in 3..=13 {
                let _ = ProduceRequest::decode(version, &body);
            }
        }
    }

    /// The log stamps a batch in place if nobody else holds its buffer.
    #[test]
    fn batch_that_is_the_frame_is_held_by_nobody_else() {
        let data = PartitionData {
            index: 0,
            records: Some(Bytes::from(vec![0; 1000])),
        };
        let topic = TopicData {
            name: StrBytes::from_static_str("orders"),
            id: None,
            partitions: vec![data],
        };
        let sent = ProduceRequest {
            transactional_id: Some(StrBytes::from_static_str("shop")),
            acks: -1,
            timeout_ms: 1000,
            topics: vec![topic],
        };
        for version in [3, 12] {
            let body = Bytes::from(by_codec(&sent, version).to_vec());
            let frame_bytes = body.len();
            let mut request = ProduceRequest::decode(version, &body).expect("a request");
            drop(body);
            let batch = request.topics[0].partitions[0].take_batch(frame_bytes);
            assert!(batch.is_some_and(|batch| batch.is_unique()));
        }
    }

    #[test]
    fn large_batches_are_slices_and_small_ones_leave_the_frame() {
        let body = Bytes::from(vec![0; 1000]);
        let mut large = PartitionData {
            index: 0,
            records: Some(body.slice(100..980)),
        };
        let mut small = PartitionData {
            index: 1,
            records: Some(body.slice(200..1000)),
        };
        let within = |bytes: &Bytes| body.as_ptr_range().contains(&bytes.as_ptr());
        assert!(large.take_batch(1000).is_some_and(|batch| within(&batch)));
        assert!(small.take_batch(1000).is_some_and(|batch| !within(&batch)));
    }
}
