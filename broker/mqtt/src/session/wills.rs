//! The publication of wills.

use std::{sync::Arc, time::Duration};

use super::{DueWill, SessionEntry};
use crate::{
    Publish, PublishError, Rejection, Sender,
    drops::Dropped,
    hub::Hub,
    limits::{OVERDUE_WILL_PAUSE, RETRY_PAUSE, WILL_RETRY_FOR},
};

impl Hub {
    /// Publishes a will that was due at `due_at`. Transient failures are retried until the will is stored, and
    /// wills that are due at once take turns. Returns `false` if the will is left to the next owner of the session, because this node is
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
        let error = loop {
            // The semaphore is never closed.
            let turn = turns.acquire().await;
            if entry.state.lock().gone || self.core.stop.is_cancelled() {
                return false;
            }
            if self.is_will_revoked(caller, user) {
                return true;
            }
            let attempt = async {
                // The client may be back at another node, which has published the will before its "online".
                self.confirm_claim(entry).await?;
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
                    (turns, pause) = (&self.sessions.overdue_will_turns, OVERDUE_WILL_PAUSE);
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
            .record_drop(Dropped::Will, &caller.client_id, 1, &error);
        true
    }
}
