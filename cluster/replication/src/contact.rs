//! Detects that this node has lost contact with the cluster, so that clients can be sent to other
//! nodes.

use std::time::Duration;

use mainstem_env::Env;
use mainstem_metadata::{DiskFault, SegmentState};
use mainstem_peers::Peers;
use tokio::sync::watch;

use crate::{
    controller::Controller,
    host::{Disk, Host},
    machine::sideline::Verdict,
};

/// This node's contact with the rest of the cluster. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Contact {
    pub(crate) env: Env,
    pub(crate) host: Host,
    pub(crate) controller: Controller,
    pub(crate) peers: Option<Peers>,
    pub(crate) disk: watch::Receiver<Disk>,
    /// This node's judgement of itself, from its probes.
    pub(crate) verdict: watch::Receiver<Verdict>,
    /// The time of this node's registration, which counts as the first answer from a controller.
    pub(crate) registered_at: Duration,
}

impl Contact {
    /// Returns whether no controller has answered for `broker.session.timeout.ms`. A controller
    /// that the other nodes still hear has fenced this node by then.
    pub(crate) fn has_lost_controller(&self) -> bool {
        self.loses_controller_by(self.env.now())
    }

    /// Returns whether a controller has answered within half of `broker.session.timeout.ms`. So when
    /// a controller stops, this turns false on every node before any node has lost the controller.
    pub(crate) fn has_controller(&self) -> bool {
        let half = self.host.timers().session_timeout / 2;
        self.controller.last_answered().is_some()
            && !self.loses_controller_by(self.env.now() + half)
    }

    /// Returns whether this node shows a sign that it may be isolated within `time`.
    pub(crate) fn is_near_isolation(&self, time: Duration) -> bool {
        self.loses_controller_by(self.env.now() + time) || self.disk.borrow().is_suspect
    }

    fn loses_controller_by(&self, time: Duration) -> bool {
        if self.peers.is_none() {
            return false;
        }
        let answered = self.controller.last_answered();
        let silent = time.saturating_sub(answered.unwrap_or(self.registered_at));
        silent >= self.host.timers().session_timeout && self.has_others()
    }

    /// Returns whether this node is fenced, or may have been fenced without knowing.
    pub(crate) fn may_be_fenced(&self) -> bool {
        if self.has_lost_controller() {
            return true;
        }
        let image = self.host.image();
        let me = image.brokers.get(&self.host.me().broker);
        image.version < self.controller.announced_image() || me.is_none_or(|broker| broker.fenced)
    }

    /// Returns whether a stalled disk keeps this node's metadata behind the cluster's. The node
    /// then cannot learn that other brokers have taken over, and would keep advertising itself as a
    /// leader.
    pub(crate) fn has_stalled_metadata(&self) -> bool {
        let disk = *self.disk.borrow();
        let is_behind = || self.host.image().version < self.controller.due_image();
        (disk.state.fault == Some(DiskFault::Stalled) && is_behind())
            || (disk.is_metadata_stalled && self.is_replaceable_leader())
    }

    /// Returns whether this node considers itself the metadata leader, and the other voters can
    /// elect a leader without it. The voters do so when this node's store stalls, and no controller
    /// notifies this node.
    fn is_replaceable_leader(&self) -> bool {
        self.host.metadata().health().leader && self.controller.voters().len() > 2
    }

    /// Returns whether this node's metadata store has failed, so that the node cannot learn the
    /// other nodes' decisions.
    pub(crate) fn has_failed_metadata(&self) -> bool {
        self.host.metadata().health().store_failed && self.has_others()
    }

    fn has_others(&self) -> bool {
        let image = self.host.image();
        let me = self.host.me().broker;
        self.peers.is_some()
            && image
                .brokers
                .values()
                .any(|node| node.id != me && !node.roles.gateway && !node.lost)
    }

    /// Returns whether this node has lost the controller, reaches no other node, and leads no
    /// partition that can commit alone.
    pub(crate) fn is_isolated(&self) -> bool {
        let Some(peers) = &self.peers else {
            return false;
        };
        if !self.has_lost_controller() {
            return false;
        }

        let image = self.host.image();
        let me = self.host.me();
        let mut others = image.brokers.values().filter(|node| !node.roles.gateway);
        let mut open = image
            .partitions()
            .filter_map(|(.., record)| record.active());
        !others.any(|node| peers.is_connected(node.id))
            && !open.any(|segment| {
                segment.state == SegmentState::Active
                    && segment.isr == [me]
                    && segment.min_insync_count() == 1
            })
    }
}
