//! Adopts the queue that another broker kept for a session.
//!
//! A cursor cannot express which of the records behind it were queued for one client. So each
//! message of such a queue becomes a message in flight, which names its record and is sent before
//! any new message.

use mainstem_broker_mapping::QoS;
use mainstem_broker_mqtt_base::PublishError;

use super::handle::Session;
use crate::{
    publish::Location,
    session::{
        inbox::inflight::InflightMessage,
        records::{FlightOrigin, FlightRecord},
    },
};

/// A message that another broker had queued for a client, and that is imported into the client's
/// session.
#[derive(Debug, Clone, Copy)]
pub struct Queued {
    /// The partition and offset at which the imported message is stored.
    pub location: Location,
    /// The MQTT packet id to send the imported message with, which must be neither 0 nor in use.
    pub packet_id: u16,
    /// The QoS with which the message imported from another broker is sent to the client: 1 or 2.
    pub qos: QoS,
    /// The RETAIN flag with which the message imported from another broker is sent to the client.
    pub retain: bool,
    /// True if the other broker already had the client's PUBREC for this imported QoS 2 message, so
    /// that only PUBREL is sent.
    pub is_released: bool,
    /// The MQTT 5 Subscription Identifier to send with the imported message. `None` if the matching
    /// subscription has none.
    pub subscription_id: Option<u32>,
}

// === impl Queued ===

impl Queued {
    pub(super) fn flight(&self) -> InflightMessage {
        InflightMessage::from_record(&FlightRecord {
            packet_id: self.packet_id,
            qos: self.qos,
            released: self.is_released,
            retain: self.retain,
            origin: FlightOrigin::Feed,
            partition: self.location.partition,
            offset: self.location.offset,
            subscription_ids: self.subscription_id.into_iter().collect(),
        })
    }
}

// === impl Session ===

impl Session {
    /// Imports the messages that another broker had queued for this session, so that the next
    /// connection begins by sending them. The queue is durable on return.
    ///
    /// # Errors
    /// [`PublishError::Transient`] or [`PublishError::Fenced`].
    pub async fn adopt(&self, queue: &[Queued]) -> Result<(), PublishError> {
        self.check_owner()?;
        for queued in queue {
            let mut state = self.entry.state.lock();
            state.adopt_flight(queued.packet_id, queued.flight());
        }
        self.connections.metrics.inflight.add(queue.len() as i64);
        self.connections
            .writer
            .write_outbound(&self.entry, self.epoch)
            .await
    }
}
