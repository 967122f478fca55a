//! Estimates the time at which a node was lost.
//!
//! Programs reconnect within milliseconds of a crash, long before their node is fenced. So a loss
//! is dated by the node's last sign of life, and the estimate errs towards the past.
//!
//! A stored will names the incarnation that has its connection. The session's next owner replaces
//! that by the time of the loss, so every later owner uses the first loss. That time depends on
//! what the will's node did:
//!
//! - It crashed, hung or was cut off: the last bytes that the next owner had from it. A next owner
//!   that has never heard it asks the other nodes.
//! - It was heard by no running node, as a single node that was killed: the next owner's start.
//! - It closed the connection because it stopped, was drained or could not serve: the close.
//! - It found the connection ended during an outage of its own, or just after one: the start of
//!   that outage.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use mainstem_broker_core::{Core, codec, routing::wire::Claim};
use mainstem_peers::Service;
use mainstem_record::{BrokerId, Member, TimestampMs};
use parking_lot::Mutex;

use super::late::{Request, VERSION};
use crate::{
    limits::ADOPT_INTERVAL,
    session::{records::WillOrigin, store::keeping::is_owner_live},
};

/// The interval at which a node of a cluster notes the signs of life. The node's check for isolation
/// has the same interval, so the two share a wake-up.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The time without a check from which this process counts as having been paused.
const PAUSE_MIN: Duration = Duration::from_millis(1500);
/// The time after a break in contact within which a restarted node has registered, and this node
/// has noticed the connections that its clients have left.
const RECOVERY: Duration = Duration::from_secs(10);
/// The milliseconds by which a loss is dated back, to allow for the difference between clocks.
const MARGIN_MS: i64 = 250;
/// The time for which the last sign of life of a lost node is kept.
const KEPT_FOR: Duration = Duration::from_secs(24 * 3600);
/// The timeout of a request for another node's observation.
const ASK_TIMEOUT: Duration = Duration::from_secs(1);

/// This node's knowledge of when nodes were lost, itself included.
pub(crate) struct Losses {
    core: Arc<Core>,
    started_at: Duration,
    /// The time at which each incarnation was last heard while it could serve clients.
    heard: Mutex<BTreeMap<Member, Duration>>,
    /// The losses of the incarnations that this node has never heard. Locked while it asks for one.
    asked: tokio::sync::Mutex<BTreeMap<Member, TimestampMs>>,
    own: Mutex<OwnContact>,
}

/// This node's contact with the cluster.
struct OwnContact {
    checked_at: Duration,
    /// The time of the last check before the present outage, or of the last check without one.
    sound_at: Duration,
    /// The time at which the last outage counts as over.
    recovers_at: Duration,
}

impl Losses {
    pub(crate) fn new(core: &Arc<Core>) -> Self {
        let now = core.env.now();
        Self {
            core: core.clone(),
            started_at: now,
            heard: Mutex::default(),
            asked: tokio::sync::Mutex::default(),
            own: Mutex::new(OwnContact {
                checked_at: now,
                sound_at: now,
                recovers_at: Duration::ZERO,
            }),
        }
    }

    /// Returns the origin of a will that this node accepts.
    pub(crate) fn origin(&self) -> WillOrigin {
        WillOrigin::Node(self.core.me())
    }

    /// Notes the signs of life of all nodes, until the future is dropped.
    pub(super) async fn watch(&self) {
        loop {
            self.note_heard();
            self.outage();
            let interval = if self.has_others() {
                CHECK_INTERVAL
            } else {
                ADOPT_INTERVAL
            };
            self.core.env.sleep_until_tick(interval).await;
        }
    }

    fn has_others(&self) -> bool {
        self.core.image().brokers.len() > 1
    }

    fn note_heard(&self) {
        let Some(access) = self.core.routing.access() else {
            return;
        };
        let now = self.core.env.now();
        let image = self.core.image();
        let mut heard = self.heard.lock();
        heard.retain(|_, at| now.saturating_sub(*at) < KEPT_FOR);
        for broker in image.brokers.values() {
            let member = Member::new(broker.id, broker.incarnation);
            if broker.draining || !is_owner_live(&image, member) {
                continue;
            }
            // A new connection may come from the next incarnation, which has yet to register.
            let known = heard.get(&member);
            let opened_by = known.map_or(now, |at| now.saturating_sub(RECOVERY).max(*at));
            if let Some(at) = access.peers().last_heard(broker.id, opened_by) {
                heard.insert(member, at);
            }
        }
    }

    /// Returns the start of this node's outage, if the node is paused, fenced or out of contact, or
    /// has just been.
    fn outage(&self) -> Option<Duration> {
        let core = &self.core;
        let half_a_session = Duration::from_millis(core.config.cluster.session_timeout_ms / 2);
        let is_cut_off = core.replication.is_near_isolation(half_a_session)
            || !is_owner_live(&core.image(), core.me());
        let mut own = self.own.lock();
        let now = core.env.now();
        if is_cut_off || now > own.checked_at + PAUSE_MIN {
            own.recovers_at = now + RECOVERY;
        }
        own.checked_at = now;
        if now < own.recovers_at {
            return Some(own.sound_at);
        }
        own.sound_at = now;
        None
    }

    /// Returns the time from which this node has failed a connection that ends now, or `None` for an
    /// ordinary end. `is_sent_away` is true if this node has ended the connection for its own sake.
    pub(crate) fn own_loss(&self, connected_at_ms: i64, is_sent_away: bool) -> Option<TimestampMs> {
        if !self.has_others() {
            return None;
        }

        let outage = self
            .outage()
            .filter(|began| connected_at_ms <= self.wall_ms(*began));
        let lost_at = outage.or_else(|| is_sent_away.then(|| self.core.env.now()))?;
        Some(TimestampMs(self.wall_ms(lost_at) - MARGIN_MS))
    }

    /// Returns the time of an incarnation's loss by this node's own observation, if there is one.
    pub(super) fn observed(&self, member: Member) -> Option<TimestampMs> {
        let heard = *self.heard.lock().get(&member)?;
        Some(TimestampMs(self.wall_ms(heard) - MARGIN_MS))
    }

    /// Replaces the `origin` of a stored will by the time of that node's loss, if the node is lost. A
    /// will from below feature level 5 is attributed to the owner of the `former` claim.
    pub(crate) async fn resolve(&self, origin: &mut Option<WillOrigin>, former: Option<Claim>) {
        let member = match *origin {
            Some(WillOrigin::Node(member)) => Some(member),
            None => former.map(|claim| claim.owner),
            Some(WillOrigin::LostAt(_)) => return,
        };
        let lost_at = match member {
            Some(member) if is_owner_live(&self.core.image(), member) => return,
            Some(member) => self.lost_at(member).await,
            // A session without a claim was at this node's former incarnation.
            None => self.started(),
        };
        *origin = Some(WillOrigin::LostAt(lost_at));
    }

    /// Returns the time of an incarnation's loss. If no running node has heard the incarnation, the
    /// start of this node stands in for that time.
    async fn lost_at(&self, member: Member) -> TimestampMs {
        if let Some(observed) = self.observed(member) {
            return observed;
        }
        let mut asked = self.asked.lock().await;
        if let Some(known) = asked.get(&member) {
            return *known;
        }
        let mut answers = Vec::new();
        for broker in self.core.image().brokers.values() {
            if !broker.fenced && broker.id != self.core.node_id() {
                answers.push(self.ask(broker.id, member));
            }
        }
        let latest = join_all(answers).await.into_iter().flatten().max();
        let lost_at = latest.unwrap_or_else(|| self.started());
        asked.insert(member, lost_at);
        lost_at
    }

    /// Returns the time of an incarnation's loss as `node` has observed it.
    async fn ask(&self, node: BrokerId, member: Member) -> Option<TimestampMs> {
        let peers = self.core.routing.access()?.peers();
        let body = codec::encode(VERSION, &Request::LostAt(member));
        let call = peers.call_when_free(node, Service::MQTT_WILLS, body, ASK_TIMEOUT);
        codec::decode(VERSION, &call.await.ok()?)?
    }

    fn started(&self) -> TimestampMs {
        TimestampMs(self.wall_ms(self.started_at))
    }

    /// Converts a past time of the monotonic clock.
    fn wall_ms(&self, at: Duration) -> i64 {
        let age = self.core.env.now().saturating_sub(at);
        self.core.env.wall_ms() - i64::try_from(age.as_millis()).unwrap_or(0)
    }
}
