//! The controller, which fences dead brokers, drives unplanned seals and moves replicas. It runs
//! only on the leader of the metadata quorum.
//!
//! ```text
//!   brokers ── Heartbeat ──> Term ── FenceBroker, UnfenceBroker ──> metadata
//!                             │  <── image
//!                             ├── Fence, CopyTail, DigestAt ──> brokers ── certificates, digests ──┐
//!                             └── CommitSeal, UncleanRecover, BeginSeal, DeclareLost ──> metadata  │
//!                                      ^───────────────────────────────────────────────────────────┘
//! ```
//!
//! [`term`] makes the decisions without I/O, and the other modules perform the effects. All state
//! besides the image is in memory, and the next controller collects that state again. Two
//! controllers may briefly act at once. The overlap is harmless, because every proposal is
//! conditioned on incarnations and versions, and is checked when applied (R15, R21, R26, R27). A
//! term begins when this node leads, its image holds every earlier commit, and a majority has
//! answered ([`mainstem_metadata::Leadership::leads`]).
//!
//! Requests to the node's own broker bypass the socket ([`party`]), so a single-node cluster runs
//! the same code. Every node sends heartbeats and tracks the nodes that reject its connections
//! ([`heartbeat`], [`suspects`]). Every node also knows each broker's load, to place new segments
//! ([`place`]).

mod census;
mod heartbeat;
mod in_flight;
mod metrics;
mod moves;
mod party;
mod place;
mod seals;
mod surplus;
mod suspects;
mod term;
#[cfg(test)]
mod tests;

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_env::{Env, next_tick};
use mainstem_metadata::{Command, Image, Leadership, Metadata, SegmentFlush, Sideline, Topic};
use mainstem_peers::{Peers, Service};
use mainstem_record::{BrokerId, Member, SegmentId};
use parking_lot::Mutex;
use prometheus::Registry;
use tokio::sync::{Notify, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use uuid::Uuid;

pub use self::{
    census::Counts,
    place::{NewPartitions, PlaceError},
};
use self::{
    heartbeat::LivenessService,
    in_flight::InFlight,
    metrics::{Metrics, Sidelines},
    party::{Parties, SealService},
    suspects::Suspects,
    term::{Effect, Term, TickInputs},
};
pub(crate) use self::{
    party::{Party, rejection},
    place::Placer,
};
use crate::{
    machine::{Timers, sideline::Quorum},
    wire::{LineRates, Report, SealQuestion},
};

/// The pause between two ticks while seals are in flight.
const BUSY_PAUSE: Duration = Duration::from_millis(50);
/// The pause between two ticks while no seal is in flight.
const IDLE_PAUSE: Duration = Duration::from_millis(250);
/// The same pause on a cluster's only node, where no session can end.
const ALONE_PAUSE: Duration = Duration::from_secs(1);
/// The interval between updates of the metrics.
const SHOWN_EVERY: Duration = Duration::from_millis(250);
/// The interval between warnings about waiting seals.
const WARN_EVERY: Duration = Duration::from_secs(10);
/// The maximum number of partitions that one such warning names.
const NAMED_MAX: usize = 10;
/// Kafka's name of the topic and broker config that allows unclean recovery.
const UNCLEAN_CONFIG: &str = "unclean.leader.election.enable";

/// The dependencies and settings of the controller and the heartbeats.
pub(crate) struct ControllerDeps {
    pub(crate) env: Env,
    pub(crate) metadata: Metadata,
    /// The connections to other nodes, if there are any.
    pub(crate) peers: Option<Peers>,
    /// This node's broker, as it has registered.
    pub(crate) me: Member,
    /// This node's broker, as the receiver of a controller's requests.
    pub(crate) local: Arc<dyn Party>,
    /// Returns the flush policy of a topic.
    pub(crate) flush: Arc<dyn Fn(&Topic) -> SegmentFlush + Send + Sync>,
    /// Returns whether a topic is compacted.
    pub(crate) is_compacted: Arc<dyn Fn(&Topic) -> bool + Send + Sync>,
    /// True if unclean recovery is allowed when neither a topic config nor a cluster config
    /// decides.
    pub(crate) unclean: bool,
    /// `mainstem.sideline.enable`.
    pub(crate) sidelines_nodes: bool,
    pub(crate) timers: Timers,
    /// `broker.heartbeat.interval.ms`.
    pub(crate) interval: Duration,
    pub(crate) registry: Registry,
}

/// This node's controller, whether active or not. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Controller {
    inner: Arc<ControllerInner>,
}

struct ControllerInner {
    env: Env,
    metadata: Metadata,
    peers: Option<Peers>,
    parties: Parties,
    flush: Arc<dyn Fn(&Topic) -> SegmentFlush + Send + Sync>,
    is_compacted: Arc<dyn Fn(&Topic) -> bool + Send + Sync>,
    unclean: bool,
    sidelines_nodes: bool,
    timers: Timers,
    interval: Duration,
    metrics: Metrics,
    suspects: Mutex<Suspects>,
    /// The number and the state of the term. `None` unless this node is the active controller.
    term: Mutex<Option<(u64, Term)>>,
    /// Wakes the controller for an early tick.
    wake: Notify,
    /// The controller that answered last, and the time at which that heartbeat was sent.
    answered: Mutex<Option<(BrokerId, Duration)>>,
    /// The image versions in the last two answers, the older one first.
    announced: Mutex<(u64, u64)>,
    /// The highest image version in any answer.
    announced_max: AtomicU64,
    /// The number of heartbeats sent.
    heartbeats: AtomicU64,
    /// Requests the next heartbeat at once.
    heartbeat_now: Notify,
    in_flight: Mutex<InFlight>,
    /// Held while surplus copies are verified and released.
    releasing: Arc<tokio::sync::Mutex<()>>,
    stop: CancellationToken,
    tasks: TaskTracker,
}

// === impl Controller ===

impl Controller {
    /// Starts to send heartbeats, to answer controllers, and to act as the controller whenever this
    /// node leads the metadata quorum.
    ///
    /// # Errors
    /// Fails if the metrics are already registered.
    pub(crate) fn start(deps: ControllerDeps) -> Result<Self, prometheus::Error> {
        let metrics = Metrics::register(&deps.registry)?;
        let parties = Parties {
            env: deps.env.clone(),
            me: deps.me,
            local: Arc::clone(&deps.local),
            peers: deps.peers.clone(),
        };

        let inner = Arc::new(ControllerInner {
            env: deps.env,
            metadata: deps.metadata,
            peers: deps.peers,
            parties,
            flush: deps.flush,
            is_compacted: deps.is_compacted,
            unclean: deps.unclean,
            sidelines_nodes: deps.sidelines_nodes,
            timers: deps.timers,
            interval: deps.interval,
            metrics,
            suspects: Mutex::default(),
            term: Mutex::default(),
            wake: Notify::new(),
            answered: Mutex::default(),
            announced: Mutex::default(),
            announced_max: AtomicU64::new(0),
            heartbeats: AtomicU64::new(0),
            heartbeat_now: Notify::new(),
            in_flight: Mutex::default(),
            releasing: Arc::default(),
            stop: CancellationToken::new(),
            tasks: TaskTracker::new(),
        });

        if let Some(peers) = &inner.peers {
            let liveness = LivenessService(Arc::clone(&inner));
            peers.serve(Service::LIVENESS, Arc::new(liveness));
            peers.serve(Service::SEAL, Arc::new(SealService(deps.local)));
        }

        inner.spawn("controller", Arc::clone(&inner).run());
        inner.spawn("heartbeats", Arc::clone(&inner).send_heartbeats());
        Ok(Self { inner })
    }

    /// Returns the time at which this node sent the last heartbeat that a controller has answered.
    pub(crate) fn last_answered(&self) -> Option<Duration> {
        self.inner.answered.lock().map(|(_, at)| at)
    }

    /// Returns the image version that the controller had one heartbeat ago, which this node should
    /// have reached.
    pub(crate) fn due_image(&self) -> u64 {
        self.inner.announced.lock().0
    }

    /// The highest image version that the answer to a heartbeat has shown.
    pub(crate) fn announced_image(&self) -> u64 {
        self.inner.announced_max.load(Ordering::SeqCst)
    }

    /// Records the reports of nodes on their work, if this node is the active controller.
    pub(crate) fn take_reports(&self, reports: impl IntoIterator<Item = Report>) {
        self.inner.with_term(|term, now| {
            for report in reports {
                term.take_report(report, now);
            }
        });
    }

    /// Records the rates of a node's lines, if this node is the active controller.
    pub(crate) fn take_rates(&self, from: BrokerId, rates: LineRates) {
        self.inner
            .with_term(|term, now| term.take_rates(from, rates, now));
    }

    /// Returns the voters of the metadata quorum.
    pub(crate) fn voters(&self) -> BTreeSet<BrokerId> {
        self.inner.voters()
    }

    /// Stops the controller and the heartbeats, and waits for their tasks.
    pub(crate) async fn close(&self) {
        self.inner.stop.cancel();
        self.inner.tasks.close();
        self.inner.tasks.wait().await;
    }
}

// === impl ControllerInner ===

impl ControllerInner {
    /// Spawns a task that is cancelled when the controller stops.
    fn spawn(&self, name: &'static str, work: impl Future<Output = ()> + Send + 'static) {
        let stop = self.stop.clone();
        let work = async move {
            // The protocol tolerates a task that is cancelled midway.
            stop.run_until_cancelled(work).await;
        };
        self.env.spawn(name, self.tasks.track_future(work));
    }

    /// Runs `work` on the term. Returns `None` unless this node is the active controller.
    fn with_term<T>(&self, work: impl FnOnce(&mut Term, Duration) -> T) -> Option<T> {
        let now = self.env.now();
        let mut term = self.term.lock();
        term.as_mut().map(|(_, term)| work(term, now))
    }

    /// Runs `work` if the term `number` is still active, and wakes the controller.
    fn in_term(&self, number: u64, work: impl FnOnce(&mut Term, Duration)) {
        let now = self.env.now();
        if let Some((_, term)) = self
            .term
            .lock()
            .as_mut()
            .filter(|(active, _)| *active == number)
        {
            work(term, now);
        }
        self.wake.notify_one();
    }

    async fn run(self: Arc<Self>) {
        let mut leadership = self.metadata.leadership();
        loop {
            let now = *leadership.borrow_and_update();
            if now.leads {
                self.serve(now.term, &mut leadership).await;
                *self.term.lock() = None;
                self.metrics.resigned();
                tracing::info!(term = now.term, "resigned as the active controller");
            } else if leadership.changed().await.is_err() {
                return;
            }
        }
    }

    /// Acts as the controller until the term `number` ends.
    async fn serve(self: &Arc<Self>, number: u64, leadership: &mut watch::Receiver<Leadership>) {
        let image = self.metadata.image();
        let mut term = Term::new(self.timers, self.interval, &image, self.env.now());
        // This node knows when the former controller last answered. So that broker gets no fresh
        // session, only enough time to send a heartbeat.
        let former = *self.answered.lock();
        if let Some((broker, at)) = former
            && let Some(member) = image.member(broker)
        {
            let spare = self
                .timers
                .session_timeout
                .saturating_sub(2 * self.interval);
            term.lives(member, at.max(self.env.now().saturating_sub(spare)));
        }

        let seals = term.seals().len();
        tracing::info!(term = number, seals, "became the active controller");
        *self.term.lock() = Some((number, term));
        // The controller should hear its own broker first.
        self.heartbeat_now.notify_one();

        let mut images = self.metadata.changes();
        let mut shown = Shown::default();
        loop {
            let now = *leadership.borrow_and_update();
            if !now.leads || now.term != number {
                return;
            }

            images.borrow_and_update();
            let (effects, due) = self.tick(&mut shown);
            for effect in effects {
                self.perform(number, effect);
            }

            tokio::select! {
                biased;
                changed = leadership.changed() => if changed.is_err() {
                    return;
                },
                () = self.wake.notified() => {}
                changed = images.changed() => if changed.is_err() {
                    return;
                },
                () = self.env.sleep(due.saturating_sub(self.env.now())) => {}
            }
        }
    }

    /// Ticks the term, and returns the effects to perform and the time of the next tick.
    fn tick(&self, shown: &mut Shown) -> (Vec<Effect>, Duration) {
        let image = self.metadata.image();
        let refusing: Vec<_> = self.suspects.lock().refusing().collect();
        let ticked = self.with_term(|term, now| {
            term.image(&image, now);
            term.lives(self.parties.me, now);
            term.suspect(refusing.into_iter(), now);

            let mut known = TickInputs {
                fresh: &mut || SegmentId(Uuid::from_bytes(self.env.random_uuid())),
                flush: &*self.flush,
                is_compacted: &*self.is_compacted,
                unclean: &|image, topic| self.is_unclean_allowed(image, topic),
            };
            let mut effects = term.tick(&mut known, now);
            let quorum = Quorum {
                controller: self.parties.me.broker,
                voters: &|| self.voters(),
            };
            effects.extend(term.sideline(&quorum, self.sidelines_nodes, now));

            if let Some(reason) = self.reason_to_yield(term, &quorum, &effects, now)
                && self.metadata.yield_leadership()
            {
                tracing::warn!(reason, "giving up the metadata leadership");
            }

            self.show_sidelined(&image, shown);
            self.show(term, shown, now);

            let idle = if term.is_alone() {
                ALONE_PAUSE
            } else {
                IDLE_PAUSE.min(self.timers.session_timeout / 4)
            };
            let pause = if term.seals().is_empty() {
                term.pause(next_tick(now, idle) - now, now)
            } else {
                BUSY_PAUSE
            };
            (effects, now + pause)
        });
        ticked.unwrap_or_default()
    }

    /// Returns the reason why another voter should be the controller, if there is one. The proposals
    /// among `effects` then wait, and are rejected if one takes over.
    fn reason_to_yield(
        &self,
        term: &Term,
        quorum: &Quorum<'_>,
        effects: &[Effect],
        now: Duration,
    ) -> Option<&'static str> {
        if term.is_unreachable(quorum, now) {
            return Some(
                "most voters send no heartbeats; is this node's cluster.listen port open?",
            );
        }

        // A successor commits this sidelining several seconds sooner than a slow disk can.
        let has_slow_disk = effects.iter().any(|effect| match effect {
            Effect::Propose(Command::SetSideline {
                member,
                sideline: Some(Sideline::SlowDisk { .. }),
            }) => *member == self.parties.me,
            _ => false,
        });
        has_slow_disk.then_some("this node's disk is slow")
    }

    fn voters(&self) -> BTreeSet<BrokerId> {
        self.metadata
            .status()
            .members
            .into_iter()
            .filter(|member| member.voter)
            .map(|member| member.node)
            .collect()
    }

    /// Logs the changes of the sidelined nodes, and updates their metric.
    fn show_sidelined(&self, image: &Image, shown: &mut Shown) {
        let nodes = image.brokers.values().filter(|node| !node.lost);
        let sidelines: Sidelines = nodes.map(|node| (node.id, node.sideline.clone())).collect();
        if sidelines == shown.sidelines {
            return;
        }
        for (node, sideline) in &sidelines {
            match sideline {
                _ if *sideline == shown.sidelines.remove(node).flatten() => {}
                Some(evidence) => {
                    tracing::warn!(%node, reason = evidence.name(), %evidence, "node is sidelined");
                }
                None => tracing::info!(%node, "node is no longer sidelined"),
            }
        }
        self.metrics.sidelined(&sidelines);
        shown.sidelines = sidelines;
    }

    fn is_unclean_allowed(&self, image: &Image, topic: &Topic) -> bool {
        let text = topic
            .configs
            .get(UNCLEAN_CONFIG)
            .or_else(|| image.dynamic_config(self.parties.me.broker, UNCLEAN_CONFIG));
        text.map_or(self.unclean, |text| {
            text.trim().eq_ignore_ascii_case("true")
        })
    }

    /// Updates the metrics, and logs the term's finished and waiting seals.
    fn show(&self, term: &mut Term, shown: &mut Shown, now: Duration) {
        let sealed = term.sealed();
        for sealed in &sealed {
            self.metrics.sealed(sealed);
        }
        self.metrics.happened(term.take_events());

        let left = term.seals().len();
        if let Some(longest) = sealed.iter().map(|sealed| sealed.took).max() {
            tracing::info!(count = sealed.len(), ?longest, left, "segments sealed");
        }

        if now >= shown.metrics + SHOWN_EVERY || !sealed.is_empty() {
            shown.metrics = now;
            self.metrics.shown(term.counts(), term.seals());
        }

        if left == 0 {
            shown.warned = now;
        } else if now >= shown.warned + WARN_EVERY {
            shown.warned = now;
            let waits = term.seals().waits();
            let image = self.metadata.image();
            let first: Vec<_> = term
                .seals()
                .partitions()
                .take(NAMED_MAX)
                .map(|id| image.partition_name(id).to_string())
                .collect();
            tracing::warn!(count = left, ?first, ?waits, "partitions have no leader");
        }
    }

    fn perform(self: &Arc<Self>, number: u64, effect: Effect) {
        match effect {
            Effect::Ask(to, question) => self.ask(number, to, question),
            Effect::Propose(Command::ReleaseCopies { copies }) => self.release(number, copies),
            Effect::Propose(command) => {
                let inner = Arc::clone(self);
                self.spawn("controller-proposes", async move {
                    inner.propose(number, command).await;
                });
            }
        }
    }

    fn ask(self: &Arc<Self>, number: u64, to: Member, mut question: SealQuestion) {
        let Some(request) = self.in_flight.lock().begin(to, &mut question) else {
            return;
        };

        let inner = Arc::clone(self);
        self.spawn("controller-asks", async move {
            let answer = inner.parties.ask(to, question).await;
            inner.in_flight.lock().end(&request);
            if let Some(answer) = answer {
                inner.in_term(number, |term, now| term.answered(answer, now));
            }
        });
    }

    async fn propose(&self, number: u64, command: Command) {
        let outcome = self
            .metadata
            .propose_as_leader(number, command.clone())
            .await;
        match outcome {
            Ok(applied) => tracing::debug!(?applied, "controller command applied"),
            Err(error) => tracing::debug!(%error, "controller command failed"),
        }
        self.in_term(number, |term, _| term.settled(&command));
    }
}

/// The state that the controller has last logged or exported in this term.
#[derive(Default)]
struct Shown {
    /// The time of the last metrics update.
    metrics: Duration,
    /// The time of the last warning about waiting seals.
    warned: Duration,
    sidelines: Sidelines,
}
