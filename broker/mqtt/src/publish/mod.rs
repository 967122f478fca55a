//! Turns a message into an append on its partition's leader.
//!
//! | Step | Module |
//! |---|---|
//! | Reject a topic or payload that no client may publish | [`validate`] |
//! | Choose the Kafka topic and the partition, and check the rights | [`destination`] |
//! | Check the payload against the topic's schema | [`check`] |
//! | Encode the record | [`encode`] |
//! | Hand the append to the log or to the forwarding queue | [`enqueue`] |
//!
//! [`Publisher::append`] takes all these steps. A session takes the same steps one at a time,
//! because a session caches its route, and adds ordering, bursts and QoS 2 intents between the
//! steps.

mod append;
pub(crate) mod birth_mark;
mod check;
mod delayed;
mod destination;
mod due;
mod encode;
mod enqueue;
pub(crate) mod quiet;
mod repeat;
mod validate;

use std::{fmt::Display, sync::Arc};

use mainstem_broker_core::Core;
use mainstem_broker_mqtt_base::PublishError;
use mainstem_broker_mqtt_delayed::Delayed;
use mainstem_broker_mqtt_retained::Retained;
use mainstem_broker_mqtt_routes::Router;
use mainstem_record::PartitionId;

pub(crate) use self::{
    append::Prepared,
    check::SchemaChecks,
    destination::Destination,
    due::DuePublisher,
    encode::{PublishAuthor, RECORD_FRAME_BYTES_MAX},
    enqueue::{Enqueued, RetainedAppend, RoutedAccess, SessionClaim},
};
pub use self::{
    append::{AppendOrder, Location, MessageTicket, Sender},
    quiet::TopicRates,
};
use crate::rules::Rules;

/// Appends MQTT messages, locally or through the partition's leader.
pub struct Publisher {
    pub(crate) core: Arc<Core>,
    pub(crate) router: Arc<Router>,
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) retained: Arc<Retained>,
    pub(crate) delayed: Arc<Delayed>,
    pub(crate) schemas: SchemaChecks,
}

// === impl Publisher ===

impl Publisher {
    /// A transient failure whose reason names the partition.
    pub(crate) fn unavailable(&self, id: PartitionId, reason: &dyn Display) -> PublishError {
        let name = self.core.node.partition_name(id);
        PublishError::Transient(format!("partition {name}: {reason}"))
    }
}
