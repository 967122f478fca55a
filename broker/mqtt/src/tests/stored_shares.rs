//! A shared subscription continues from the position that a cluster of feature level 1 has stored.

use mainstem_broker_core::coordinator::KeyValue;

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn coordinator_continues_from_a_record_of_kind_4() {
    let mut node = Node::start().await;
    let publisher = node.connect("p", 0).await.session;
    for payload in ["0", "1", "2"] {
        put(&publisher, "t/a", payload, QoS::AtLeastOnce).await;
    }
    let member = node.connect("m", 3600).await.session;
    subscribe(&member, "$share/g/t/#", QoS::AtLeastOnce).await;
    node.crash().await;

    // Format 1, and one partition: the topic's id, the index 0 and the offset 1.
    let topic = node.metadata.image().topic("t").expect("the topic").id;
    let positions = [&[1, 1][..], topic.0.as_bytes(), &[0, 1]].concat();
    let records = vec![
        KeyValue {
            key: Bytes::from_static(b"\x08\x05g/t/#"),
            value: None,
        },
        KeyValue {
            key: Bytes::from_static(b"\x04\x05g/t/#"),
            value: Some(positions.into()),
        },
    ];

    let sessions = &node.mqtt().connections.sessions;
    let index = sessions.store.partition_of(b"g/t/#");
    let id = sessions.store.partition_id(index);
    let opened = sessions.core.routing.reader_when_open(id).await;
    drop(opened.expect("the partition opens"));

    let ticket = sessions.store.append_anywhere(index, records).await;
    ticket.expect("enqueued").await.expect("stored");

    let member = node.connect("m", 3600).await.session;
    assert_eq!(texts(&take(&member, 2).await), ["1", "2"]);
}
