//! With security on, the broker itself checks the caller of each method.

use ErrorCode::{
    ClusterAuthorizationFailed as CLUSTER_DENIED, GroupAuthorizationFailed as GROUP_DENIED,
    TopicAuthorizationFailed as TOPIC_DENIED,
    TransactionalIdAuthorizationFailed as TRANSACTION_DENIED,
};
use mainstem_broker::{security::*, *};
use mainstem_record::{BrokerId, LeaderEpoch, Offset, ProducerEpoch, ProducerId};

use crate::node::{Cluster, INDEX, PASSWORD_FILE, TOPIC, batch, caller};

const PRODUCER: Producer = Producer {
    id: ProducerId(7),
    epoch: ProducerEpoch(0),
};

fn user(name: &str) -> Caller {
    Caller {
        principal: Principal::user(name),
        ..caller()
    }
}

fn code<T>(result: &Result<T, TopicError>) -> Option<ErrorCode> {
    result.as_ref().err().map(|error| error.code)
}

fn first(answers: &[CommitTopicAnswer]) -> ErrorCode {
    answers[0].partitions[0].1
}

fn commit() -> CommitRequest {
    let partitions = vec![CommitPartition {
        index: INDEX,
        offset: Offset(0),
        leader_epoch: LeaderEpoch::NONE,
        metadata: None,
    }];
    CommitRequest {
        group: "g".into(),
        generation: -1,
        member_id: String::new(),
        instance_id: None,
        topics: vec![CommitTopic {
            name: "t".into(),
            partitions,
        }],
    }
}

async fn topic_calls(broker: &Broker, who: &Caller) -> Vec<Option<ErrorCode>> {
    let new = NewTopicRequest {
        name: "t".into(),
        partitions: 1,
        replication_factor: -1,
        assignments: vec![],
        configs: vec![],
    };
    let more = NewPartitionsRequest {
        name: "t".into(),
        total: 2,
        assignments: None,
    };
    let (any, level) = (LeaderEpoch::NONE, Isolation::ReadCommitted);
    let configs = ConfigResource::Topic("t".into());

    let kafka = broker.kafka();
    let rights = kafka.rights(who);
    let produced = async {
        let topic = rights.topic(op::Write, TOPIC)?;
        kafka
            .produce(None, topic, INDEX, batch(PRODUCER.id, 0), Acks::All)
            .await
    };
    let fetch = || kafka.fetch_partition(rights.topic(op::Read, TOPIC)?, INDEX, any, level);
    let listed = async {
        let topic = rights.topic(op::Describe, TOPIC)?;
        kafka
            .list_offset(topic, INDEX, any, level, OffsetQuery::Latest)
            .await
    };
    let epoch_end = || kafka.epoch_end(rights.topic(op::DescribeEpochs, TOPIC)?, INDEX, any, any);
    let trimmed = async {
        let topic = rights.topic(op::Delete, TOPIC)?;
        kafka.delete_records(topic, INDEX, Offset(0)).await
    };
    let deleted = kafka.delete_topics(who, vec![Ok(TopicRef::Name("u"))], &());

    vec![
        code(&kafka.create_topics(who, vec![new], false).await[0]),
        code(&kafka.auto_create_topics(who, &["u".into()]).await[0]),
        code(&deleted.await[0]),
        code(&kafka.create_partitions(who, vec![more], true, &()).await[0]),
        code(&kafka.describe_configs(who, &configs, None)),
        code(&kafka.alter_configs(who, &configs, vec![], true).await),
        code(&kafka.replace_configs(who, &configs, vec![], true).await),
        produced.await.err().map(|error| error.code),
        fetch().err(),
        listed.await.err(),
        epoch_end().err(),
        trimmed.await.err(),
    ]
}

async fn group_calls(groups: &Groups, who: &Caller) -> Vec<Option<ErrorCode>> {
    let join = JoinRequest {
        group: "g".into(),
        member_id: "m".into(),
        instance_id: None,
        session_timeout_ms: 10_000,
        rebalance_timeout_ms: 10_000,
        protocol_type: "consumer".into(),
        protocols: vec![],
        require_member_id: true,
        client_id: String::new(),
        client_host: String::new(),
        reason: None,
        supports_skip_assignment: false,
    };
    let sync = SyncRequest {
        group: "g".into(),
        generation: 1,
        member_id: "m".into(),
        instance_id: None,
        protocol_type: None,
        protocol: None,
        assignments: vec![],
    };
    let heartbeat = groups.consumer_heartbeat(who, ConsumerHeartbeat::default());
    let described = groups.describe_consumer_group(who, "g");
    vec![
        Some(groups.join(who, join).await.error),
        Some(groups.sync(who, sync).await.error),
        Some(groups.heartbeat(who, "g", 1, "m", None).await),
        groups.leave(who, "g", vec![]).await.err(),
        heartbeat.await.err().map(|error| error.code),
        described.await.err().map(|error| error.code),
        Some(groups.describe(who, "g").error),
        groups
            .fetch_offsets(who, "g", None, None, false)
            .await
            .err(),
        groups.delete_offsets(who, "g", vec![]).await.err(),
        Some(groups.delete(who, "g").await),
        Some(first(&groups.commit(who, commit()).await)),
    ]
}

/// Among them, gives the user `member` all rights to the group, and none to its topic.
async fn cluster_calls(broker: &Broker, who: &Caller) -> Vec<Option<ErrorCode>> {
    let (transactions, security) = (broker.transactions(), broker.security().expect("on"));
    let ids = [transactions.partition("t", INDEX).expect("created")];
    let acl = Acl {
        resource: ResourceType::Group,
        name: "g".into(),
        pattern: PatternType::Literal,
        principal: "User:member".into(),
        host: "*".into(),
        operation: Operation::All,
        permission: Permission::Allow,
    };
    let banned = || BanTarget::User("banned".into());
    vec![
        code(&broker.kafka().unregister(who, BrokerId(9)).await),
        code(&start_restore(
            broker.core(),
            None,
            who,
            [].into(),
            false,
            None,
        )),
        transactions
            .abort_hanging(who, PRODUCER, 0, &ids)
            .await
            .pop(),
        code(&security.authorizer().delete_acls(who, &[]).await),
        code(&security.authorizer().create_acls(who, vec![acl]).await),
        code(&security.users().remove(who, "absent").await),
        code(&security.users().alter_scram(who, "absent", vec![]).await),
        code(&broker.quotas().alter(who, vec![]).await),
        code(&security.bans().add(who, banned(), None).await),
        code(&security.bans().remove(who, banned()).await),
        code(&security.revocations().revoke(who, "revoked").await),
        code(&security.revocations().record(who, &[]).await),
    ]
}

#[test]
fn every_method_denies_a_caller_without_the_right() {
    mainstem_simulation::run(1, |world| async move {
        let flags = &[
            ("mainstem.security.enable", "true"),
            ("mainstem.bootstrap.password.file", PASSWORD_FILE),
        ];
        let cluster = Cluster::start_nodes(world, 1, flags).await;
        let is_loaded = |it: Broker| async move { it.groups().list(&caller(), &[], &[]).ok() };
        cluster.ask("groups are loaded", is_loaded).await;
        let broker = &cluster.nodes[&1].broker;
        let groups = broker.groups();
        for (who, is_denied) in [(&user("admin"), false), (&user("nobody"), true)] {
            let transaction = TransactionRef {
                id: "x",
                producer: PRODUCER,
                adds: false,
            };
            let pending = Box::pin(broker.kafka().commit_offsets_in(who, transaction, commit()));
            for (denial, codes) in [
                (TOPIC_DENIED, Box::pin(topic_calls(broker, who)).await),
                (GROUP_DENIED, Box::pin(group_calls(groups, who)).await),
                (CLUSTER_DENIED, Box::pin(cluster_calls(broker, who)).await),
                (TRANSACTION_DENIED, vec![Some(first(&pending.await))]),
            ] {
                let is_expected = codes.iter().all(|it| (*it == Some(denial)) == is_denied);
                assert!(is_expected, "{}: {codes:?}", who.principal);
            }
            let listed = groups.list(who, &[], &[]).expect("loaded");
            assert_eq!(listed.is_empty(), is_denied);
        }

        let who = &user("member");
        assert_eq!(first(&groups.commit(who, commit()).await), TOPIC_DENIED);
        let fetch = |topics| groups.fetch_offsets(who, "g", None, topics, false);
        assert_eq!(fetch(None).await, Ok(vec![]));
        let named = fetch(Some(vec![("t".into(), vec![INDEX])])).await;
        assert_eq!(named.expect("allowed")[0].partitions[0].error, TOPIC_DENIED);
        let topic = DeleteOffsetsTopic {
            name: "t".into(),
            partitions: vec![INDEX],
        };
        let deleted = groups.delete_offsets(who, "g", vec![topic]).await;
        assert_eq!(first(&deleted.expect("allowed")), TOPIC_DENIED);
    });
}
