//! Checks a delayed publish against the limits, and builds the record for `__mqtt_delayed`.
//!
//! The limits count the messages in this node's tables, plus the messages that this node has
//! accepted and not applied yet. The limits are therefore exact for the publishes at one node.
//! Publishes that other nodes accept at the same moment may exceed them.

use std::{collections::BTreeMap, net::IpAddr, sync::Arc, time::Duration};

use mainstem_broker_mapping::User;
use mainstem_broker_mqtt_base::{PublishError, Rejection, emqx::Delay};
use mainstem_broker_security::MqttRights;
use mainstem_log::{Ack, Append, QOS2_HEADER, Qos2Id};
use mainstem_metadata::Topic;
use mainstem_record::{EncodedRecord, PartitionIndex, TimestampMs};

use super::{DELAYED_TOPIC, Delayed, Envelope, Id};

/// The longest time that a publish waits for the topic to be created and loaded.
const READY_WAIT: Duration = Duration::from_secs(15);
/// The time after which an accepted message that has not appeared in a table counts as failed.
const IN_FLIGHT_FOR: Duration = Duration::from_secs(5);

/// The reason why a delayed publish is rejected.
#[derive(Debug, Clone, Copy)]
pub(super) enum RejectReason {
    Syntax,
    Seconds,
    Messages,
    Bytes,
}

/// The messages that this node has accepted and not yet applied to a table.
#[derive(Default)]
pub(super) struct AcceptedMessages {
    last_number: Option<u64>,
    /// The time of acceptance and the size in bytes, by message number.
    in_flight: BTreeMap<u64, (Duration, usize)>,
    bytes: usize,
}

/// The publisher of a delayed message.
pub struct Submitter<'a> {
    pub client_id: &'a str,
    pub address: IpAddr,
    /// The publisher's user. `None` for an anonymous client.
    pub user: Option<&'a User>,
    /// The publisher's rights; `None` without security.
    pub rights: Option<&'a MqttRights>,
    /// The identity under which a QoS 2 publish is stored once.
    pub identity: Option<Qos2Id>,
    /// True if the publish may be stored already, so that the limits on messages and bytes must not
    /// reject it.
    pub is_repeat: bool,
}

// === impl RejectReason ===

impl RejectReason {
    pub(super) const ALL: [Self; 4] = [Self::Syntax, Self::Seconds, Self::Messages, Self::Bytes];

    pub(super) fn label(self) -> &'static str {
        match self {
            Self::Syntax => "syntax",
            Self::Seconds => "max_seconds",
            Self::Messages => "max_messages",
            Self::Bytes => "max_bytes",
        }
    }

    fn cause(self) -> &'static str {
        match self {
            Self::Syntax => "expected $delayed/SECONDS/TOPIC, with a whole number of seconds",
            Self::Seconds => "the delay exceeds mqtt.delayed.max.seconds",
            Self::Messages => "mqtt.delayed.max.messages is reached",
            Self::Bytes => "mqtt.delayed.max.bytes is reached",
        }
    }
}

// === impl AcceptedMessages ===

impl AcceptedMessages {
    /// Stops counting a message as in flight, because the message has appeared in a table.
    pub(super) fn settle(&mut self, id: Id) {
        self.bytes -= self.in_flight.remove(&id.number).map_or(0, |entry| entry.1);
    }

    fn expire(&mut self, now: Duration) {
        while let Some(oldest) = self.in_flight.first_entry()
            && oldest.get().0 + IN_FLIGHT_FOR <= now
        {
            self.bytes -= oldest.remove().1;
        }
    }
}

// === impl Delayed ===

impl Delayed {
    fn reject(&self, client_id: &str, why: RejectReason) -> PublishError {
        let reason = why.label();
        let cause = why.cause();
        self.metrics.rejected.with_label_values(&[reason]).inc();
        tracing::warn!(%client_id, reason, cause, "delayed publish rejected");
        PublishError::Rejected(match why {
            RejectReason::Syntax => Rejection::TopicNameInvalid,
            RejectReason::Seconds | RejectReason::Messages | RejectReason::Bytes => {
                Rejection::Quota
            }
        })
    }

    /// Returns the target topic and the due time of a delayed publish to `name`.
    fn schedule<'a>(&self, name: &'a str) -> Result<(&'a str, i64), RejectReason> {
        let delay = Delay::parse(name).ok_or(RejectReason::Syntax)?;
        let seconds_max = self.core.config.mqtt.delayed_seconds_max;
        let due_ms = delay.due_ms(self.core.env.wall_ms(), seconds_max);
        Ok((delay.topic, due_ms.ok_or(RejectReason::Seconds)?))
    }

    /// Returns the target topic and the due time of a client's delayed publish to `name`. A
    /// rejection is counted and logged.
    pub fn schedule_for<'a>(
        &self,
        client_id: &str,
        name: &'a str,
    ) -> Result<(&'a str, i64), PublishError> {
        self.schedule(name)
            .map_err(|why| self.reject(client_id, why))
    }

    /// Returns the [`Envelope::accepted_ms`] of a publish to `name` that is due at `due_ms`. The
    /// clock is not read again, because a clock step may lie between two readings.
    pub fn accepted_ms(&self, name: &str, due_ms: i64) -> Option<i64> {
        let delay = Delay::parse(name).filter(|delay| delay.is_interval())?;
        Some(due_ms - delay.due_ms(0, self.core.config.mqtt.delayed_seconds_max)?)
    }

    /// Returns the topic `__mqtt_delayed` and the partition that stores the messages for `target`.
    /// Waits until the tables are loaded, and fails with a transient error after a timeout.
    pub async fn partition_for(
        &self,
        target: &str,
    ) -> Result<(Arc<Topic>, PartitionIndex), PublishError> {
        let ready = self.core.env.timeout(READY_WAIT, self.ready.cancelled());
        let topic = ready.await.ok().and(self.topic.get());
        let found = topic.zip(self.core.image().topic(DELAYED_TOPIC).cloned());
        let missing = || PublishError::Transient(format!("{DELAYED_TOPIC} is not loaded yet"));
        let (topic, record) = found.ok_or_else(missing)?;
        Ok((record, topic.partition_of(target.as_bytes())))
    }

    /// Counts a message against the limits, and returns the append that stores the message.
    pub fn accept(
        &self,
        envelope: &Envelope,
        due_ms: i64,
        from: &Submitter<'_>,
    ) -> Result<Append, PublishError> {
        let value = envelope.encode();
        let number = self.admit(from, value.len())?;
        let key = Id { due_ms, number }.to_string();
        let identity = from.identity.map(|identity| identity.to_header());
        let headers = identity
            .iter()
            .map(|identity| (QOS2_HEADER.as_bytes(), Some(identity.as_slice())));
        Ok(Append::Record {
            record: EncodedRecord::new(Some(key.as_bytes()), Some(&value), headers),
            attributes: 0,
            timestamp: TimestampMs(self.core.env.wall_ms()),
            qos2: from.identity,
            ack: Ack::Durable,
        })
    }

    /// Whether `name` asks for a delay that is always rejected, regardless of the number of waiting
    /// messages.
    pub fn is_invalid(&self, name: &str) -> bool {
        self.topics.delays(name) && self.schedule(name).is_err()
    }

    /// Returns the explanation that an operator gets for a rejected delayed publish, if there is
    /// one.
    pub fn explain(&self, name: &str, why: Rejection) -> Option<&'static str> {
        match (self.topics.delays(name).then(|| self.schedule(name))?, why) {
            (Err(reason), _) => Some(reason.cause()),
            (Ok(_), Rejection::Quota) => {
                Some("mqtt.delayed.max.messages or mqtt.delayed.max.bytes is reached")
            }
            _ => None,
        }
    }

    /// Counts a message of `bytes` against the limits, and returns the message's number.
    fn admit(&self, from: &Submitter<'_>, bytes: usize) -> Result<u64, PublishError> {
        let config = &self.core.config.mqtt;
        let env = &self.core.env;
        let exceeds = |messages: usize, total_bytes: usize| {
            if from.is_repeat {
                None
            } else if messages >= config.delayed_messages_max {
                Some(RejectReason::Messages)
            } else {
                (total_bytes + bytes > config.delayed_bytes_max).then_some(RejectReason::Bytes)
            }
        };

        // Lock `accepted` before reading the totals. A message enters its table before it is
        // settled, so no message is missed.
        let mut accepted = self.accepted.lock();
        accepted.expire(env.now());
        let stored = self.totals();
        if let Some(reason) = exceeds(stored.0, stored.1) {
            return Err(self.reject(from.client_id, reason));
        }
        // Messages in flight may still fail, so they cause only a transient error.
        if exceeds(
            stored.0 + accepted.in_flight.len(),
            stored.1 + accepted.bytes,
        )
        .is_some()
        {
            let reason = "delayed messages in flight may reach a limit of mqtt.delayed.max.*";
            return Err(PublishError::Transient(reason.to_owned()));
        }

        let last = accepted.last_number;
        let number = last.map_or_else(|| env.random_u64() >> 1, |last| last + 1);
        accepted.last_number = Some(number);
        accepted.in_flight.insert(number, (env.now(), bytes));
        accepted.bytes += bytes;
        Ok(number)
    }
}
