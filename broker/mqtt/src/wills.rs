//! The publication of wills.

use std::{sync::Arc, time::Duration};

use mainstem_broker_mapping::QoS;
use mainstem_metadata::{FeatureLevel, Image, mqtt_routes::MqttRoute};
use mainstem_record::{PartitionId, TimestampMs};

use crate::{
    Publish, PublishError, Rejection, Sender, Will,
    drops::Dropped,
    hub::Hub,
    limits::{OVERDUE_WILL_PAUSE, RETRY_PAUSE, WILL_RETRY_FOR},
    session::{DueWill, SessionEntry},
};

/// Whether a route may have moved `mqtt_topic`, and records from before that are still stored.
fn may_have_moved(image: &Image, mqtt_topic: &str) -> bool {
    let has_moved = |route: &MqttRoute| {
        let change = route.last_change();
        let has_earlier_records = change.offsets.iter().any(|(id, ends)| {
            image.topic_by_id(*id).is_some_and(|topic| {
                let mut partitions = topic.partitions.iter().zip(ends);
                partitions.any(|(partition, end)| partition.log_start < *end)
            })
        });
        // Without `from_now`, an addition has moved no stored record's topic.
        (route.from_now || !route.is_active()) && (has_earlier_records || !change.is_settled)
    };
    image.mqtt_routes.first(mqtt_topic, has_moved).is_some()
}

impl Hub {
    /// Publishes a will that was due at `due_at`. What may pass is retried until it is stored. Many that are
    /// due at once take turns.
    /// `false`: it is left to the next owner of the session, because this node is
    /// stopping or has lost the session.
    pub(crate) async fn publish_will(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        due: &DueWill,
        due_at: Duration,
    ) -> bool {
        let (caller, user, will) = (&due.caller, due.user.as_deref(), &due.will);
        let publish = Publish {
            topic: will.topic.clone(),
            payload: will.payload.clone(),
            qos: will.qos,
            retain: will.retain,
            packet_id: 0,
            properties: will.properties.clone(),
        };
        while self
            .rules
            .as_ref()
            .is_some_and(|rules| !rules.knows_users())
        {
            let pause = self.core.env.sleep(RETRY_PAUSE);
            if self.core.stop.run_until_cancelled(pause).await.is_none() {
                return false;
            }
        }
        let sender = Sender {
            caller,
            user_id: user.and_then(|user| user.id),
            meter: None,
            must_keep_retain: false,
        };
        let (mut turns, mut pause) = (&self.sessions.will_turns, RETRY_PAUSE);
        let (since, mut failed_in) = (TimestampMs(self.core.env.wall_ms()), None);
        let error = loop {
            // Closed never: the semaphore lives as long as the hub.
            let turn = turns.acquire().await;
            if entry.state.lock().gone || self.core.stop.is_cancelled() {
                return false;
            }
            if self.is_will_revoked(caller, user) {
                return true;
            }
            let partition = self.qos2_partition(due);
            let attempt = async {
                // The client may be back at another node, which has published the will before its "online".
                self.confirm_claim(entry).await?;
                let enqueued =
                    self.publisher
                        .append_for(Some(entry), due.identity(), sender, publish.clone());
                enqueued.await?.stored().await
            };
            let attempted = self
                .core
                .env
                .timeout(WILL_RETRY_FOR, Box::pin(attempt))
                .await;
            let timed_out = || PublishError::Transient("timed out waiting for replicas".to_owned());
            match attempted.unwrap_or_else(|_| Err(timed_out())) {
                Ok(()) => {
                    drop(turn);
                    self.check_will_retry(due, failed_in, since).await;
                    return true;
                }
                Err(PublishError::Fenced) => return false,
                Err(PublishError::Transient(_))
                    if self.core.env.now() < due_at + WILL_RETRY_FOR => {}
                Err(error @ PublishError::Transient(_)) => {
                    tracing::warn!(
                        client_id = %caller.client_id,
                        reason = "will_overdue",
                        %error,
                        "failed to store an overdue will; retrying"
                    );
                    (turns, pause) = (&self.sessions.overdue_will_turns, OVERDUE_WILL_PAUSE);
                }
                Err(error) => break error,
            }
            drop(turn);
            failed_in = failed_in.or(partition).or_else(|| self.qos2_partition(due));
            tokio::select! {
                biased;
                () = self.core.stop.cancelled() => return false,
                () = self.core.env.sleep(pause) => {}
            }
        };
        if let (Some(rules), PublishError::Rejected(Rejection::NotAuthorized)) =
            (&self.rules, &error)
        {
            rules.audit_denial(caller, "write", &will.topic);
        }
        self.metrics
            .record_drop(Dropped::Will, &caller.client_id, 1, &error);
        true
    }

    /// The partitions of a QoS 2 will's Kafka topic, or 1. Its record keeps them for a later owner,
    /// because the metadata does not say whether a topic has grown.
    pub(crate) fn will_partitions(&self, will: &Will) -> u32 {
        let image = self.core.image();
        if will.qos != QoS::ExactlyOnce || image.feature_level < FeatureLevel::V3 {
            return 1;
        }
        let topic = image.topic(self.router.planned_route(&image, &will.topic));
        let count = topic.and_then(|topic| u32::try_from(topic.partitions.len()).ok());
        count.unwrap_or(1)
    }

    /// Where a will goes now, if it has QoS 2 and that is decided.
    fn qos2_partition(&self, due: &DueWill) -> Option<PartitionId> {
        due.identity()?;
        self.publisher
            .known_partition(&self.core.image(), &due.will.topic)
    }

    /// A will is stored. Reports it if an attempt that failed in a partition, or an earlier owner of the
    /// session, may have stored it as well. When and where that owner tried is not known.
    async fn check_will_retry(
        &self,
        due: &DueWill,
        failed_in: Option<PartitionId>,
        since: TimestampMs,
    ) {
        let present = self.qos2_partition(due);
        let Some(id) = failed_in.or(present.filter(|_| due.is_inherited())) else {
            return;
        };
        let is_moved = due.is_inherited() && may_have_moved(&self.core.image(), &due.will.topic);
        if present != Some(id) || is_moved {
            self.core.report_qos2_retry(id, "route_changed");
        } else if due.is_inherited() && due.partitions != self.will_partitions(&due.will) {
            self.core.report_qos2_retry(id, "partitions_added");
        } else {
            self.core.check_qos2_retry(id, since).await;
        }
    }
}
