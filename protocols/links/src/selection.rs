//! The partitions that a link sends, and the rights of the link's user to these partitions.

use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc};

use mainstem_broker::{
    Broker, Caller, Image, LINK_CLIENT_PREFIX, LinkNode, LinkView, Principal, Protocol, Publish,
    Topic,
    security::{Operation, Resource},
};
use mainstem_record::{Offset, PartitionId, PartitionIndex};

use crate::{
    LinkSpec,
    failure::{Failure, plain},
    loops::Marker,
    outbox::{Body, Outgoing},
    spec::{Kind, prefixed},
};

pub(crate) const NEEDS_USER: &str =
    "with security, a link needs --as: the local user whose ACLs bind it";

pub(crate) struct Selection {
    broker: Broker,
    /// False for a link that was added without security, and without `--as`.
    has_user: bool,
    pub(crate) node: LinkNode,
    /// The link's user, with the client id of the link's inbound messages.
    pub(crate) caller: Caller,
    pub(crate) marker: Marker,
    /// The filters of an MQTT link.
    pub(crate) view: Option<LinkView>,
    /// The topics of a Kafka link.
    topics: BTreeSet<String>,
    /// The local names of `--in`.
    pub(crate) inbound: Vec<String>,
}

impl Selection {
    pub(crate) fn new(broker: &Broker, name: &str, spec: &LinkSpec) -> Self {
        let node = broker.link_node();
        let kind = Kind::of(spec);
        let user = spec.local_user.as_deref();
        let caller = Caller {
            principal: user.map_or_else(Principal::anonymous, Principal::user),
            protocol: match kind {
                Kind::Mqtt => Protocol::Mqtt,
                Kind::Kafka => Protocol::Kafka,
            },
            address: (Ipv4Addr::UNSPECIFIED, 0).into(),
            client_id: format!("{LINK_CLIENT_PREFIX}{name}").into(),
            login_rights: None,
            user_id: None,
        };

        let names = prefixed(&spec.local_prefix, &spec.out).into_iter();
        let (view, topics) = match kind {
            Kind::Mqtt => {
                let filters = names.map(Arc::from).collect();
                let view = broker.mqtt().link_view(caller.clone(), filters);
                (Some(view), BTreeSet::new())
            }
            Kind::Kafka => (None, names.collect()),
        };

        Self {
            broker: broker.clone(),
            has_user: user.is_some(),
            marker: Marker::new(&node.image().cluster_id, name),
            node,
            caller,
            view,
            topics,
            inbound: prefixed(&spec.local_prefix, &spec.inbound),
        }
    }

    /// Returns the partitions that may have records for the link, each with the first offset of
    /// such records.
    pub(crate) fn partitions<'i>(&self, image: &'i Image) -> Vec<(PartitionId, &'i Topic, Offset)> {
        let mut found = Vec::new();
        for topic in image.topics_by_id.values().filter(|topic| !topic.internal) {
            for index in (0..).map(PartitionIndex).take(topic.partitions.len()) {
                let id = PartitionId {
                    topic: topic.id,
                    index,
                };
                let first = match &self.view {
                    Some(view) => view.first_offset(image, topic, id),
                    None => self.topics.contains(&topic.name).then_some(Offset::ZERO),
                };
                let Some(first) = first else { break };
                found.push((id, &**topic, first));
            }
        }
        found
    }

    /// Whether the filters of an MQTT link may match records of a topic that is open to it.
    pub(crate) fn reads(&self, image: &Image, topic: &Topic) -> bool {
        let id = PartitionId {
            topic: topic.id,
            index: PartitionIndex(0),
        };
        self.view.as_ref().is_some_and(|view| {
            !topic.internal
                && view.is_readable(topic)
                && view.first_offset(image, topic, id).is_some()
        })
    }

    /// Whether `mqtt.access` lets the link read a topic.
    pub(crate) fn is_open(&self, topic: &Topic) -> bool {
        self.view
            .as_ref()
            .is_none_or(|view| view.is_readable(topic))
    }

    /// Fails unless the link's user exists and is not banned.
    pub(crate) fn check_user(&self) -> Result<(), Failure> {
        let Some(security) = self.broker.security() else {
            return Ok(());
        };
        if !self.has_user {
            return Err(Failure::blocked(NEEDS_USER));
        }
        // Until the users are loaded, an ACL that denies a role would not apply to the link.
        if !security.users().is_loaded() {
            return Err(Failure::retry("the users of this node are not loaded yet"));
        }

        let user = &self.caller.principal;
        let is_built_in =
            user.is_anonymous() || user.name() == self.node.config().security.bootstrap_user;
        if !is_built_in && security.users().id_of(user.name()).is_none() {
            return Err(Failure::blocked(plain!("the local {user} does not exist")));
        }

        if security.bans().is_banned(&self.caller) {
            Err(Failure::blocked(plain!(
                "the local {user}, or the client id {}, is banned",
                self.caller.client_id
            )))
        } else {
            Ok(())
        }
    }

    /// Waits until [`Selection::check_user`] fails.
    pub(crate) async fn revoked(&self) -> Failure {
        let Some(security) = self.broker.security() else {
            return std::future::pending().await;
        };
        let mut bans = self.node.image_changes();
        let mut users = security.users().changes();
        loop {
            bans.borrow_and_update();
            users.borrow_and_update();
            if let Err(failure) = self.check_user() {
                return failure;
            }
            tokio::select! {
                biased;
                Ok(()) = bans.changed() => {}
                Ok(()) = users.changed() => {}
                else => return Failure::retry("the node is stopping"),
            }
        }
    }

    /// Fails unless the link's user may read each topic, or something of each filter.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        self.check_user()?;
        if let Some(view) = &self.view {
            view.may_read(None).map_err(Failure::blocked_by)?;
        }
        let rights = self.node.rights(&self.caller);
        let denied = self
            .topics
            .iter()
            .find(|name| !rights.allows(Operation::Read, Resource::Topic(name)));
        match denied {
            Some(name) => {
                let user = &self.caller.principal;
                let reason = plain!("the local {user} is not allowed to read the topic ");
                Err(Failure::blocked(reason.then_topic(name)))
            }
            None => Ok(()),
        }
    }

    /// Whether `--out` matches a record. A record that was set aside before an `alter` may no
    /// longer match.
    pub(crate) fn names(&self, record: &Outgoing) -> bool {
        match &record.body {
            Body::Message(message) => self.sends(&message.topic),
            Body::Record(_) => self.topics.contains(&*record.source.topic),
        }
    }

    /// Whether a local MQTT topic matches `--out`.
    pub(crate) fn sends(&self, name: &str) -> bool {
        self.view
            .as_ref()
            .map(LinkView::filters)
            .unwrap_or_default()
            .iter()
            .any(|filter| mainstem_broker_mapping::topic::matches(filter, name))
    }

    /// Whether a local MQTT topic matches `--in`.
    pub(crate) fn receives(&self, name: &str) -> bool {
        self.inbound
            .iter()
            .any(|filter| mainstem_broker_mapping::topic::matches(filter, name))
    }

    /// Whether every message to a local MQTT topic counts as retained, with or without RETAIN.
    pub(crate) fn is_last_value(&self, name: &str) -> bool {
        self.view.as_ref().is_some_and(|view| {
            let stored_in = view.kafka_topic_of(&self.node.image(), name);
            stored_in.is_some_and(|topic| view.retains_last_values(&topic))
        })
    }

    /// Whether an inbound publish would replace the retained message of its local topic.
    pub(crate) fn is_retaining(&self, publish: &Publish) -> bool {
        publish.retain
            || (self.is_last_value(&publish.topic) && !publish.properties.is_historical())
    }

    /// Whether the user may read this record. The caller has called [`Selection::check`].
    pub(crate) fn allows(&self, record: &Outgoing) -> Result<bool, Failure> {
        match (&self.view, &record.body) {
            (Some(view), Body::Message(message)) => {
                let stored = (&**message, record.source.partition.topic);
                view.may_read(Some(stored)).map_err(Failure::blocked_by)
            }
            _ => Ok(true),
        }
    }
}
