//! The messages, partitions and services that the runs share.

use std::{net::SocketAddr, sync::Arc};

use bytes::Bytes;
use mainstem_broker_core::{Caller, Protocol};
use mainstem_broker_mapping::{Message, MessageProperties, QoS};
use mainstem_broker_mqtt_retained::Cut;
use mainstem_broker_security::{HttpsGet, LoginSecrets, Security};
use mainstem_config::Config;
use mainstem_env::Timeline;
use mainstem_record::{Offset, PartitionId, PartitionIndex, TopicId};
use uuid::Uuid;

use crate::{
    rules::Rules,
    session::{
        inbox::delivery::{Delivery, Origin, Token},
        records::Options,
    },
    share::member::Member,
    tests::{Node, next, put, subscribe},
};

pub(super) const CLIENT: &str = "device";
pub(super) const OPTIONS: Options = Options {
    qos: QoS::ExactlyOnce,
    no_local: false,
    retain_as_published: false,
    subscription_id: None,
};
/// The number of topics that the session can follow. Each has one partition.
pub(super) const TOPICS: usize = 2;
/// The topic of retained, shared and imported messages, which the session does not follow.
pub(super) const OTHER_TOPIC: usize = TOPICS;

/// The arguments of inputs that only a running node can create.
pub(super) struct Services {
    pub(super) member: Arc<Member>,
    /// Rules without an ACL, which deny every message.
    pub(super) rules: Rules,
    pub(super) cut: Cut,
}

/// A record of a topic's log.
#[derive(Debug, Clone, Copy)]
pub(super) struct Record {
    pub(super) qos: QoS,
    pub(super) bytes: usize,
    pub(super) is_expired: bool,
}

impl Services {
    #[tokio::main(flavor = "current_thread")]
    pub(super) async fn start() -> Self {
        let node = Node::start_with(Config::default()).await;
        let session = node.connect("member", 0).await.session;
        subscribe(&session, "$share/group/t/a", QoS::AtLeastOnce).await;
        put(&session, "t/a", "", QoS::AtLeastOnce).await;
        let Origin::Shared(member) = next(&session).await.remove(0).token.origin else {
            panic!("the message comes from the group");
        };
        let mut password = tempfile::NamedTempFile::new().unwrap();
        std::io::Write::write_all(&mut password, b"the-password-of-this-test").unwrap();
        let mut config = Config::default();
        config.security.enable = true;
        config.security.bootstrap_password_file = Some(password.path().to_owned());
        let core = &session.connections.core;
        let offline: HttpsGet = Arc::new(|url| Box::pin(async { Err(url) }));
        let secrets = LoginSecrets::load(&core.env, &config, offline)
            .await
            .unwrap();
        let security = Security::start(core, secrets).await.unwrap().unwrap();
        Self {
            member,
            rules: Rules::new(core, security, session.connections.tracer.clone()),
            cut: session.connections.retained.cut(),
        }
    }
}

impl Record {
    pub(super) fn small(qos: QoS) -> Self {
        Self {
            qos,
            bytes: 0,
            is_expired: false,
        }
    }

    pub(super) fn message(self, topic: String) -> Arc<Message> {
        static ZEROS: [u8; 300_000] = [0; 300_000];
        let properties = MessageProperties {
            expiry_s: self.is_expired.then_some(1),
            ..MessageProperties::default()
        };
        let payload = Bytes::from_static(&ZEROS[..self.bytes]);
        Arc::new(Message::new(
            topic,
            payload,
            (self.qos, false),
            properties,
            0,
        ))
    }
}

pub(super) fn caller() -> Caller {
    let address = SocketAddr::from(([127, 0, 0, 1], 1));
    Caller::anonymous(Protocol::Mqtt, address, CLIENT)
}

pub(super) fn time() -> Timeline {
    Timeline::at(10_000)
}

pub(super) fn partition(topic: usize) -> PartitionId {
    PartitionId {
        topic: TopicId(Uuid::from_u128(topic as u128 + 1)),
        index: PartitionIndex(0),
    }
}

pub(super) fn topic_of(partition: PartitionId) -> usize {
    partition.topic.0.as_u128() as usize - 1
}

/// Returns a small message of [`OTHER_TOPIC`].
pub(super) fn other_delivery(origin: Origin, qos: QoS, offset: i64) -> Delivery {
    let token = Token {
        origin,
        partition: partition(OTHER_TOPIC),
        offset: Offset(offset),
    };
    Delivery::new(
        Record::small(qos).message("other/a".to_owned()),
        &OPTIONS,
        token,
    )
}
