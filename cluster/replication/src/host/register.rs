//! Registers this broker's new incarnation (R1, R2), and reports the parts of the broker's
//! configuration that the cluster needs.

use std::collections::BTreeMap;

use mainstem_config::Config;
use mainstem_env::Env;
use mainstem_metadata::{
    Applied, ApplyError, BrokerAttributes, Command, Endpoint, IncarnationFile, MIN_INSYNC_CONFIG,
    Metadata, ProposeError, Roles,
};
use mainstem_record::{BrokerId, Member};
use uuid::Uuid;

use super::Host;
use crate::ReplicationError;

/// The delay before a command without a result is proposed again.
const RETRY: std::time::Duration = std::time::Duration::from_millis(250);

/// The inputs of a broker's registration.
pub(crate) struct Registration<'a> {
    pub(crate) env: &'a Env,
    pub(crate) config: &'a Config,
    pub(crate) metadata: &'a Metadata,
    pub(crate) directory_id: Uuid,
    pub(crate) listeners: BTreeMap<String, Endpoint>,
    pub(crate) peer: Option<String>,
}

// === impl Registration ===

impl Registration<'_> {
    /// Registers a new incarnation, with the data directory's proof about the previous one. The new
    /// incarnation is recorded in the directory before it acknowledges anything. Also returns
    /// whether the restart is intact (R2).
    ///
    /// # Errors
    /// Fails if the directory cannot be used, or if the metadata rejects the registration
    /// permanently.
    pub(crate) async fn register(
        self,
    ) -> Result<(Member, IncarnationFile, bool), ReplicationError> {
        let broker = BrokerId(self.config.node_id);
        let incarnation_file = IncarnationFile::load(self.env, &self.config.data_dir).await?;

        // The request is repeated with the same id until it has a result, so that it takes effect
        // only once (R1).
        let request = Uuid::from_bytes(self.env.random_uuid());
        incarnation_file.prepare(request).await?;
        let incarnation = loop {
            let command = self.command(broker, &incarnation_file, request);
            match self.metadata.propose(command).await {
                Ok(Applied::Registered { incarnation }) => break incarnation,
                Ok(other) => panic!("unexpected metadata response to RegisterBroker: {other:?}"),
                // This node's image was behind.
                Err(ProposeError::Apply(ApplyError::StaleIncarnation { .. })) => {
                    self.metadata.barrier().await?;
                }
                Err(error) if error.is_retriable() => {
                    tracing::info!(reason = %error, "waiting to register broker");
                    self.env.sleep(RETRY).await;
                }
                Err(error) => return Err(error.into()),
            }
        };

        let claim = incarnation_file.claim(self.metadata.image().brokers.get(&broker));
        incarnation_file.begin(incarnation).await?;
        tracing::info!(incarnation = incarnation.0, "broker registered");
        self.share_min_insync().await?;
        let me = Member::new(broker, incarnation);
        Ok((me, incarnation_file, claim.intact.is_some()))
    }

    /// Makes the configuration file's `min.insync.replicas` the cluster-wide value, if the cluster
    /// has none yet. All brokers that lead, acknowledge and seal must use the same value.
    async fn share_min_insync(&self) -> Result<(), ReplicationError> {
        let Some(configured) = self.config.configured_value_of(MIN_INSYNC_CONFIG) else {
            return Ok(());
        };

        // The image is at least as new as the registration.
        while !self
            .metadata
            .image()
            .broker_configs
            .contains_key(MIN_INSYNC_CONFIG)
        {
            let command = Command::AlterBrokerConfigs {
                set: BTreeMap::from([(MIN_INSYNC_CONFIG.to_owned(), configured.clone())]),
                delete: Vec::new(),
            };
            match self.metadata.propose(command).await {
                Ok(_) => {}
                Err(error) if error.is_retriable() => {
                    tracing::info!(
                        reason = %error,
                        "waiting to set the cluster-wide default of {MIN_INSYNC_CONFIG}"
                    );
                    self.env.sleep(RETRY).await;
                }
                Err(error) => return Err(error.into()),
            }
        }

        let image = self.metadata.image();
        let cluster = image.broker_configs.get(MIN_INSYNC_CONFIG);
        if cluster != Some(&configured) {
            tracing::warn!(
                configured,
                ?cluster,
                "the cluster-wide {MIN_INSYNC_CONFIG} overrides the configuration file; change it \
                 with `mainstem cluster config`"
            );
        }
        Ok(())
    }

    fn command(
        &self,
        broker: BrokerId,
        incarnation_file: &IncarnationFile,
        request: Uuid,
    ) -> Command {
        let image = self.metadata.image();
        let known = image.brokers.get(&broker);
        let claim = incarnation_file.claim(known);
        let is_clean = known.is_some_and(|known| incarnation_file.ended_cleanly(known));
        Command::RegisterBroker {
            broker,
            directory_id: self.directory_id,
            expected: known.map(|known| known.incarnation),
            listeners: self.listeners.clone(),
            peer: self.peer.clone(),
            roles: Roles {
                broker: self.config.cluster.roles.is_broker(),
                controller: self.config.cluster.roles.is_controller(),
                gateway: false,
            },
            intact: claim.intact,
            directory_life: if is_clean { None } else { claim.directory_life },
            request,
        }
    }
}

// === impl Host ===

impl Host {
    /// Records this node's attributes in the metadata, unless they are already recorded. Returns
    /// false if the caller should retry, because there is no metadata leader.
    pub(crate) async fn report(&self, attributes: &BrokerAttributes) -> bool {
        let image = self.image();
        let member = self.me();
        let known = image.brokers.get(&member.broker);
        if known.is_none_or(|broker| {
            broker.attributes == *attributes || broker.roles.gateway || broker.lost
        }) {
            return true;
        }
        let attributes = attributes.clone();
        let command = Command::SetBrokerAttributes { member, attributes };
        match self.metadata().propose(command).await {
            Err(error) if error.is_retriable() => false,
            Err(error) => {
                tracing::error!(%error, "failed to record this broker's rack and MQTT addresses");
                true
            }
            Ok(_) => true,
        }
    }

    /// Calls [`Host::report`] until it succeeds.
    pub(crate) async fn keep_reporting(self, attributes: BrokerAttributes) {
        while !self.report(&attributes).await {
            self.inner.env.sleep(RETRY).await;
        }
    }
}
