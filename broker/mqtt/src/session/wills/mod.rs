//! Checks and publishes wills. A will must follow the other publishes of its connection, and is
//! retried until it is stored or left to the session's next owner.

mod intents;
mod late;
mod losses;
mod order;

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::{Caller, Core};
use mainstem_broker_mapping::topic;
use mainstem_broker_mqtt_base::{
    Publish, PublishError, Rejection, drops::Dropped, is_reserved_for_presence,
};
use mainstem_broker_mqtt_routes::Router;
use mainstem_broker_security::PublishKind;
use mainstem_env::Unfinished;
use tokio::sync::Semaphore;

pub(crate) use self::{late::LateWills, losses::Losses};
use super::{
    claims::Claims,
    state::{SessionEntry, due_wills::DueWill},
    store::{Sessions, writer::SessionWriter},
};
use crate::{
    delivery::Deliverer,
    limits::{OVERDUE_WILL_PAUSE, RETRY_PAUSE, WILL_RETRY_FOR},
    metrics::MqttMetrics,
    publish::{Publisher, Sender, quiet},
    rules::Rules,
    types::{ConnectError, Will},
};

/// The service that checks wills at CONNECT, and publishes each will after the other publishes of
/// the connection.
pub(crate) struct Wills {
    pub(crate) core: Arc<Core>,
    pub(crate) metrics: Arc<MqttMetrics>,
    /// The ACLs that decide whether a client may publish its will. `None` if security is off.
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) router: Arc<Router>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) delivery: Arc<Deliverer>,
    pub(crate) sessions: Arc<Sessions>,
    pub(crate) writer: Arc<SessionWriter>,
    pub(crate) claims: Arc<Claims>,
    pub(crate) losses: Losses,
    pub(crate) late: LateWills,
    /// Tracks the wills that are due and not yet published. A CONNECT waits briefly for these
    /// wills, since the client may be the same device under a new client id.
    pub(crate) unpublished: Unfinished,
    pub(crate) will_turns: Semaphore,
    /// Limits the concurrent attempts to publish overdue wills. The permits are separate, so that
    /// the wills of a partition that is down do not keep other wills waiting.
    pub(crate) overdue_will_turns: Semaphore,
}

impl Wills {
    /// Publishes a will that was due at `due_at`. Transient failures are retried until the will is
    /// stored, and wills that are due at the same time take turns. Returns `false` if the will is
    /// left to the session's next owner, because this node is stopping or has lost the session.
    pub(crate) async fn publish_will(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        due: &DueWill,
        due_at: Duration,
    ) -> bool {
        let caller = &due.caller;
        let user = due.user.as_deref();
        let will = &due.will;
        let publish = Publish {
            topic: will.topic.clone(),
            payload: will.payload.clone(),
            qos: will.qos,
            retain: will.retain,
            packet_id: 0,
            properties: will.properties.deliverable(),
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
            empty_is_tombstone: true,
            is_quiet: will.payload.len() <= quiet::FIRST_BYTES,
        };
        let mut turns = &self.will_turns;
        let mut pause = RETRY_PAUSE;
        let error = loop {
            // The semaphore is never closed.
            let turn = turns.acquire().await;
            if entry.state.lock().is_gone() || self.core.stop.is_cancelled() {
                return false;
            }
            if self.sessions.is_will_revoked(caller, user) {
                return true;
            }

            let attempt = async {
                // The client may have reconnected at another node, which has published the will
                // before the client's "online" message.
                self.claims.confirm_claim(entry).await?;
                self.store_will(entry, due, sender, &publish).await
            };
            let attempted = self
                .core
                .env
                .timeout(WILL_RETRY_FOR, Box::pin(attempt))
                .await;

            let timed_out = || PublishError::Transient("timed out waiting for replicas".to_owned());
            match attempted.unwrap_or_else(|_| Err(timed_out())) {
                Ok(()) => return true,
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
                    (turns, pause) = (&self.overdue_will_turns, OVERDUE_WILL_PAUSE);
                }
                Err(error) => break error,
            }

            drop(turn);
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
            .drops
            .record(Dropped::Will, &caller.client_id, 1, &error);
        true
    }

    /// Checks at CONNECT that the caller may write the will's topic. With `mqtt.allow.denied.will`,
    /// a denied will is removed from `will` instead of failing the CONNECT, so that not even the
    /// session stores the will.
    pub(crate) fn authorize_will(
        &self,
        caller: &Caller,
        will: &mut Option<Will>,
    ) -> Result<(), ConnectError> {
        let Some(denied) = will.take_if(|will| !self.may_leave_will(caller, will)) else {
            return Ok(());
        };
        if let Some(rules) = &self.rules {
            rules.audit_denial(caller, "write", &denied.topic);
        }
        if !self.core.config.security.mqtt_allow_denied_will {
            return Err(ConnectError::WillDenied);
        }
        let why = PublishError::Rejected(Rejection::NotAuthorized);
        self.metrics
            .drops
            .record(Dropped::Will, &caller.client_id, 1, &why);
        Ok(())
    }

    fn may_leave_will(&self, caller: &Caller, will: &Will) -> bool {
        let name = will.topic.as_str();
        let kind = PublishKind::new(will.qos, will.retain);
        let name = self.publisher.delayed.topics.target(name);
        !topic::is_reserved(name)
            && !is_reserved_for_presence(&self.core, name)
            && self.rules.as_ref().is_none_or(|rules| {
                let image = self.core.image();
                let stored_in = self.router.planned_route(&image, name);
                rules.compile(caller).may_publish(name, stored_in, kind)
            })
    }

    pub(crate) fn check_will(&self, will: &Will) -> Result<(), ConnectError> {
        let config = &self.core.config.mqtt;
        let is_reserved = topic::is_reserved(&will.topic)
            || mainstem_broker_mqtt_base::is_reserved_for_presence(&self.core, &will.topic);
        if !topic::is_legal_name(&will.topic)
            || self.publisher.delayed.is_invalid(&will.topic)
            || (is_reserved && !self.core.config.security.mqtt_allow_denied_will)
            || topic::level_count(&will.topic) > config.topic_levels_max
        {
            return Err(ConnectError::WillTopic);
        }
        if !will.properties.are_deliverable() {
            return Err(ConnectError::WillProperty);
        }

        let user = will
            .properties
            .user
            .iter()
            .map(|(name, value)| name.len() + value.len());
        let bytes = will.topic.len() + will.payload.len() + user.sum::<usize>();
        if bytes > config.will_bytes_max {
            return Err(ConnectError::WillTooLarge);
        }
        Ok(())
    }
}
