//! The Kafka clients of a run: the consumer, and the producer that stands in for the devices if the
//! run has no MQTT broker.

use std::{sync::Arc, time::Duration};

use mainstem_links::client::{ClientError, Endpoint, KafkaRecord, KafkaTopic};

use super::{
    load::TOPIC,
    run::{Run, at},
};

/// The most payload bytes of a request, which keeps a batch below Kafka's default limit of 1 MB.
const REQUEST_BYTES_MAX: usize = 512 << 10;
/// A new topic's leaders may reject requests for a moment, so the first request is tried this often.
const SEEK_ATTEMPTS: u32 = 10;
const SEEK_PAUSE: Duration = Duration::from_millis(250);

/// Creates the topic if it is missing, and reads it from its present end, without a group.
pub(super) async fn start_consumer(run: &Arc<Run>, endpoint: &Endpoint) -> Result<(), ClientError> {
    let topic = open_at_end(run, endpoint).await.map_err(at(endpoint))?;
    let shared = run.clone();
    run.spawn(endpoint, async move {
        let ended = shared
            .stop
            .run_until_cancelled(consume(&shared, topic))
            .await;
        ended.unwrap_or(Ok(()))
    });
    Ok(())
}

async fn open_at_end(run: &Run, endpoint: &Endpoint) -> Result<KafkaTopic, ClientError> {
    let mut attempts = 1;
    loop {
        let mut topic = KafkaTopic::open(endpoint, TOPIC).await?;
        match topic.seek(None).await {
            Ok(_) => return Ok(topic),
            Err(error) if attempts == SEEK_ATTEMPTS => return Err(error),
            Err(_) => attempts += 1,
        }
        run.env.sleep(SEEK_PAUSE).await;
    }
}

async fn consume(run: &Run, mut topic: KafkaTopic) -> Result<(), ClientError> {
    loop {
        topic
            .fetch(&mut |_, record| run.receive(record.value.unwrap_or_default()))
            .await?;
    }
}

pub(super) async fn start_producer(run: &Arc<Run>, endpoint: &Endpoint) -> Result<(), ClientError> {
    let topic = KafkaTopic::open(endpoint, TOPIC).await;
    let topic = topic.map_err(at(endpoint))?;
    let shared = run.clone();
    run.spawn(endpoint, async move {
        let ended = shared
            .stop
            .run_until_cancelled(produce(&shared, topic))
            .await;
        ended.unwrap_or(Ok(()))
    });
    Ok(())
}

/// Produces all messages that are due, waits for their acknowledgement, and repeats that.
async fn produce(run: &Run, mut topic: KafkaTopic) -> Result<(), ClientError> {
    let load = &run.load;
    let request_records = (REQUEST_BYTES_MAX / load.payload_bytes) as u64;
    let mut first = 0;
    while first < load.messages {
        run.until_due(first).await;
        let elapsed = run.elapsed().max(load.due(first));
        let timestamp_ms = run.env.wall_ms();
        let records: Vec<_> = (first..load.messages.min(first + request_records))
            .take_while(|number| load.due(*number) <= elapsed && run.try_send(*number))
            .map(|number| KafkaRecord {
                key: load.key(number),
                value: load.payload(number),
                timestamp_ms,
            })
            .collect();
        if records.is_empty() {
            // The time for sending is over.
            break;
        }
        topic.produce(&records).await?;
        let end = first + records.len() as u64;
        let mut ledger = run.ledger.lock();
        (first..end).for_each(|number| ledger.note_acknowledged(number));
        first = end;
    }
    Ok(())
}
