//! `fetch.min.bytes` counts the bytes that are available, not those that fit the response.

use std::time::Duration;

use kafka_protocol::messages::{
    FetchRequest,
    fetch_request::{FetchPartition, FetchTopic},
};
use mainstem_env::Env;

use crate::harness::{Client, Node, batch, topic_name, values};

/// Two batches fit, and leave room.
const LIMIT: i32 = 2500;
/// Half of the time that a fetch may wait: it was not answered because of what is there.
const HUNG: Duration = Duration::from_secs(30);

async fn fill(client: &mut Client, topic: &str, batches: usize) {
    for _ in 0..batches {
        let (error, _) = client.produce(9, topic, batch(&[&"v".repeat(1000)])).await;
        assert_eq!(error, 0);
    }
}

fn fetch(topics: &[&str], offset: i64, partition_bytes: i32, min_bytes: i32) -> FetchRequest {
    let partition = FetchPartition::default()
        .with_fetch_offset(offset)
        .with_partition_max_bytes(partition_bytes);
    let topics = topics.iter().map(|topic| {
        FetchTopic::default()
            .with_topic(topic_name(topic))
            .with_partitions(vec![partition.clone()])
    });
    FetchRequest::default()
        .with_max_wait_ms(60_000)
        .with_min_bytes(min_bytes)
        .with_max_bytes(1 << 20)
        .with_topics(topics.collect())
}

/// How many records come.
async fn count(client: &mut Client, request: &FetchRequest) -> usize {
    let response = Env::real().timeout(HUNG, client.call(12, request)).await;
    let topics = response.expect("it does not wait").responses;
    let partitions = topics.iter().flat_map(|topic| &topic.partitions);
    let records = partitions.map(|partition| partition.records.as_ref().expect("never null"));
    records.map(|records| values(records).len()).sum()
}

/// The same, after the whole time of the fetch.
async fn count_after_wait(client: &mut Client, request: FetchRequest) -> usize {
    let clock = Env::real();
    let began = clock.now();
    let count = count(client, &request.with_max_wait_ms(200)).await;
    assert!(clock.now() - began >= Duration::from_millis(200));
    count
}

#[tokio::test]
async fn backlog_counts_up_to_the_limits_of_partition_and_response() {
    let node = Node::start().await;
    let mut client = node.with_topic("a").await;
    client.create_topic("b", 1).await;
    fill(&mut client, "a", 4).await;
    fill(&mut client, "b", 4).await;
    assert_eq!(count(&mut client, &fetch(&["a"], 0, LIMIT, LIMIT)).await, 2);
    assert_eq!(
        count(&mut client, &fetch(&["a", "b"], 0, LIMIT, 2 * LIMIT)).await,
        4
    );
    let small_response = fetch(&["a", "b"], 0, 1 << 20, i32::MAX).with_max_bytes(LIMIT);
    assert_eq!(count(&mut client, &small_response).await, 2);

    let above_the_limit = fetch(&["a"], 0, LIMIT, LIMIT + 1);
    assert_eq!(count_after_wait(&mut client, above_the_limit).await, 2);
    let too_little_left = fetch(&["a"], 2, LIMIT, LIMIT);
    assert_eq!(count_after_wait(&mut client, too_little_left).await, 2);
}

#[tokio::test]
async fn waiting_fetch_ends_when_more_is_available_than_fits() {
    let node = Node::start().await;
    let mut reader = node.with_topic("a").await;
    let request = fetch(&["a"], 0, LIMIT, LIMIT);
    let mut writer = node.connect();
    let (count, ()) = tokio::join!(count(&mut reader, &request), fill(&mut writer, "a", 3));
    assert_eq!(count, 2);
}

#[tokio::test]
async fn fetch_in_a_sealed_segment_does_not_wait() {
    let node = Node::with(&[
        ("log.segment.bytes", "16384"),
        ("mainstem.tail.cache.bytes", "0"),
    ])
    .await;
    let mut client = node.with_topic("a").await;
    fill(&mut client, "a", 60).await;
    let count = count(&mut client, &fetch(&["a"], 0, 1 << 20, 1 << 20)).await;
    assert!((1..60).contains(&count), "{count} records of one segment");
}
