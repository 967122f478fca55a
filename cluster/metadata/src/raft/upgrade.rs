//! Raises the cluster's feature level, and keeps a starting node waiting until the level has
//! reached the floor.
//!
//! The leader raises the level once every member of the quorum supports and allows the new one. Up
//! to the floor it passes over silent members: no node serves below the floor, so nobody could
//! remove a member that is gone for good.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use futures_util::future::join_all;
use mainstem_record::BrokerId;

use super::{
    NodeId, RaftLog, is_majority,
    members::HELLO_MAX,
    node::{PROPOSE_MAX, Proposed},
    wire::Kind,
};
use crate::{
    FeatureLevel,
    cluster::Hello,
    command::{Command, Envelope},
    error::{MetadataError, ProposeError},
    feature_level::{FLOOR_REMEDY, below_floor},
};

/// The pause between two attempts.
const PAUSE: Duration = Duration::from_millis(250);
/// The time that a starting node waits for the leader to raise a level that all members support.
const START_WAIT_MAX: Duration = Duration::from_secs(3);
/// The time for which the leader asks silent members before it passes them over. A running node of
/// an old release must get the chance to answer, although its connection may not be open yet.
const SILENCE_MIN: Duration = Duration::from_secs(5);
/// The time between two log lines of a node that waits for the floor.
const WAITING_LINE_PAUSE: Duration = Duration::from_secs(5);

/// The highest level that each member supports and allows. `None` if the member is silent.
#[derive(Debug)]
struct Reports(BTreeMap<NodeId, Option<FeatureLevel>>);

/// Decides the level that the leader may set, from one round of [`Reports`] after another.
#[derive(Debug, Default)]
struct RaiseRule {
    /// The time since which only silent members have kept the cluster from the floor.
    silent_since: Option<Duration>,
}

// === impl Reports ===

impl Reports {
    /// Returns the highest level that all members allow, or `None` if one is silent.
    fn common_level(&self) -> Option<FeatureLevel> {
        // `None` is less than every level.
        self.0.values().copied().min().flatten()
    }

    /// Returns a member that has reported less than the floor, with its level.
    fn outdated(&self) -> Option<(NodeId, FeatureLevel)> {
        self.answers()
            .find(|(_, level)| *level < FeatureLevel::FLOOR)
    }

    fn answers(&self) -> impl Iterator<Item = (NodeId, FeatureLevel)> {
        self.0
            .iter()
            .filter_map(|(member, level)| Some((*member, (*level)?)))
    }

    fn silent(&self) -> Vec<NodeId> {
        let silent = self.0.iter().filter(|(_, level)| level.is_none());
        silent.map(|(member, _)| *member).collect()
    }
}

// === impl RaiseRule ===

impl RaiseRule {
    /// Returns the level that the cluster may have, or `None` if it must stay as it is.
    fn allowed(
        &mut self,
        reports: &Reports,
        voters: &[BTreeSet<NodeId>],
        now: Duration,
    ) -> Option<FeatureLevel> {
        let silent_since = self.silent_since.take();
        if reports.outdated().is_some() {
            return None;
        }
        if let Some(level) = reports.common_level() {
            return Some(level);
        }

        // A silent member may run any release, so a majority must be known to read the new level.
        let upgraded: BTreeSet<NodeId> = reports.answers().map(|(member, _)| member).collect();
        if !is_majority(voters, &upgraded) {
            return None;
        }

        let silent_since = silent_since.unwrap_or(now);
        self.silent_since = Some(silent_since);
        if now < silent_since + SILENCE_MIN {
            return None;
        }
        Some(FeatureLevel::FLOOR)
    }
}

// === impl RaftLog ===

impl RaftLog {
    /// Waits until the cluster has reached the floor, and keeps raising the level in the background.
    /// A node that starts in a fully upgraded cluster serves its first client at the latest level.
    ///
    /// The image must be up to date, or a node would take an upgraded cluster for an old one.
    ///
    /// # Errors
    /// The cluster is below the floor and a member keeps it there, or the log has failed.
    pub(crate) async fn start_upgrading(self: &Arc<Self>) -> Result<(), MetadataError> {
        self.warn_of_limit();
        self.raise_feature_level(&mut RaiseRule::default()).await;
        if self.is_upgraded() && self.has_reached_floor() {
            return Ok(());
        }
        let upgrading = Arc::clone(self).keep_upgrading();
        self.env.spawn("metadata-upgrade", upgrading);

        let mut changes = self.published.versions();
        tokio::select! {
            biased;
            _ = changes.wait_for(|_| self.has_reached_floor()) => {}
            error = self.obstacle_to_floor() => return Err(error),
        }

        if !self.is_upgraded()
            && self.reports().await.common_level() == Some(self.feature_level_max)
        {
            let upgraded = changes.wait_for(|_| self.is_upgraded());
            // A level above the floor is an improvement, not a condition of the start.
            let _ = self.env.timeout(START_WAIT_MAX, upgraded).await;
        }
        Ok(())
    }

    /// Asks the members until it is clear that waiting for the floor is in vain.
    ///
    /// A waiting node must not stay beside an old one, because it could lead the quorum of a running
    /// cluster without running a controller.
    async fn obstacle_to_floor(&self) -> MetadataError {
        let mut next_line = self.env.now() + PAUSE;
        while !self.is_stopped() {
            let reports = self.reports().await;
            if let Some((member, level)) = reports.outdated()
                && !self.has_reached_floor()
            {
                return MetadataError::Rejected(below_floor(member, level));
            }

            if self.env.now() >= next_line {
                tracing::info!(
                    level = %self.published.image().feature_level,
                    needed = %FeatureLevel::FLOOR,
                    silent = ?reports.silent(),
                    "waiting for the cluster to raise its feature level; if this lasts, {FLOOR_REMEDY}"
                );
                next_line = self.env.now() + WAITING_LINE_PAUSE;
            }
            self.env.sleep(PAUSE).await;
        }
        ProposeError::Fatal.into()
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
        let mut rule = RaiseRule::default();
        while !self.is_stopped() && !self.is_upgraded() {
            self.env.sleep_until_tick(PAUSE).await;
            self.raise_feature_level(&mut rule).await;
        }
    }

    fn is_upgraded(&self) -> bool {
        self.published.image().feature_level >= self.feature_level_max
    }

    fn has_reached_floor(&self) -> bool {
        self.published.image().feature_level >= FeatureLevel::FLOOR
    }

    /// Raises the level as far as `rule` allows. Does nothing unless this node leads.
    async fn raise_feature_level(&self, rule: &mut RaiseRule) {
        if self.is_upgraded() || !self.leads() {
            *rule = RaiseRule::default();
            return;
        }

        let reports = self.reports().await;
        let Some(level) = rule.allowed(&reports, &self.voter_sets(), self.env.now()) else {
            return;
        };
        if level <= self.published.image().feature_level {
            return;
        }

        let _admission = self.admission.lock().await;
        if !self.member_ids().iter().eq(reports.0.keys()) {
            return;
        }
        let at_ms = (level >= FeatureLevel::V9).then(|| self.env.wall_ms());
        let envelope = Envelope::new(Command::SetFeatureLevel { level, at_ms });
        let Proposed::Applied(_, Ok(_)) = self.write_here(envelope, PROPOSE_MAX).await else {
            return;
        };

        tracing::info!(%level, "raised the cluster's feature level");
        let silent = reports.silent();
        if !silent.is_empty() {
            tracing::warn!(
                nodes = ?silent,
                "raised the feature level without these silent nodes; upgrade each one before it \
                 starts again, or run `mainstem cluster remove` for it"
            );
        }
    }

    fn leads(&self) -> bool {
        let metrics = self.raft().metrics().borrow().clone();
        self.is_heard(&metrics)
    }

    fn member_ids(&self) -> BTreeSet<NodeId> {
        let metrics = self.raft().metrics().borrow().clone();
        let nodes = metrics.membership_config.nodes();
        nodes.map(|(id, _)| *id).collect()
    }

    /// Returns the sets of voters. There are two sets during a membership change.
    fn voter_sets(&self) -> Vec<BTreeSet<NodeId>> {
        let metrics = self.raft().metrics().borrow().clone();
        let membership = metrics.membership_config.membership();
        membership.get_joint_config().clone()
    }

    /// The members that keep the level below the latest one, in ascending order.
    pub(super) async fn holders(&self) -> Vec<BrokerId> {
        let level = self.published.image().feature_level;
        if level >= FeatureLevel::LATEST {
            return Vec::new();
        }

        let Reports(reports) = self.reports().await;
        reports
            .into_iter()
            .filter(|(_, allowed)| allowed.is_none_or(|allowed| allowed <= level))
            .filter_map(|(member, _)| i32::try_from(member).ok().map(BrokerId))
            .collect()
    }

    /// Asks all members at once.
    async fn reports(&self) -> Reports {
        let members = self.member_ids();
        let mut asked = Vec::new();
        for member in &members {
            asked.push(self.allowed_by(*member));
        }
        let allowed = join_all(asked).await;
        Reports(members.into_iter().zip(allowed).collect())
    }

    /// Returns the highest level that `member` supports and allows, or `None` if it does not answer.
    async fn allowed_by(&self, member: NodeId) -> Option<FeatureLevel> {
        if member == self.node {
            return Some(self.feature_level_max);
        }
        let hello = self.links.call(member, Kind::Hello, &(), HELLO_MAX).await;
        hello.ok().map(|hello: Hello| hello.feature_level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OLD: Option<FeatureLevel> = Some(FeatureLevel(FeatureLevel::FLOOR.0 - 1));
    const FLOOR: Option<FeatureLevel> = Some(FeatureLevel::FLOOR);
    const LATEST: Option<FeatureLevel> = Some(FeatureLevel::LATEST);
    const SILENT: Option<FeatureLevel> = None;

    /// Nodes 1 to 3 vote, and any others are learners.
    fn allowed(
        rule: &mut RaiseRule,
        levels: &[Option<FeatureLevel>],
        now: Duration,
    ) -> Option<FeatureLevel> {
        let reports = Reports((1..).zip(levels.iter().copied()).collect());
        rule.allowed(&reports, &[BTreeSet::from([1, 2, 3])], now)
    }

    /// The allowed level at first, and after [`SILENCE_MIN`].
    fn at_first_and_later(levels: &[Option<FeatureLevel>]) -> [Option<FeatureLevel>; 2] {
        let mut rule = RaiseRule::default();
        [Duration::ZERO, SILENCE_MIN].map(|now| allowed(&mut rule, levels, now))
    }

    #[test]
    fn members_that_all_answer_get_their_lowest_level_at_once() {
        assert_eq!(at_first_and_later(&[LATEST; 3]), [LATEST; 2]);
        assert_eq!(at_first_and_later(&[LATEST, FLOOR, LATEST]), [FLOOR; 2]);
    }

    #[test]
    fn silent_members_are_passed_over_only_up_to_the_floor() {
        let silent_voter = [LATEST, LATEST, SILENT];
        assert_eq!(at_first_and_later(&silent_voter), [None, FLOOR]);

        let silent_learners = [LATEST, LATEST, LATEST, SILENT, SILENT, SILENT, SILENT];
        assert_eq!(at_first_and_later(&silent_learners), [None, FLOOR]);
    }

    #[test]
    fn a_minority_of_the_voters_raises_nothing() {
        let levels = [LATEST, SILENT, SILENT, LATEST, LATEST];
        assert_eq!(at_first_and_later(&levels), [None; 2]);
    }

    #[test]
    fn one_member_below_the_floor_prevents_every_raise() {
        assert_eq!(at_first_and_later(&[LATEST, LATEST, OLD]), [None; 2]);
        assert_eq!(
            at_first_and_later(&[LATEST, LATEST, SILENT, OLD]),
            [None; 2]
        );
    }

    #[test]
    fn an_answer_of_an_old_member_restarts_its_silence() {
        let mut rule = RaiseRule::default();
        let silent = [LATEST, LATEST, SILENT];
        assert_eq!(allowed(&mut rule, &silent, Duration::ZERO), None);
        assert_eq!(allowed(&mut rule, &[LATEST, LATEST, OLD], PAUSE), None);

        assert_eq!(allowed(&mut rule, &silent, SILENCE_MIN), None);
        assert_eq!(allowed(&mut rule, &silent, SILENCE_MIN * 2), FLOOR);
    }
}
