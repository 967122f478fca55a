//! The operator's commands on retained messages. Every node indexes all retained messages, so no
//! other node is asked.

use std::sync::Arc;

use bytes::Bytes;
use mainstem_admin_types::{
    common::{Binary, Error, Page, Unreachable},
    mqtt::{Message, Properties, Published, Retained},
    name_search::NameSearch,
};
use mainstem_broker_core::{
    Caller,
    query::{
        fanout::Answers,
        page::{self, Collector, EXAMINED_MAX, Paging},
    },
};
use mainstem_broker_mapping::{MessageProperties, QoS, sparkplug};
use mainstem_broker_mqtt_base::{Publish, PublishError};
use mainstem_broker_mqtt_retained::RetainedEntry;
use mainstem_broker_security::{MqttRights, Operation};
use mainstem_env::BoxFuture;

use super::{AdminParts, MqttAdmin, check_filter, check_topic, lens::shown_properties};
use crate::{RetainedRecord, limits::RETAINED_SCAN_STEP};

pub(super) const INCOMPLETE: &str = "some retained messages are not loaded";

pub(super) fn unreadable(error: PublishError) -> Error {
    Error::Unavailable(format!("failed to read retained messages: {error}"))
}

/// Reports this node as unreachable unless the node has loaded all retained messages.
pub(super) fn incomplete(parts: &AdminParts, is_complete: bool) -> Vec<Unreachable> {
    let node = parts.core.node_id().0;
    let error = INCOMPLETE.to_owned();
    Vec::from_iter((!is_complete).then_some(Unreachable { node, error }))
}

pub(super) fn shown_retained(parts: &AdminParts, entry: &RetainedEntry) -> Retained {
    let time = parts.core.env.timeline();
    let deadline_ms = entry.message.deadline_ms;
    Retained {
        topic: entry.topic.to_string(),
        qos: entry.message.qos as u8,
        payload_bytes: entry.message.payload.len(),
        published_at_ms: entry.timestamp.0,
        expires_at_ms: deadline_ms.map(|deadline_ms| time.due_ms(entry.timestamp.0, deadline_ms)),
        withheld: parts.is_withheld(entry),
    }
}

impl MqttAdmin {
    /// The retained messages that `filter` matches, `search` finds and `caller` may describe, by
    /// topic.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad filter, limit or cursor.
    pub fn retained<'a>(
        &'a self,
        caller: &'a Caller,
        filter: &'a str,
        search: &'a NameSearch,
        paging: &'a Paging,
    ) -> BoxFuture<'a, Result<Page<Retained>, Error>> {
        Box::pin(async move {
            check_filter(filter)?;
            let parts = &self.0;
            let range = paging.range()?;
            let is_complete = self.load_retained(filter).await;

            let mut collector = Collector::new(range.limit);
            let sight = self.sight(caller);
            let mut after: Option<Arc<str>> = range.after.map(Arc::from);
            let mut examined = 0;
            loop {
                // Ask for one more entry than fits, so that the collector knows whether another
                // page follows.
                let found = parts
                    .retained
                    .page_where(filter, after.as_deref(), range.limit + 1, |topic| {
                        search.finds(topic) && sight.shows(topic)
                    })
                    .await
                    .map_err(unreadable)?;

                // A step that ends with a full selection has examined fewer topics than the
                // maximum.
                examined += if found.entries.len() > range.limit {
                    found.entries.len()
                } else {
                    RETAINED_SCAN_STEP
                };

                let has_room = found.entries.iter().all(|entry| {
                    collector.examine(&entry.topic, || Some(shown_retained(parts, entry)))
                });
                if !has_room {
                    break;
                }

                let Some(next) = found.next else {
                    break;
                };

                // The cursor contains this topic.
                if examined >= EXAMINED_MAX && sight.shows(&next) {
                    collector.stop_at(&next);
                    break;
                }
                after = Some(next);
                tokio::task::yield_now().await;
            }

            let answers = Answers {
                answered: vec![(parts.core.node_id().0, collector.finish())],
                unreachable: incomplete(parts, is_complete),
            };
            Ok(page::merge(answers, range.limit))
        })
    }

    /// Returns the retained message of a topic, if `caller` may read the message as a subscriber.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Denied`], or [`Error::Unavailable`] while the message may not
    /// be loaded.
    pub fn retained_message<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Message, Error>> {
        Box::pin(async move {
            let parts = &self.0;
            let message = self.retained_record(caller, name).await?.message;
            Ok(Message {
                topic: message.topic.clone(),
                payload: Binary::of(&message.payload),
                qos: message.qos as u8,
                retain: true,
                properties: Properties {
                    expiry_seconds: message.seconds_left(&parts.core.env.timeline()),
                    ..shown_properties(message.properties.clone())
                },
            })
        })
    }

    /// Like [`Self::retained_message`], with the position of the message's record.
    ///
    /// # Errors
    /// As [`Self::retained_message`].
    pub fn retained_record<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
    ) -> BoxFuture<'a, Result<RetainedRecord, Error>> {
        Box::pin(async move {
            check_topic(name)?;
            let parts = &self.0;
            let denied = || {
                if let Some(rules) = &parts.rules {
                    rules.audit_denial(caller, "read", name);
                }
                Error::Denied(format!(
                    "{} is not allowed to read this topic",
                    caller.principal
                ))
            };

            // The answer must not reveal whether a hidden topic has a message. A message that a
            // removed route stored is judged by its own Kafka topic, as for a subscriber.
            let entry = match self.retained_entry(name).await {
                Err(_) if !self.sight(caller).shows(name) => return Err(denied()),
                entry => entry?,
            };
            let message = &entry.message;
            if let Some(rules) = &parts.rules
                && !rules.may_read_stored(caller, message, entry.partition.topic)
            {
                return Err(denied());
            }

            Ok(RetainedRecord {
                message: entry.message,
                partition: entry.partition,
                offset: entry.offset,
            })
        })
    }

    /// Clears the retained message of a topic as a client would: by an empty retained publish, which
    /// subscribers and Kafka consumers get. A Sparkplug certificate is cleared without a message.
    ///
    /// # Errors
    /// [`Error::NotFound`], or the errors of [`MqttAdmin::publish`].
    pub fn delete_retained<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
    ) -> BoxFuture<'a, Result<Published, Error>> {
        Box::pin(async move {
            check_topic(name)?;
            // The publish to a hidden topic is denied, whether or not the topic has a message.
            if self.sight(caller).shows(name) {
                let entry = self.retained_entry(name).await?;
                if entry.message.is_certificate {
                    return self.clear_certificate(caller, &entry).await;
                }
            }
            let published = self.publish_clear(caller, name).await?;
            self.audit(caller, "delete-retained", "mqtt", name);
            Ok(published)
        })
    }

    /// Publishes the empty retained message that clears the topic `name`.
    pub(super) async fn publish_clear(
        &self,
        caller: &Caller,
        name: &str,
    ) -> Result<Published, Error> {
        let clear = Publish {
            topic: name.to_owned(),
            payload: Bytes::new(),
            qos: QoS::AtLeastOnce,
            retain: true,
            packet_id: 0,
            properties: MessageProperties::default(),
        };
        self.store(caller, clear).await
    }

    /// Whether `rights` allow publishing the birth of the certificate `name`.
    pub(super) fn may_clear_certificate(&self, rights: &MqttRights, name: &str) -> bool {
        let image = self.0.core.image();
        let may_write = sparkplug::birth_of(name).is_some_and(|birth| {
            rights.may_write(birth, self.0.router.planned_route(&image, birth))
        });
        may_write && !rights.denies(Operation::Write, name)
    }

    /// Clears a certificate, if `caller` may publish its birth.
    pub(super) async fn clear_certificate(
        &self,
        caller: &Caller,
        certificate: &RetainedEntry,
    ) -> Result<Published, Error> {
        let parts = &self.0;
        let name = &*certificate.topic;
        if let Some(rules) = &parts.rules
            && !self.may_clear_certificate(&rules.compile(caller), name)
        {
            rules.audit_denial(caller, "write", name);
            let principal = &caller.principal;
            let text = format!("{principal} is not allowed to publish this certificate's birth");
            return Err(Error::Denied(text));
        }

        let cleared = parts.retained.clear_certificate(certificate).await;
        cleared.map_err(|error| {
            Error::Unavailable(format!("failed to clear the certificate: {error}"))
        })?;

        self.audit(caller, "delete-retained", "mqtt", name);
        Ok(Published {
            warning: None,
            topic: name.to_owned(),
            payload_bytes: 0,
        })
    }

    pub(super) async fn retained_entry(&self, name: &str) -> Result<RetainedEntry, Error> {
        let parts = &self.0;
        let is_complete = self.load_retained(name).await;
        let page = parts.retained.page(name, None, 1).await;
        let entry = page.map_err(unreadable)?.entries.pop();
        entry.ok_or_else(|| {
            if is_complete {
                Error::NotFound("this topic has no retained message".to_owned())
            } else {
                Error::Unavailable(INCOMPLETE.to_owned())
            }
        })
    }

    /// Waits until this node has all acknowledged retained messages that match `filter`, as a new
    /// subscription does. Returns whether all have arrived.
    pub(super) async fn load_retained(&self, filter: &str) -> bool {
        let is_joined = self.0.starts.join_retained(&[filter]).await;
        self.load_stored_retained(filter).await && is_joined
    }

    /// Waits until this node has loaded the stored entries that match `filter`. Returns whether it
    /// has.
    pub(super) async fn load_stored_retained(&self, filter: &str) -> bool {
        let retained = &self.0.retained;
        retained.catch_up(&[filter]).await;
        !retained.is_any_silent()
    }
}
