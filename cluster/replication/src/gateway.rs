//! A gateway's registration, from the start to the stop. A gateway that was removed while
//! unreachable registers again.

use std::{sync::Arc, time::Duration};

use mainstem_env::{Env, MemFs};
use mainstem_metadata::{Applied, Command, IncarnationFile, Metadata, NewGateway, ProposeError};
use mainstem_record::{Incarnation, Member};
use tokio_util::sync::CancellationToken;

use crate::{ReplicationError, host::Registration};

/// The delay before a proposal without a result is retried.
const RETRY: Duration = Duration::from_millis(250);
/// The timeout of each step of a stop. The metadata leader removes a gateway that does not finish.
const STOP_STEP_MAX: Duration = Duration::from_secs(2);

/// This node as a registered gateway. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Gateway {
    env: Env,
    metadata: Metadata,
    pub(crate) me: Member,
    registered_at: Duration,
    session_timeout: Duration,
    stopping: CancellationToken,
}

// === impl Gateway ===

impl Gateway {
    /// Registers this process, and keeps the process registered until [`Self::drain`]. The
    /// incarnation file is in memory, because a gateway has no data to prove.
    pub(crate) async fn register(
        registration: Registration<'_>,
    ) -> Result<(Self, IncarnationFile), ReplicationError> {
        let env = registration.env;
        let metadata = registration.metadata;
        let config = registration.config;
        let process = NewGateway {
            id: mainstem_record::BrokerId(config.node_id),
            directory_id: registration.directory_id,
            listeners: registration.listeners,
            peer: registration.peer,
        };
        let incarnation = propose(env, metadata, &process, None).await?;
        tracing::info!(incarnation = incarnation.0, "gateway registered");

        let gateway = Self {
            env: env.clone(),
            metadata: metadata.clone(),
            me: Member::new(process.id, incarnation),
            registered_at: env.now(),
            session_timeout: Duration::from_millis(config.cluster.session_timeout_ms),
            stopping: CancellationToken::new(),
        };

        let staying = gateway.clone().stay_registered(process);
        let staying = gateway.stopping.clone().run_until_cancelled_owned(staying);
        env.spawn("gateway registration", async move {
            staying.await;
        });

        let in_memory = env.clone().with_fs(Arc::new(MemFs::new()));
        let file = IncarnationFile::load(&in_memory, "/".as_ref()).await?;
        Ok((gateway, file))
    }

    /// Registers again after each removal, with the same incarnation. To other nodes, that looks
    /// like a fenced node being unfenced.
    async fn stay_registered(self, process: NewGateway) {
        let mut changes = self.metadata.changes();
        let is_removed = |_: &u64| self.metadata.image().member(process.id).is_none();
        while changes.wait_for(is_removed).await.is_ok() {
            let resume = Some(self.me.incarnation);
            match propose(&self.env, &self.metadata, &process, resume).await {
                Ok(_) => tracing::info!("gateway registered again after its removal"),
                // If another process has the id, this process is expelled.
                Err(error) => {
                    tracing::warn!(%error, "failed to register the gateway again");
                    self.env.sleep(RETRY).await;
                }
            }
        }
    }

    /// Returns the reason why clients should use another gateway, if there is one. `answered` is
    /// the time at which this gateway sent the last heartbeat that the controller has answered.
    pub(crate) fn unready_because(&self, answered: Option<Duration>) -> Option<&'static str> {
        let answered = answered.unwrap_or(self.registered_at);
        let image = self.metadata.image();
        let entry = image.gateway(self.me.broker);
        if self.stopping.is_cancelled() {
            Some("stopping")
        } else if self.env.now().saturating_sub(answered) >= self.session_timeout {
            Some("gateway: no contact with the controller")
        } else if !image.is_current(self.me) || entry.is_none_or(|entry| entry.fenced) {
            Some("gateway: fenced")
        } else {
            None
        }
    }

    /// Makes other gateways stop sending clients here. Only the first call has an effect.
    pub(crate) async fn drain(&self) {
        if self.stopping.is_cancelled() {
            return;
        }
        self.stopping.cancel();
        let drain = Command::DrainBroker { member: self.me };
        self.stop_step(self.metadata.propose(drain)).await;
    }

    /// Removes this gateway from the image and from the quorum.
    pub(crate) async fn leave(&self) {
        self.stopping.cancel();
        let removal = Command::RemoveGateway { member: self.me };
        if self.stop_step(self.metadata.propose(removal)).await
            && self.stop_step(self.metadata.leave(self.me.broker)).await
        {
            tracing::info!("gateway left the cluster");
        } else {
            tracing::warn!(
                "failed to leave the cluster; the gateway is removed after \
                 gateway.registration.timeout.ms"
            );
        }
    }

    /// Runs one step of a stop, and returns whether the step succeeded in time.
    async fn stop_step<T>(&self, step: impl Future<Output = Result<T, ProposeError>>) -> bool {
        matches!(self.env.timeout(STOP_STEP_MAX, step).await, Ok(Ok(_)))
    }
}

/// Proposes a registration until it is applied or fails permanently.
async fn propose(
    env: &Env,
    metadata: &Metadata,
    process: &NewGateway,
    resume: Option<Incarnation>,
) -> Result<Incarnation, ProposeError> {
    loop {
        let gateway = process.clone();
        let command = Command::RegisterGateway { gateway, resume };
        match metadata.propose(command).await {
            Ok(Applied::Registered { incarnation }) => return Ok(incarnation),
            Ok(other) => panic!("unexpected metadata response to RegisterGateway: {other:?}"),
            Err(error) if error.is_retriable() => {
                tracing::info!(reason = %error, "waiting to register gateway");
                env.sleep(RETRY).await;
            }
            Err(error) => return Err(error),
        }
    }
}
