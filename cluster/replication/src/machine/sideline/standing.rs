//! A node's judgement of whether it can serve its own clients. The node may hear no controller, and
//! its image may be outdated, so the judgement also rests on what its peers answer.

use std::collections::BTreeSet;

use mainstem_metadata::{Image, SegmentRecord, SegmentState, Sideline};
use mainstem_record::{BrokerId, Member};

use super::{Probes, serves_clients};

/// The number of consecutive rounds in which a node must find itself cut off. A single round may
/// fall into an election.
const CUT_OFF_ROUNDS: u32 = 2;
/// The number of rounds by which the metadata of a node with a slow disk may lag while it serves.
const LAG_ROUNDS_MAX: u32 = 3;
/// The number of rounds after which a symptom that no sidelining has answered is reported.
const UNRELIEVED_ROUNDS: u32 = 10;

/// The reason why a node cannot serve its clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Unable {
    /// The node is sidelined, and either cannot reach some leaders or cannot follow the metadata.
    Sidelined,
    /// The node's peers have a controller that does not hear this node.
    LeftBehind,
    /// The node reaches no majority of the voters, and most partitions do not work from here.
    Minority,
}

/// The state of this node at one judgement.
pub(crate) struct OwnState<'a> {
    pub(crate) image: &'a Image,
    pub(crate) probes: &'a Probes,
    pub(crate) has_lost_controller: bool,
    pub(crate) voters: &'a dyn Fn() -> BTreeSet<BrokerId>,
}

/// The result of a node's judgement of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Verdict {
    pub(crate) unable: Option<Unable>,
    /// The peers that answer, and through which no controller can take over a segment.
    companions: BTreeSet<BrokerId>,
    /// True if the node is unable to serve, but leads a partition that still commits.
    pub(crate) keeps_kafka_clients: bool,
    /// A lasting symptom of this node for which no node is sidelined.
    pub(crate) unrelieved: Option<Sideline>,
}

/// The history behind a node's verdicts.
#[derive(Debug)]
pub(crate) struct Standing {
    me: Member,
    unable: Option<Unable>,
    cut_off_rounds: u32,
    /// A version that the peers' images have reached, and the rounds for which this node lacks it.
    due_image: (u64, u32),
    unrelieved_rounds: u32,
}

// === impl Standing ===

impl Standing {
    pub(crate) fn new(me: Member) -> Self {
        Self {
            me,
            unable: None,
            cut_off_rounds: 0,
            due_image: (0, 0),
            unrelieved_rounds: 0,
        }
    }

    /// Judges this node, once in each round. A call between two rounds counts no time.
    pub(crate) fn judge(&mut self, own: &OwnState<'_>, is_round: bool) -> Verdict {
        let count = |rounds: u32, goes_on: bool| match (goes_on, is_round) {
            (false, _) => 0,
            (true, false) => rounds,
            (true, true) => rounds.saturating_add(1),
        };

        let newest = own.probes.answers().map(|(_, answer)| answer.image).max();
        let (due, rounds) = self.due_image;
        self.due_image = if own.image.version >= due {
            (newest.unwrap_or(0), 0)
        } else {
            (due, count(rounds, true))
        };

        let cut_off = cut_off(own);
        self.cut_off_rounds = count(self.cut_off_rounds, cut_off.is_some());
        self.unable = if self.is_out_of_service(own) {
            Some(Unable::Sidelined)
        } else if self.cut_off_rounds >= CUT_OFF_ROUNDS {
            cut_off
        } else {
            None
        };

        let symptom = self.symptom(own);
        self.unrelieved_rounds = count(self.unrelieved_rounds, symptom.is_some());
        let unrelieved = if self.unrelieved_rounds >= UNRELIEVED_ROUNDS {
            symptom
        } else {
            None
        };

        let mut verdict = Verdict {
            unable: self.unable,
            unrelieved,
            ..Verdict::default()
        };
        if self.unable.is_some() {
            verdict.companions = own
                .probes
                .answers()
                .filter(|(id, answer)| !answer.has_controller || own.image.sidelined(*id).is_some())
                .map(|(id, _)| id)
                .collect();
            verdict.keeps_kafka_clients = own
                .image
                .partitions()
                .filter_map(|(.., record)| record.active())
                .any(|open| verdict.can_lead(self.me, open));
        }

        verdict
    }

    /// Returns whether this node is sidelined and cannot serve. A node with a slow disk can, as long
    /// as it knows who leads.
    fn is_out_of_service(&self, own: &OwnState<'_>) -> bool {
        let answers = own.probes.answers().map(|(_, answer)| answer);
        let newer = answers.filter(|answer| answer.image > own.image.version);
        let newest = newer.max_by_key(|answer| answer.image);
        match (own.image.sidelined(self.me.broker), newest) {
            (Some(Sideline::Cut { .. }), _) => true,
            // The metadata catches up whenever it stops changing, and then falls behind again.
            (Some(Sideline::SlowDisk { .. }), _) if self.unable.is_some() => true,
            (Some(Sideline::SlowDisk { .. }), Some(_)) => self.due_image.1 >= LAG_ROUNDS_MAX,
            (None, Some(answer)) => answer.is_sidelined,
            (_, None) => false,
        }
    }

    /// Returns a symptom for which the controller should sideline this node or a peer.
    fn symptom(&self, own: &OwnState<'_>) -> Option<Sideline> {
        let is_in_service = |id: &BrokerId| {
            let node = own.image.brokers.get(id);
            node.is_some_and(|node| serves_clients(node) && !node.fenced && node.sideline.is_none())
        };
        if own.has_lost_controller || !is_in_service(&self.me.broker) {
            return None;
        }
        let peers: BTreeSet<BrokerId> = own
            .probes
            .report()
            .stuck
            .into_iter()
            .filter(is_in_service)
            .collect();
        if peers.is_empty() {
            own.probes.slow_disk(own.image)
        } else {
            Some(Sideline::Cut { peers })
        }
    }
}

// === impl Verdict ===

impl Verdict {
    /// Returns whether a node that is unable to serve still leads a segment, whatever the other
    /// nodes have decided meanwhile.
    pub(crate) fn can_lead(&self, me: Member, open: &SegmentRecord) -> bool {
        let is_near = |id: BrokerId| id == me.broker || self.companions.contains(&id);
        open.leader_member() == me && commits(open, is_near)
    }
}

/// Returns how this node is cut off from the cluster, if it is.
fn cut_off(own: &OwnState<'_>) -> Option<Unable> {
    let mut answers = own.probes.answers();
    if own.has_lost_controller && answers.any(|(_, answer)| answer.has_controller) {
        return Some(Unable::LeftBehind);
    }

    let is_reached = |id: BrokerId| !own.probes.is_stuck(id);
    if own.image.brokers.keys().all(|id| is_reached(*id)) {
        return None;
    }
    let voters = (own.voters)();
    if voters.iter().filter(|id| is_reached(**id)).count() > voters.len() / 2 {
        return None;
    }

    // Every MQTT client needs a partition of the internal topics, so these stand for the clients'
    // requests, of which there are none once the clients are sent away.
    let image = own.image;
    let has_internal = image.topics_by_id.values().any(|topic| topic.internal);
    let topics = image
        .topics_by_id
        .values()
        .filter(|topic| topic.internal == has_internal);
    let records = topics.flat_map(|topic| &topic.partitions);
    let (working, failing): (Vec<_>, Vec<_>) = records
        .filter_map(|record| record.active())
        .partition(|open| commits(open, is_reached));
    (failing.len() > working.len()).then_some(Unable::Minority)
}

/// Returns whether a segment commits records among the brokers that `is_near` accepts. Without a
/// controller the ISR cannot shrink, so that takes all of its members.
fn commits(open: &SegmentRecord, is_near: impl Fn(BrokerId) -> bool) -> bool {
    open.state == SegmentState::Active
        && open.isr.len() >= open.min_insync_count()
        && open.isr.iter().all(|member| is_near(member.broker))
}
