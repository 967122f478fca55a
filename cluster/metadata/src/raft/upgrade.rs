//! Raises the cluster's feature level once every member of the quorum supports and allows the new
//! level.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use mainstem_record::BrokerId;

use super::{
    NodeId, RaftLog,
    members::HELLO_MAX,
    node::{PROPOSE_MAX, Proposed},
    wire::Kind,
};
use crate::{
    FeatureLevel,
    cluster::Hello,
    command::{Command, Envelope},
};

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(250);
/// The time that a starting node waits for the leader to raise a level that all members support.
const START_WAIT_MAX: Duration = Duration::from_secs(3);

// === impl RaftLog ===

impl RaftLog {
    /// Lets a node that starts in a fully upgraded cluster serve its first client at the latest level,
    /// and keeps trying in the background otherwise.
    pub(crate) async fn start_upgrading(self: &Arc<Self>) {
        self.warn_of_limit();
        self.raise_feature_level().await;
        if self.is_upgraded() {
            return;
        }
        let upgrading = Arc::clone(self).keep_upgrading();
        self.env.spawn("metadata-upgrade", upgrading);
        if self.supported_by(&self.member_ids()).await == self.feature_level_max {
            let mut changes = self.published.versions();
            let upgraded = changes.wait_for(|_| self.is_upgraded());
            // The level is an improvement, not a condition of the start.
            let _ = self.env.timeout(START_WAIT_MAX, upgraded).await;
        }
    }

    fn warn_of_limit(&self) {
        let level = self.published.image().feature_level;
        let max = self.feature_level_max;
        if level > max {
            tracing::warn!(
                %level, %max,
                "mainstem.feature.level.max has no effect: the feature level is already higher, so \
                 an older release cannot run in this cluster"
            );
        } else if max < FeatureLevel::LATEST {
            tracing::warn!(
                %max, supported = %FeatureLevel::LATEST,
                "mainstem.feature.level.max holds the feature level back; remove it on every node \
                 to get the features and safeguards of higher levels"
            );
        }
    }

    async fn keep_upgrading(self: Arc<Self>) {
        while !self.is_stopped() && !self.is_upgraded() {
            self.env.sleep_until_tick(PAUSE).await;
            self.raise_feature_level().await;
        }
    }

    fn is_upgraded(&self) -> bool {
        self.published.image().feature_level >= self.feature_level_max
    }

    /// Raises the level to the highest one that all members allow. Does nothing unless this node
    /// leads.
    async fn raise_feature_level(&self) {
        if self.is_upgraded() || !self.leads() {
            return;
        }
        let members = self.member_ids();
        let level = self.supported_by(&members).await;
        if level <= self.published.image().feature_level {
            return;
        }
        let _admission = self.admission.lock().await;
        if self.member_ids() != members {
            return;
        }
        let envelope = Envelope::new(Command::SetFeatureLevel { level });
        if let Proposed::Applied(_, Ok(_)) = self.write_here(envelope, PROPOSE_MAX).await {
            tracing::info!(%level, "raised the cluster's feature level");
        }
    }

    fn leads(&self) -> bool {
        let metrics = self.raft().metrics().borrow().clone();
        self.is_heard(&metrics)
    }

    fn member_ids(&self) -> Vec<NodeId> {
        let metrics = self.raft().metrics().borrow().clone();
        let nodes = metrics.membership_config.nodes();
        nodes.map(|(id, _)| *id).collect()
    }

    /// The members that keep the level below the latest one, in ascending order.
    pub(super) async fn holders(&self) -> Vec<BrokerId> {
        let level = self.published.image().feature_level;
        if level >= FeatureLevel::LATEST {
            return Vec::new();
        }
        let members = self.member_ids();
        let mut asked = Vec::new();
        for member in &members {
            asked.push(self.allowed_by(*member));
        }
        let allowed = join_all(asked).await;
        members
            .into_iter()
            .zip(allowed)
            .filter(|(_, allowed)| *allowed <= level)
            .filter_map(|(member, _)| i32::try_from(member).ok().map(BrokerId))
            .collect()
    }

    /// The highest level that all of `members` support and allow.
    async fn supported_by(&self, members: &[NodeId]) -> FeatureLevel {
        let mut level = self.feature_level_max;
        for member in members {
            level = level.min(self.allowed_by(*member).await);
            if level.is_first() {
                break;
            }
        }
        level
    }

    /// Returns the highest level that `member` supports and allows. A member that does not answer
    /// may run any release, and counts as level 1.
    async fn allowed_by(&self, member: NodeId) -> FeatureLevel {
        if member == self.node {
            return self.feature_level_max;
        }
        let hello = self.links.call(member, Kind::Hello, &(), HELLO_MAX).await;
        hello.map_or(FeatureLevel::V1, |hello: Hello| hello.feature_level)
    }
}
