//! The controller's decisions during one term as the leader of the metadata quorum: broker
//! sessions, sidelines, seals and moves.
//!
//! [`Term`] does no I/O. It receives events and the current time, and returns the requests to send
//! and the commands to propose.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    sync::Arc,
    time::Duration,
};

use mainstem_env::next_tick;
use mainstem_metadata::{Command, Image, SegmentFlush, Topic};
use mainstem_record::{BrokerId, Member, PartitionId, SegmentId};

use super::{
    census::{Census, Counts, Events},
    moves::{BrokerStates, Moves},
    seals::{SealContext, SealWork, Sealed, Seals},
    surplus::Surplus,
};
use crate::{
    machine::{
        Timers,
        disk::SAMPLE_INTERVAL,
        liveness::{Liveness, Registered, Transition},
        sideline::{Judge, Quorum, patience},
    },
    wire::{Heartbeat, HeartbeatAnswer, LineRates, Report, SealAnswer, SealQuestion, Session},
};

/// The maximum number of seals in one command.
const SEALS_PER_COMMAND: usize = 512;
/// The maximum number of segments in one request.
const SEGMENTS_PER_MESSAGE: usize = 2_048;
/// The maximum number of segments in one CopyTail request, whose answer comes only when all copies
/// are done.
const COPIES_PER_MESSAGE: usize = 64;
/// The time for which one broker's report about another broker counts.
const REPORT_TTL: Duration = Duration::from_secs(2);
/// The number of brokers that must report rejected connections if the controller itself sees none.
const REPORTERS_MIN: usize = 2;
/// The number of led segments that is added to the load of a broker that is still opening its
/// partitions. Such a broker leads a new segment only if no other broker is ready.
const UNREADY_LEADS: u32 = 1 << 30;
/// The interval between warnings that explain why a broker is not declared lost.
const WARN_AGAIN_AFTER: Duration = Duration::from_secs(30);

/// An action that the controller must perform.
#[derive(Debug, PartialEq)]
pub(crate) enum Effect {
    /// Send a request to a broker.
    Ask(Member, SealQuestion),
    /// Propose a metadata command.
    Propose(Command),
}

/// The inputs of a tick that do not come from the metadata.
pub(crate) struct TickInputs<'a> {
    /// Returns a fresh segment id.
    pub(crate) fresh: &'a mut dyn FnMut() -> SegmentId,
    /// Returns the flush policy of a topic.
    pub(crate) flush: &'a dyn Fn(&Topic) -> SegmentFlush,
    /// Returns whether a topic is compacted.
    pub(crate) is_compacted: &'a dyn Fn(&Topic) -> bool,
    /// Returns whether `unclean.leader.election.enable` is true for a topic.
    pub(crate) unclean: &'a dyn Fn(&Image, &Topic) -> bool,
}

/// One broker's report that another broker rejects its connections.
#[derive(Clone, Copy)]
struct SuspectReport {
    /// The time of the last rejected connection.
    refused: Duration,
    /// The time at which the report arrived.
    reported: Duration,
}

/// A recent proposal to change the state of a broker.
#[derive(Clone, Copy)]
struct BrokerProposal {
    at: Duration,
    /// True while the proposal is in flight.
    is_open: bool,
}

/// The controller's state during one term.
pub(crate) struct Term {
    timers: Timers,
    interval: Duration,
    census: Census,
    liveness: Liveness,
    /// The reports of rejected connections, by suspect and then by reporter.
    reports: BTreeMap<Member, BTreeMap<BrokerId, SuspectReport>>,
    /// The broker incarnations that have opened all their partitions.
    ready: BTreeSet<Member>,
    /// The recent proposals about each broker.
    proposed: BTreeMap<Member, BrokerProposal>,
    /// The time of the last warning that a broker is not declared lost.
    warned: BTreeMap<Member, Duration>,
    seals: Seals,
    sealed: Vec<Sealed>,
    /// The time of the last tick. `None` if this node was alone then, and so missed no heartbeats.
    ticked: Option<Duration>,
    moves: Moves,
    surplus: Surplus,
    judge: Judge,
    /// The time of the judge's next sample.
    judge_at: Duration,
}

// === impl Term ===

impl Term {
    /// Begins a term in which no broker has been heard yet.
    pub(crate) fn new(
        timers: Timers,
        interval: Duration,
        image: &Arc<Image>,
        now: Duration,
    ) -> Self {
        let mut term = Self {
            timers,
            interval,
            census: Census::default(),
            liveness: Liveness::new(timers.session_timeout, now),
            reports: BTreeMap::new(),
            ready: BTreeSet::new(),
            proposed: BTreeMap::new(),
            warned: BTreeMap::new(),
            seals: Seals::new(timers),
            sealed: Vec::new(),
            ticked: Some(now),
            moves: Moves::new(timers.balancing, now),
            surplus: Surplus::default(),
            judge: Judge::new(patience(timers.session_timeout)),
            judge_at: now,
        };
        term.image(image, now);
        term
    }

    pub(crate) fn counts(&self) -> Counts {
        self.census.counts()
    }

    /// Returns and resets the changes to open segments since the last call.
    pub(crate) fn take_events(&mut self) -> Events {
        self.census.take_events()
    }

    /// Returns the pause until the next tick, at most `idle`. The pause ends when the next session
    /// expires, because the clients of that broker's partitions are waiting for the failover.
    pub(crate) fn pause(&self, idle: Duration, now: Duration) -> Duration {
        let next_end = self.liveness.next_end(now);
        next_end.map_or(idle, |next_end| next_end.min(idle))
    }

    /// Returns whether no other node is registered.
    pub(crate) fn is_alone(&self) -> bool {
        self.census.image().brokers.len() == 1
    }

    pub(crate) fn seals(&self) -> &Seals {
        &self.seals
    }

    /// Returns the seals that have finished since the last call.
    pub(crate) fn sealed(&mut self) -> Vec<Sealed> {
        std::mem::take(&mut self.sealed)
    }

    /// Updates the term to a newer image.
    pub(crate) fn image(&mut self, image: &Arc<Image>, now: Duration) {
        if Arc::ptr_eq(image, self.census.image()) {
            return;
        }
        for id in self.census.take(image) {
            let over = self.seals.image(image, id, now);
            self.sealed.extend(over);
            self.surplus.changed(id);
            self.moves.changed(id);
        }
    }

    /// Records that a broker was alive at `at`, without a heartbeat. This node's broker runs in the
    /// controller's own process, so a late heartbeat of that broker means only that the node was
    /// busy.
    pub(crate) fn lives(&mut self, member: Member, at: Duration) {
        self.liveness.heartbeat(member, at);
    }

    /// Records a broker's heartbeat, including the nodes that the broker cannot reach, and returns
    /// the answer.
    pub(crate) fn heartbeat(&mut self, heartbeat: &Heartbeat, now: Duration) -> HeartbeatAnswer {
        let member = heartbeat.member;
        let image = Arc::clone(self.census.image());
        let broker = image.brokers.get(&member.broker);
        let current =
            broker.filter(|broker| broker.incarnation == member.incarnation && !broker.lost);

        // The heartbeat counts even for an unknown incarnation, which may be newer than the image.
        self.liveness.heartbeat(member, now);
        self.judge.hear(member, now);
        if heartbeat.ready {
            self.ready.insert(member)
        } else {
            self.ready.remove(&member)
        };

        self.reports.remove(&member);
        for suspect in &heartbeat.refused {
            let ago = Duration::from_millis(u64::from(suspect.ago_ms));
            let report = SuspectReport {
                refused: now.saturating_sub(ago),
                reported: now,
            };
            self.report(suspect.member, member.broker, report);
        }

        let rolls = current.map(|_| self.moves.take_rolls(member.broker, now));
        HeartbeatAnswer {
            image: image.version,
            session: match current {
                Some(broker) if broker.fenced => Session::Fenced,
                Some(_) => Session::Live,
                None => Session::Unknown,
            },
            interval_ms: u32::try_from(self.interval.as_millis()).unwrap_or(u32::MAX),
            rolls: rolls.unwrap_or_default(),
        }
    }

    fn report(&mut self, refusing: Member, by: BrokerId, report: SuspectReport) {
        let is_known = self.census.image().is_current(refusing);
        if is_known && refusing.broker != by {
            self.reports.entry(refusing).or_default().insert(by, report);
        }
    }

    /// Brings forward the fence of each broker that has rejected a connection since its last
    /// heartbeat. The rejection must be seen by the controller itself (`own`), or be reported by
    /// several brokers.
    pub(crate) fn suspect(&mut self, own: impl Iterator<Item = (Member, Duration)>, now: Duration) {
        for (member, refused) in own {
            let heard = self.liveness.heard(member);
            if self.census.image().is_current(member)
                && heard.is_none_or(|heard_at| heard_at < refused)
            {
                self.liveness.refused(member);
            }
        }

        self.reports.retain(|_, reports| {
            reports.retain(|_, report| now < report.reported.saturating_add(REPORT_TTL));
            !reports.is_empty()
        });

        for (member, reports) in &self.reports {
            let heard = self.liveness.heard(*member);
            let since = reports
                .values()
                .filter(|report| heard.is_none_or(|heard| heard < report.refused));
            if since.count() >= REPORTERS_MIN {
                self.liveness.refused(*member);
            }
        }
    }

    /// Returns whether a majority of the voters has sent no heartbeat for a session timeout. A
    /// majority still answers Raft's messages, so the silent voters run but cannot reach this node.
    pub(crate) fn is_unreachable(&self, quorum: &Quorum<'_>, now: Duration) -> bool {
        let image = self.census.image();
        let silent: BTreeSet<BrokerId> = registered(image)
            .into_iter()
            .map(|node| node.member)
            .filter(|member| self.liveness.silent_for(*member, now) >= self.timers.session_timeout)
            .map(|member| member.broker)
            .collect();
        if silent.is_empty() {
            return false;
        }

        let voters = (quorum.voters)();
        voters.intersection(&silent).count() > voters.len() / 2
    }

    /// Records a node's report on its work.
    pub(crate) fn take_report(&mut self, report: Report, now: Duration) {
        self.judge.take_report(report, now);
    }

    /// Records the rates of a node's lines.
    pub(crate) fn take_rates(&mut self, from: BrokerId, rates: LineRates, now: Duration) {
        self.judge.take_rates(from, rates, now);
    }

    /// Judges the nodes if that is due, and returns the proposals that sideline nodes or return them
    /// to service. Unless `is_enabled` is set, all nodes return.
    pub(crate) fn sideline(
        &mut self,
        quorum: &Quorum<'_>,
        is_enabled: bool,
        now: Duration,
    ) -> Vec<Effect> {
        if now < self.judge_at {
            return Vec::new();
        }
        self.judge_at = next_tick(now, SAMPLE_INTERVAL);

        let image = self.census.image();
        let mut changes = self.judge.sample(image, quorum, now);
        if !is_enabled {
            changes = image
                .brokers
                .values()
                .filter(|node| node.sideline.is_some() && !node.lost)
                .map(|node| (Member::new(node.id, node.incarnation), None))
                .collect();
        }

        let mut effects = Vec::new();
        for (member, sideline) in changes {
            if let Entry::Vacant(entry) = self.proposed.entry(member) {
                entry.insert(BrokerProposal::new(now));
                effects.push(Effect::Propose(Command::SetSideline { member, sideline }));
            }
        }
        effects
    }

    /// Records a broker's answer to a seal request.
    pub(crate) fn answered(&mut self, answer: SealAnswer, now: Duration) {
        match answer {
            SealAnswer::Fenced { answers, .. } => {
                for fenced in answers {
                    if let Ok(answer) = fenced.outcome {
                        self.seals.answer(answer, now);
                    }
                }
            }
            SealAnswer::Digests { member, answers } => {
                for digest in answers {
                    self.seals.digest(member, digest);
                }
            }
        }
    }

    /// Records that a proposal has ended, with any outcome. A later image shows whether the command
    /// was applied.
    pub(crate) fn settled(&mut self, command: &Command) {
        match command {
            Command::FenceBroker { member }
            | Command::UnfenceBroker { member }
            | Command::SetSideline { member, .. }
            | Command::DeclareLost { member } => {
                if let Some(proposed) = self.proposed.get_mut(member) {
                    proposed.is_open = false;
                }
            }
            Command::CommitSeal { commits } => {
                for commit in commits {
                    self.seals.settled(commit);
                }
            }
            Command::UncleanRecover { recoveries } => {
                for recovery in recoveries {
                    self.seals.settled(recovery);
                }
            }
            _ => {}
        }
    }

    /// Advances the sessions, moves and seals, and returns the effects to perform.
    pub(crate) fn tick(&mut self, known: &mut TickInputs<'_>, now: Duration) -> Vec<Effect> {
        self.notice_own_absence(now);
        let image = Arc::clone(self.census.image());
        let registered = registered(&image);
        let mut effects = self.transitions(&registered, now);

        let live: BTreeSet<Member> = registered
            .iter()
            .map(|broker| broker.member)
            .filter(|member| self.liveness.is_live(*member, now))
            // A stopping broker could help to finish a seal, and then leave the next leader without
            // the producer state.
            .filter(|member| !is_stopping(&image, *member))
            .collect();

        let mut healthy = self.census.healthy(|member| live.contains(&member));
        self.ready.retain(|member| live.contains(member));
        for (member, load) in &mut healthy {
            if !self.ready.contains(member) {
                load.leads = load.leads.saturating_add(UNREADY_LEADS);
            }
        }

        let is_overdue =
            |member: &Member| self.liveness.silent_for(*member, now) >= self.timers.away_max;
        let offline = registered
            .iter()
            .filter(|broker| broker.fenced)
            .map(|broker| broker.member);
        let brokers = BrokerStates {
            healthy: &healthy,
            are_ready: healthy.keys().all(|member| self.ready.contains(member)),
            overdue: offline
                .filter(is_overdue)
                .map(|member| member.broker)
                .collect(),
            is_compacted: known.is_compacted,
        };
        let mut commands = self.moves.look(&image, &brokers, now);
        commands.extend(self.surplus.look(&image, now));
        effects.extend(commands.into_iter().map(Effect::Propose));

        let mut outside = SealContext {
            image: &image,
            live: &live,
            healthy,
            fresh: &mut *known.fresh,
            flush: known.flush,
        };
        let work = self.seals.tick(&mut outside, now);
        effects.extend(asked(&image, work));

        effects.extend(self.declare_lost(&image, &live, known, now));
        effects
    }

    /// Gives every broker a full session again if the controller was paused or starved, because the
    /// controller could hear no heartbeats in that time.
    fn notice_own_absence(&mut self, now: Duration) {
        let stalled = now.saturating_sub(self.ticked.unwrap_or(now));
        self.ticked = (!self.is_alone()).then_some(now);
        if stalled >= self.timers.session_timeout / 2 {
            tracing::warn!(
                away = ?stalled,
                "controller was stalled; resetting broker session timeouts"
            );
            self.liveness = Liveness::new(self.timers.session_timeout, now);
            self.reports.clear();
        }
    }

    fn transitions(&mut self, registered: &[Registered], now: Duration) -> Vec<Effect> {
        let transitions = self.liveness.tick(registered, now);
        let retry = self.timers.retry;
        self.proposed
            .retain(|_, proposal| proposal.is_open || now < proposal.at.saturating_add(retry));

        let mut effects = Vec::new();
        for transition in transitions {
            let (Transition::Fence(member) | Transition::Unfence(member)) = transition;
            if is_stopping(self.census.image(), member) || self.proposed.contains_key(&member) {
                continue;
            }

            self.proposed.insert(member, BrokerProposal::new(now));
            let silent = self.liveness.silent_for(member, now);
            effects.push(Effect::Propose(match transition {
                Transition::Fence(_) => {
                    tracing::warn!(%member, ?silent, "fencing broker");
                    Command::FenceBroker { member }
                }
                Transition::Unfence(_) => {
                    tracing::info!(%member, "unfencing broker: heartbeats resumed");
                    Command::UnfenceBroker { member }
                }
            }));
        }

        effects
    }

    /// Declares brokers lost that have been offline for too long, if the waiting topic allows
    /// unclean recovery (R38). A broker is not declared lost while a topic that forbids unclean
    /// recovery waits for the same broker.
    fn declare_lost(
        &mut self,
        image: &Arc<Image>,
        live: &BTreeSet<Member>,
        known: &TickInputs<'_>,
        now: Duration,
    ) -> Vec<Effect> {
        let may = |id: PartitionId| {
            let topic = image.topic_by_id(id.topic);
            topic.is_some_and(|topic| (known.unclean)(image, topic))
        };
        let missing = self.seals.missing(image, live, may, now);

        let mut effects = Vec::new();
        for member in missing {
            let broker = image.brokers.get(&member.broker);
            let is_offline = broker.is_some_and(|broker| broker.fenced && !broker.lost);
            if !is_offline || self.proposed.contains_key(&member) {
                continue;
            }

            if let Some(topic) = waits_for(image, member, known.unclean) {
                let warned = self.warned.get(&member);
                if warned.is_none_or(|warned| now >= warned.saturating_add(WARN_AGAIN_AFTER)) {
                    self.warned.insert(member, now);
                    tracing::warn!(%member, topic,
                        "not declaring offline broker lost: a topic without \
                         unclean.leader.election.enable is waiting for it");
                }
                continue;
            }

            self.proposed.insert(member, BrokerProposal::new(now));
            tracing::error!(%member, "declaring broker lost: offline for too long");
            effects.push(Effect::Propose(Command::DeclareLost { member }));
        }

        effects
    }
}

// === impl BrokerProposal ===

impl BrokerProposal {
    fn new(at: Duration) -> Self {
        Self { at, is_open: true }
    }
}

/// Returns whether a broker has fenced itself during a shutdown. Such a broker still has a session.
fn is_stopping(image: &Image, member: Member) -> bool {
    let broker = image.brokers.get(&member.broker);
    broker.is_some_and(|broker| broker.fenced && broker.draining)
}

/// Returns all nodes that are not lost, in the form that the session tracking needs.
fn registered(image: &Image) -> Vec<Registered> {
    image
        .brokers
        .values()
        .filter(|broker| !broker.lost)
        .map(|broker| Registered {
            member: Member::new(broker.id, broker.incarnation),
            fenced: broker.fenced,
        })
        .collect()
}

/// Returns a topic that forbids unclean recovery and has the broker in an ISR or ELR, so that the
/// broker may hold records that others lack.
fn waits_for<'a>(
    image: &'a Image,
    member: Member,
    unclean: &dyn Fn(&Image, &Topic) -> bool,
) -> Option<&'a str> {
    let mut topics = image
        .topics
        .values()
        .filter_map(|id| image.topic_by_id(*id));
    let topic = topics.find(|topic| {
        let open = topic.partitions.iter().filter_map(|record| record.active());
        let mut eligible = open.flat_map(|open| open.isr.iter().chain(&open.elr));
        !unclean(image, topic) && eligible.any(|other| *other == member)
    });
    topic.map(|topic| topic.name.as_str())
}

/// Converts the work of one tick into batched requests and commands.
fn asked(image: &Image, work: SealWork) -> Vec<Effect> {
    let mut effects = Vec::new();
    for (to, orders) in work.fences {
        for orders in orders.chunks(SEGMENTS_PER_MESSAGE) {
            let question = SealQuestion::Fence {
                image: image.version,
                orders: orders.to_vec(),
            };
            effects.push(Effect::Ask(to, question));
        }
    }

    for (to, orders) in work.copies {
        for orders in orders.chunks(COPIES_PER_MESSAGE) {
            effects.push(Effect::Ask(to, SealQuestion::CopyTail(orders.to_vec())));
        }
    }

    for (to, questions) in work.digests {
        for questions in questions.chunks(SEGMENTS_PER_MESSAGE) {
            effects.push(Effect::Ask(to, SealQuestion::DigestAt(questions.to_vec())));
        }
    }

    let commits = work.commits.chunks(SEALS_PER_COMMAND);
    effects.extend(commits.map(|commits| {
        Effect::Propose(Command::CommitSeal {
            commits: commits.to_vec(),
        })
    }));

    let recoveries = work.recoveries.chunks(SEALS_PER_COMMAND);
    effects.extend(recoveries.map(|recoveries| {
        for lossy in recoveries {
            tracing::error!(
                partition = %image.partition_name(lossy.partition),
                segment = %lossy.segment.0,
                end = %lossy.end,
                answers = ?lossy.answers,
                "unclean recovery: acknowledged records may be lost"
            );
        }
        Effect::Propose(Command::UncleanRecover {
            recoveries: recoveries.to_vec(),
        })
    }));

    effects
}
