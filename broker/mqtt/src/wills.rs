//! The publication of wills.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::Caller;
use mainstem_broker_mapping::{Encode, QoS, User, encode};

use crate::{
    Publish, PublishError, Rejection, Will,
    drops::Dropped,
    hub::Hub,
    limits::{RETRY_PAUSE, WILL_RETRY_FOR},
    publish::Enqueued,
    session::SessionEntry,
};

impl Hub {
    /// Publishes a will that was `due` at that time; what may pass is retried. Many that are due at
    /// once take turns. `false`: it is left to the next owner of the session, because this node is
    /// stopping or has lost the session.
    pub(crate) async fn publish_will(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        (caller, user): (&Caller, Option<&User>),
        will: &Will,
        due: Duration,
    ) -> bool {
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
        let error = loop {
            // Closed never: the semaphore lives as long as the hub.
            let turn = self.sessions.will_turns.acquire().await;
            if entry.state.lock().gone {
                return false;
            }
            if self.is_will_revoked(caller, user) {
                return true;
            }
            let attempt = async {
                // The client may be back at another node, which has published the will before its "online".
                self.confirm_claim(entry).await?;
                let enqueued = self.enqueue_for(caller, user, publish.clone(), false);
                enqueued.await?.stored().await
            };
            let attempted = self
                .core
                .env
                .timeout(WILL_RETRY_FOR, Box::pin(attempt))
                .await;
            let Ok(attempted) = attempted else {
                break PublishError::Transient("timed out waiting for replicas".to_owned());
            };
            match attempted {
                Ok(()) => return true,
                Err(PublishError::Fenced) => return false,
                Err(PublishError::Transient(_)) if self.core.env.now() < due + WILL_RETRY_FOR => {}
                Err(error) => break error,
            }
            drop(turn);
            tokio::select! {
                biased;
                () = self.core.stop.cancelled() => return false,
                () = self.core.env.sleep(RETRY_PAUSE) => {}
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

    /// Publishes in a client's name without a session. QoS 2 is stored as such, without an identity:
    /// nobody sends it again. Beyond the retained limit it loses RETAIN, unless it `may_be_rejected`.
    pub(crate) async fn enqueue_for(
        self: &Arc<Self>,
        caller: &Caller,
        user: Option<&User>,
        mut publish: Publish,
        may_be_rejected: bool,
    ) -> Result<Enqueued, PublishError> {
        self.check_publish(&publish)?;
        let rights = self.rules.as_ref().map(|rules| rules.compile(caller));
        let destination = self
            .destination(caller, &publish.topic, rights.as_ref())
            .await?;
        let user = self.author_of(user);
        let partition = self.partition(&destination, &publish.topic)?;
        let candidate = self
            .retained
            .admit(&mut publish, &caller.client_id, may_be_rejected)
            .await?;
        let record = encode(&Encode {
            key: destination.key(&publish.topic),
            payload: &publish.payload,
            qos: publish.qos,
            retain: publish.retain,
            properties: &publish.properties,
            client_id: &caller.client_id,
            user,
            qos2: None,
        });
        let append = self.append_of(&destination, record, QoS::AtLeastOnce, None)?;
        self.enqueue(&partition, append, candidate).await
    }
}

// === impl Enqueued ===

impl Enqueued {
    /// Waits until it is durable.
    pub(crate) async fn stored(self) -> Result<(), PublishError> {
        match self {
            Self::Append(ticket) => ticket
                .await
                .map(|_| ())
                .map_err(|error| crate::session::append_error(&error)),
            Self::Task(done) => done.await.unwrap_or_else(|_| {
                Err(PublishError::Transient(
                    "the node is shutting down".to_owned(),
                ))
            }),
        }
    }
}
