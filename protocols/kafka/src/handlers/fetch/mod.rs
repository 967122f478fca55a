//! The Fetch handler, which reads the available records and waits on the partitions' wake-ups for
//! more.

mod idle;
mod poll;
mod reading;

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use kafka_protocol::messages::{FetchRequest, TopicName};
use mainstem_broker_kafka::{Checked, ErrorCode, Isolation, NamesTopic, op, security::Rate};
use mainstem_record::{BATCH_HEADER_BYTES, BatchHeader};
use uuid::Uuid;

use self::poll::{Limits, Poll};
use super::{hints::Hints, text};
use crate::{
    context::Call,
    fetch::{
        encode::{FetchResponse, PartitionResponse, TopicResponse},
        session::{SessionRequest, TopicKey, Wanted},
    },
    record_memory::RecordMemory,
};

/// The first version that names topics by id.
const TOPIC_IDS_FROM: i16 = 13;
/// The first version whose response names the current leader (KIP-951).
const HINTS_FROM: i16 = 16;
/// The longest wait of a fetch. A client that is gone is noticed only when the response is written.
const WAIT_MAX: Duration = Duration::from_secs(60);

/// Checks the right to read, once for each run of partitions of one topic.
struct ReadCheck<'a> {
    call: &'a Call<'a>,
    /// The result of authorizing the request as a whole.
    request: Result<(), ErrorCode>,
    last: Option<(TopicKey, Checked<op::Read, TopicKey>)>,
}

/// Answers a fetch. The lease holds the memory of the records until the response is written.
pub(crate) async fn handle(
    call: &Call<'_>,
    request: FetchRequest,
) -> (FetchResponse, Option<RecordMemory>) {
    // A connection is muted after the response that exceeds the quota. Reconnecting must not escape
    // that pause.
    if !call.has_fetched && call.throttle.is_exceeded(Rate::ConsumedBytes) {
        return (FetchResponse::default(), None);
    }

    let by_id = call.version >= TOPIC_IDS_FROM;
    let session = SessionRequest {
        id: request.session_id,
        epoch: request.session_epoch,
        by_id,
        principal: call.caller.principal.clone(),
    };
    let mut limits = limits(call, &request);
    // Each version has one of the two fields, and the other is -1.
    let replica_id = request.replica_id.max(request.replica_state.replica_id);
    let mut check = ReadCheck {
        call,
        request: call.reject_replica(replica_id.0),
        last: None,
    };

    let (wanted, forgotten) = named(request, by_id);
    let mut checkout = match call.context.sessions.open(session, wanted, &forgotten) {
        Ok(checkout) => checkout,
        Err(code) => {
            let response = FetchResponse {
                error: call.code(code),
                ..FetchResponse::default()
            };
            return (response, None);
        }
    };

    let (mut partitions, lease) = match idle::wait(call, &mut limits, &checkout, &mut check).await {
        Some(partitions) => (partitions, None),
        None => {
            let mut poll = Poll::new(call, limits, &checkout, &mut check);
            checkout.release_if_sessionless();
            poll.run().await;
            poll.confirm_resets().await;
            poll.into_responses()
        }
    };

    // The check is needed even without a change of ACLs, because a new route can bring denied
    // records into the overflow topic.
    if call.authorizer().is_some() {
        check.again(&mut partitions);
    }

    let (session_id, partitions) = checkout.finish(partitions);
    (response(call, session_id, partitions), lease)
}

fn limits(call: &Call<'_>, request: &FetchRequest) -> Limits {
    let configured = call.context.config.kafka.fetch_bytes_max;
    // A response has at most one second of the quota. The first batch is returned whatever its
    // size.
    let quota = call
        .throttle
        .limit(Rate::ConsumedBytes)
        .map_or(i32::MAX, |bytes| (bytes as i32).max(1));
    let bytes_max = request.max_bytes.min(configured).min(quota);
    let wait_ms = if call.may_park {
        u64::try_from(request.max_wait_ms).unwrap_or(0)
    } else {
        0
    };

    Limits {
        bytes_min: usize::try_from(request.min_bytes.min(bytes_max)).unwrap_or(0),
        bytes_max: usize::try_from(bytes_max).unwrap_or(0),
        wait: Duration::from_millis(wait_ms).min(WAIT_MAX),
        rack: (!request.rack_id.is_empty()).then(|| Arc::from(request.rack_id.as_str())),
        isolation: match request.isolation_level {
            1 => Isolation::ReadCommitted,
            _ => Isolation::ReadUncommitted,
        },
    }
}

/// Returns the partitions that a request wants, and the partitions that it forgets.
fn named(request: FetchRequest, by_id: bool) -> (Vec<Wanted>, Vec<(TopicKey, i32)>) {
    let key = |name: &TopicName, id: Uuid| {
        if by_id {
            TopicKey::Id(id)
        } else {
            // The name is copied, because the session outlives the frame.
            TopicKey::Name(Arc::from(name.as_str()))
        }
    };

    let mut wanted = Vec::new();
    for topic in request.topics {
        let topic_key = key(&topic.topic, topic.topic_id);
        wanted.extend(topic.partitions.into_iter().map(|partition| Wanted {
            topic: topic_key.clone(),
            index: partition.partition,
            offset: partition.fetch_offset,
            bytes_max: partition.partition_max_bytes,
            current_epoch: partition.current_leader_epoch,
            last_epoch: partition.last_fetched_epoch,
        }));
    }

    let mut forgotten = Vec::new();
    for topic in request.forgotten_topics_data {
        let topic_key = key(&topic.topic, topic.topic_id);
        forgotten.extend(
            topic
                .partitions
                .into_iter()
                .map(|index| (topic_key.clone(), index)),
        );
    }
    (wanted, forgotten)
}

fn response(
    call: &Call<'_>,
    session_id: i32,
    partitions: Vec<(u64, TopicKey, PartitionResponse)>,
) -> FetchResponse {
    let metrics = &call.context.metrics;
    let mut topics: Vec<TopicResponse> = Vec::new();
    let mut last = None;
    let mut bytes = 0;
    let runs = partitions.chunk_by(|one, next| one.1 == next.1);
    let mut run_lengths = Vec::from_iter(runs.map(<[_]>::len)).into_iter();
    let mut hints = Hints::new(call.listener.clone());

    for (_, key, mut partition) in partitions {
        if call.version >= HINTS_FROM {
            let topic = key.topic_ref();
            partition.current_leader =
                hints.leader(call.broker(), &topic, partition.index, partition.error);
        }

        bytes += partition.bytes();
        let records = count_records(&partition.records);
        if records > 0 {
            metrics.fetched_records.inc_by(records);
            let broker = &call.context.broker;
            if let Ok(topic) = broker.find_topic(&key.topic_ref()) {
                broker.count_sent(topic.id, records, partition.bytes() as u64);
            }
        }

        match topics.last_mut() {
            Some(topic) if last.as_ref() == Some(&key) => topic.partitions.push(partition),
            _ => {
                let (name, id) = match &key {
                    TopicKey::Name(name) => (text(&**name), Uuid::nil()),
                    TopicKey::Id(id) => (text(""), *id),
                };
                let mut partitions = Vec::with_capacity(run_lengths.next().unwrap_or(1));
                partitions.push(partition);
                topics.push(TopicResponse {
                    name,
                    id,
                    partitions,
                });
                last = Some(key);
            }
        }
    }

    metrics.fetched_bytes.inc_by(bytes as u64);
    call.throttle.charge(Rate::ConsumedBytes, bytes);
    FetchResponse {
        throttle_time_ms: 0,
        error: 0,
        session_id,
        topics,
        nodes: hints.into_nodes(),
    }
}

/// Sums the record counts of the batch headers. Markers do not count.
fn count_records(runs: &[Bytes]) -> u64 {
    let mut count = 0;
    for run in runs {
        let mut rest = &run[..];
        while let Some(Ok(header)) = rest.get(..BATCH_HEADER_BYTES).map(BatchHeader::parse) {
            if !header.attributes.is_control() {
                count += u64::try_from(header.record_count).unwrap_or(0);
            }
            rest = rest.get(header.size_bytes()..).unwrap_or_default();
        }
    }
    count
}

// === impl ReadCheck ===

impl ReadCheck<'_> {
    fn topic(&mut self, topic: &TopicKey) -> Checked<op::Read, TopicKey> {
        self.request?;
        if let Some((_, verdict)) = self.last.as_ref().filter(|(last, _)| last == topic) {
            return verdict.clone();
        }
        let verdict = self.call.rights().topic(op::Read, topic.clone());
        self.last = Some((topic.clone(), verdict.clone()));
        verdict
    }

    /// Withholds the partitions that the caller has lost the right to read while the fetch waited.
    fn again(&mut self, partitions: &mut [(u64, TopicKey, PartitionResponse)]) {
        self.last = None;
        let served = partitions
            .iter_mut()
            .filter(|(_, _, answer)| answer.error == 0);
        for (_, topic, response) in served {
            if let Err(code) = self.topic(topic) {
                *response = PartitionResponse::failed(response.index, self.call.code(code));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::{BatchBuilder, TimestampMs};

    use super::*;

    #[test]
    fn records_are_counted_over_runs_of_batches() {
        let batch = |count: usize| {
            let mut builder = BatchBuilder::default();
            for _ in 0..count {
                builder.push_record(0, TimestampMs(1), None, Some(b"v"), []);
            }
            builder.finish().expect("batch").freeze()
        };
        let run: Bytes = [batch(3), batch(1)].concat().into();
        assert_eq!(count_records(&[run.clone(), batch(5)]), 9);
        assert_eq!(count_records(&[run.slice(..run.len() - 1)]), 4);
        assert_eq!(count_records(&[Bytes::from_static(b"garbage")]), 0);
    }
}
