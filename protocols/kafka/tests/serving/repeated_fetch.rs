//! A connection keeps the partitions of a Fetch for its next one, which must still see every change.

use std::time::Duration;

use kafka_protocol::messages::{
    DeleteTopicsRequest, FetchRequest,
    fetch_request::{FetchPartition, FetchTopic},
};
use mainstem_broker::ErrorCode;
use mainstem_env::Env;

use crate::harness::{Client, Node, batch, topic_name, values};

const PARTITIONS: i32 = 8;
/// Half of the time that a fetch may wait.
const HUNG: Duration = Duration::from_secs(30);

/// For all partitions from `first` on, as librdkafka rotates them. Partition 0 is read from `offset`.
fn fetch(first: i32, offset: i64, wait_ms: i32) -> FetchRequest {
    let partitions = (first..first + PARTITIONS).map(|number| {
        let index = number % PARTITIONS;
        FetchPartition::default()
            .with_partition(index)
            .with_fetch_offset(if index == 0 { offset } else { 0 })
            .with_partition_max_bytes(1 << 20)
    });
    let topic = FetchTopic::default()
        .with_topic(topic_name("a"))
        .with_partitions(partitions.collect());
    FetchRequest::default()
        .with_max_wait_ms(wait_ms)
        .with_min_bytes(1)
        .with_max_bytes(1 << 20)
        .with_topics(vec![topic])
}

/// The error, the high watermark and the values of partition 0. The others must have no records.
async fn read(client: &mut Client, request: &FetchRequest) -> (i16, i64, Vec<String>) {
    let response = Env::real().timeout(HUNG, client.call(12, request)).await;
    let mut partitions = response
        .expect("it is woken")
        .responses
        .remove(0)
        .partitions;
    partitions.sort_by_key(|it| it.partition_index);
    assert!(
        partitions
            .iter()
            .map(|it| it.partition_index)
            .eq(0..PARTITIONS)
    );
    assert!(partitions[1..].iter().all(|it| it.high_watermark <= 0));
    let first = &partitions[0];
    let records = first.records.as_ref().expect("never null");
    (first.error_code, first.high_watermark, values(records))
}

async fn start() -> (Node, Client, Client) {
    let node = Node::start().await;
    let (reader, mut writer) = (node.connect(), node.connect());
    writer.create_topic("a", PARTITIONS).await;
    (node, reader, writer)
}

#[tokio::test]
async fn records_come_between_and_during_repeated_fetches() {
    let (_node, mut reader, mut writer) = start().await;
    for round in 0..PARTITIONS {
        let end = i64::from(2 * round);
        let idle = fetch(round, end, 5);
        assert_eq!(read(&mut reader, &idle).await, (0, end, vec![]));
        writer.produce(9, "a", batch(&["between"])).await;
        let found = read(&mut reader, &fetch(round + 1, end, 60_000)).await;
        assert_eq!(found, (0, end + 1, vec!["between".to_owned()]));
        let waiting = fetch(round + 2, end + 1, 60_000);
        let (found, _) = tokio::join!(
            read(&mut reader, &waiting),
            writer.produce(9, "a", batch(&["during"]))
        );
        assert_eq!(found, (0, end + 2, vec!["during".to_owned()]));
    }
}

#[tokio::test]
async fn repeated_fetch_without_news_gets_the_answer_of_the_first() {
    let (node, _, mut writer) = start().await;
    writer.produce(9, "a", batch(&["old"])).await;
    for isolation in [0, 1] {
        let mut reader = node.connect();
        for first in 0..PARTITIONS {
            let idle = fetch(first, 1, 5).with_isolation_level(isolation);
            let expected = node.connect().call(12, &idle).await;
            assert_eq!(reader.call(12, &idle).await, expected);
        }
    }
}

#[tokio::test]
async fn deletion_ends_the_wait_of_a_repeated_fetch() {
    let (node, mut reader, mut writer) = start().await;
    assert_eq!(read(&mut reader, &fetch(0, 0, 5)).await, (0, 0, vec![]));
    let deleting = async {
        while node.counter("mainstem_kafka_parked_fetches") < 1.0 {
            Env::real().sleep(Duration::from_millis(1)).await;
        }
        let delete = DeleteTopicsRequest::default().with_topic_names(vec![topic_name("a")]);
        writer.call(5, &delete.with_timeout_ms(30_000)).await
    };
    let waiting = fetch(1, 0, 60_000);
    let (found, _) = tokio::join!(read(&mut reader, &waiting), deleting);
    assert_eq!(found.0, ErrorCode::UnknownTopicOrPartition.code());
}

#[tokio::test]
async fn threshold_of_one_fetch_does_not_hold_the_next_back() {
    let (_node, mut reader, mut writer) = start().await;
    let greedy = fetch(0, 0, 300).with_min_bytes(1 << 19);
    tokio::join!(
        read(&mut reader, &greedy),
        writer.produce(9, "a", batch(&["small"]))
    );
    let waiting = fetch(1, 1, 60_000);
    let (found, _) = tokio::join!(
        read(&mut reader, &waiting),
        writer.produce(9, "a", batch(&["next"]))
    );
    assert_eq!(found.2, ["next"]);
}

#[tokio::test]
async fn repeated_fetch_is_checked_against_its_epoch_its_offset_and_the_present_topic() {
    let (_node, mut reader, mut writer) = start().await;
    writer.produce(9, "a", batch(&["old"])).await;
    let idle = fetch(0, 1, 5);
    assert_eq!(read(&mut reader, &idle).await, (0, 1, vec![]));
    let mut ahead = idle.clone();
    ahead.topics[0].partitions[0].current_leader_epoch = 1000;
    let unknown_epoch = ErrorCode::UnknownLeaderEpoch.code();
    assert_eq!(read(&mut reader, &ahead).await.0, unknown_epoch);
    assert_eq!(read(&mut reader, &idle).await, (0, 1, vec![]));
    let out_of_range = ErrorCode::OffsetOutOfRange.code();
    assert_eq!(read(&mut reader, &fetch(0, 2, 5)).await.0, out_of_range);
    assert_eq!(read(&mut reader, &idle).await, (0, 1, vec![]));

    let delete = DeleteTopicsRequest::default().with_topic_names(vec![topic_name("a")]);
    let deleted = writer.call(5, &delete.with_timeout_ms(30_000)).await;
    assert_eq!(deleted.responses[0].error_code, 0);
    writer.create_topic("a", PARTITIONS).await;
    writer.produce(9, "a", batch(&["new", "newer"])).await;
    assert_eq!(read(&mut reader, &idle).await.2, ["new", "newer"]);
}

#[tokio::test]
async fn partition_that_is_named_twice_is_answered_once() {
    let (_node, mut reader, mut writer) = start().await;
    writer.produce(9, "a", batch(&["once"])).await;
    let mut twice = fetch(3, 0, 5);
    twice.topics.push(twice.topics[0].clone());
    assert_eq!(read(&mut reader, &twice).await.2, ["once"]);
}
