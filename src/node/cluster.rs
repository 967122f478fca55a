//! Starts the node's inter-node connections and metadata service from the configuration.

use std::{net::SocketAddr, time::Duration};

use mainstem_config::ClusterTls;
use mainstem_metadata::{
    ClusterOptions, FeatureLevel, GatewayOptions, Metadata, MetadataError, MetadataOptions,
    transport::PeersTransport,
};
use mainstem_peers::{Peers, PeersError, PeersOptions, Secret, TlsMode};
use mainstem_record::BrokerId;

use super::NodeDeps;

/// The inter-node connections of a node that has a cluster listener.
pub(super) struct Cluster {
    pub(super) peers: Peers,
    /// The `host:port` that is advertised to other nodes.
    pub(super) advertise: String,
    /// The bound address of the cluster listener.
    pub(super) listening: SocketAddr,
}

// === impl Cluster ===

impl Cluster {
    /// Starts listening for other nodes. Returns `None` if the configuration has no cluster
    /// listener.
    pub(super) async fn start(deps: &NodeDeps) -> Result<Option<Self>, PeersError> {
        let config = &deps.config;
        let Some(listen) = config.cluster.listen_address() else {
            return Ok(None);
        };

        let mut secret = config.cluster.secret.bytes().map(Secret::new).transpose()?;
        if let Some(second) = config.cluster.second_secret.bytes() {
            secret = secret.map(|first| first.with_second(second)).transpose()?;
        }

        let options = PeersOptions {
            node: BrokerId(config.node_id),
            directory_id: deps.identity.directory_id,
            listen: Some(listen),
            secret,
            tls: match config.cluster_tls() {
                ClusterTls::Off => TlsMode::Off,
                ClusterTls::Prefer if config.tls.cluster.is_none() => TlsMode::Rollout,
                ClusterTls::Prefer => TlsMode::Prefer,
                ClusterTls::Require => TlsMode::Require,
            },
        };
        let peers = Peers::start(&deps.env, options, &deps.registry).await?;

        let listening = peers.local_addr().unwrap_or(listen);
        let advertise = config.cluster.advertise.clone();
        Ok(Some(Self {
            peers,
            advertise: advertise.unwrap_or_else(|| listening.to_string()),
            listening,
        }))
    }
}

/// Starts the node's metadata service, standalone or as a member of `cluster`.
pub(super) async fn start_metadata(
    deps: &NodeDeps,
    cluster: Option<&Cluster>,
) -> Result<Metadata, MetadataError> {
    let env = &deps.env;
    let config = &deps.config;
    let options = MetadataOptions {
        dir: config.data_dir.clone(),
        node_id: deps.identity.node_id,
        store: deps.store.clone(),
        feature_level_max: Some(FeatureLevel(config.cluster.feature_level_max)),
    };
    let Some(cluster) = cluster else {
        return Metadata::start(env.clone(), options).await;
    };

    let together = ClusterOptions {
        transport: std::sync::Arc::new(PeersTransport::new(cluster.peers.clone())),
        seeds: config.cluster.seeds.clone(),
        address: cluster.advertise.clone(),
        directory_id: deps.identity.directory_id,
        controller: config.cluster.roles.is_controller(),
        gateways: GatewayOptions {
            is_gateway: config.cluster.roles.is_gateway(),
            registration_timeout: Duration::from_millis(
                config.cluster.gateway_registration_timeout_ms,
            ),
        },
    };
    Metadata::start_in_cluster(env.clone(), options, together).await
}
