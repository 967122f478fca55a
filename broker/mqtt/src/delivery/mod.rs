//! From the log to the sessions.
//!
//! One dispatcher per partition while somebody wants it reads each committed record once, decodes it
//! once, matches it once against the subscription trie, and pushes it, shared, to whom it concerns;
//! each of them is woken once per read. A session (or share group) that has no room reads the log
//! itself later ([`catch_up`]). Both stop at open transactions ([`horizon`]). A replay reads in a task of its
//! own until it has caught up ([`history`]).

pub(crate) mod backlog_gauge;
mod broadcast;
mod catch_up;
mod closed;
mod dispatcher;
mod history;
mod horizon;
mod in_progress;
mod plan;
mod position;
mod read;
mod refresh;
mod resume;
pub(crate) mod route_order;
mod scan;
mod search;
pub(crate) mod unread;
pub(crate) mod waiting;

use std::{collections::HashMap, sync::Arc};

use mainstem_broker_core::{Core, ErrorCode, routing::Reader};
use mainstem_broker_mapping::Message;
use mainstem_metadata::Topic;
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use self::{closed::ClosedLevels, history::ReplayGate, horizon::Horizon};
use crate::{
    Delivery, SubscriptionIds,
    hub::Hub,
    metrics::MqttMetrics,
    session::{
        SessionEntry, Subscription,
        inbox::{BacklogLimits, StallBudget},
        records::Options,
    },
    share::{Group, Member},
};
pub(crate) use broadcast::Broadcasts;
pub(crate) use catch_up::OwnFilters;
pub(crate) use history::{ReplayReader, ReplaySlot};
pub(crate) use in_progress::{InProgress, OpenTransaction};
pub(crate) use mainstem_broker_mqtt_base::{drops::Lost, partitions_of};
pub(crate) use plan::Wakeup;
pub(crate) use position::Position;
pub(crate) use read::{ReadTurns, Reading};
pub(crate) use scan::{Scan, Scanned, inspect, scan};

/// Reads the log for subscribers, and holds what all deliveries of the node share. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Deliverer {
    core: Arc<Core>,
    metrics: Arc<MqttMetrics>,
    pub(crate) dispatchers: Arc<Dispatchers>,
    pub(crate) replays: Arc<ReplayGate>,
    pub(crate) stalled: Arc<StallBudget>,
    pub(crate) closed: Arc<ClosedLevels>,
}

/// Where a delivery comes from.
#[derive(Debug, Clone)]
pub(crate) struct Token {
    pub(crate) origin: Origin,
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
}

/// By which way a delivery came.
#[derive(Debug, Clone)]
pub(crate) enum Origin {
    /// A partition that the session follows.
    Feed,
    /// A partition that the replay with this number follows.
    Replay(u64),
    /// The retained view, by the session's stored walk with this number; 0 by none.
    Retained(u64),
    /// A shared subscription.
    Shared(Arc<Member>),
}

/// What a filter in the trie leads to.
#[derive(Debug)]
pub(crate) enum Target {
    /// A session's own subscription.
    Session(Arc<SessionEntry>, Arc<Subscription>),
    /// A shared subscription.
    Group(Arc<Group>),
}

/// One partition's tail.
pub(crate) struct Dispatcher {
    pub(crate) id: PartitionId,
    pub(crate) topic_name: Arc<str>,
    pub(crate) reader: Mutex<Reader>,
    pub(crate) position: Arc<Position>,
    /// Wakes it when the partition's ends or its isolation level change.
    notify: Arc<Notify>,
    stop: CancellationToken,
}

/// The dispatchers that run.
#[derive(Default)]
pub(crate) struct Dispatchers {
    running: Mutex<HashMap<PartitionId, Running>>,
}

struct Running {
    dispatcher: Arc<Dispatcher>,
    interests: usize,
}

/// Keeps a dispatcher running; the last one that is dropped ends it.
pub(crate) struct Interest {
    dispatchers: Arc<Dispatchers>,
    partition: PartitionId,
}

// === impl Token ===

impl Token {
    /// Whether a feed has queued it, and can read it again.
    pub(crate) fn is_fed(&self) -> bool {
        matches!(self.origin, Origin::Feed | Origin::Replay(_))
    }

    /// The number of its replay.
    pub(crate) fn replay(&self) -> Option<u64> {
        match self.origin {
            Origin::Replay(number) => Some(number),
            _ => None,
        }
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.offset == other.offset
            && self.partition == other.partition
            && std::mem::discriminant(&self.origin) == std::mem::discriminant(&other.origin)
            && self.replay() == other.replay()
    }
}

// === impl Subscription ===

impl Subscription {
    /// Whether a record is part of it: by its place, or for a replay by its time.
    fn includes(&self, partition: PartitionId, record: &Scanned<'_>) -> bool {
        let replay = self.replay.as_ref();
        replay.is_some_and(|start| record.timestamp.0 >= start.from_ms)
            || self.covers_record(partition, record.offset, record.transaction)
    }

    /// The origin of its deliveries, unless it is shared.
    fn origin(&self) -> Origin {
        self.replay_number().map_or(Origin::Feed, Origin::Replay)
    }
}

// === impl Deliverer ===

impl Deliverer {
    pub(crate) fn new(core: &Arc<Core>, metrics: &Arc<MqttMetrics>) -> Self {
        let config = &core.config.mqtt;
        Self {
            core: core.clone(),
            metrics: metrics.clone(),
            dispatchers: Arc::default(),
            replays: Arc::new(ReplayGate::new(metrics.replays.clone(), config.replays_max)),
            stalled: Arc::new(StallBudget::new(config.stalled_bytes_max)),
            closed: Arc::default(),
        }
    }

    /// The configured limits on each session's backlog.
    pub(crate) fn backlog_limits(&self) -> BacklogLimits {
        let config = &self.core.config.mqtt;
        BacklogLimits {
            messages: Some(config.backlog_messages_max).filter(|max| *max > 0),
            bytes: Some(config.backlog_bytes_max).filter(|max| *max > 0),
            age_ms: Some(config.backlog_age_ms_max).filter(|max| *max > 0),
        }
    }
}

// === impl Dispatchers ===

impl Dispatchers {
    /// Wakes the dispatcher of a partition, if one runs.
    fn wake(&self, partition: PartitionId) {
        if let Some(running) = self.running.lock().get(&partition) {
            running.dispatcher.notify.notify_one();
        }
    }
}

impl Hub {
    /// Follows the tail of a partition from the end of what is deliverable, if nobody does already.
    pub(crate) fn follow(
        self: &Arc<Self>,
        topic: &Topic,
        id: PartitionId,
    ) -> Result<(Arc<Position>, Interest), ErrorCode> {
        let reader = self.core.reader(id)?;
        let mut running = self.delivery.dispatchers.running.lock();
        let entry = running.entry(id).or_insert_with(|| {
            let isolation = self.delivery.isolation(topic);
            let end = isolation.end_of(&reader.ends());
            let horizon = Horizon::new(&self.delivery, isolation, end);
            let position = Arc::new(Position::new(end));
            position.learn_gaps(&self.core, id, Offset::ZERO..end);
            position.set_known_end(reader.ends().committed_end);
            let dispatcher = Arc::new(Dispatcher {
                id,
                topic_name: Arc::from(topic.name.as_str()),
                position,
                reader: Mutex::new(reader),
                notify: Arc::default(),
                stop: self.core.stop.child_token(),
            });
            self.core.spawn(
                "mqtt dispatcher",
                dispatcher::run(self.clone(), dispatcher.clone(), horizon),
            );
            Running {
                dispatcher,
                interests: 0,
            }
        });
        entry.interests += 1;
        let interest = Interest {
            dispatchers: self.delivery.dispatchers.clone(),
            partition: id,
        };
        Ok((entry.dispatcher.position.clone(), interest))
    }
}

// === impl Interest ===

impl Drop for Interest {
    fn drop(&mut self) {
        let mut running = self.dispatchers.running.lock();
        let Some(entry) = running.get_mut(&self.partition) else {
            return;
        };
        entry.interests -= 1;
        if entry.interests == 0 {
            entry.dispatcher.stop.cancel();
            running.remove(&self.partition);
        }
    }
}

impl std::fmt::Debug for Interest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("Interest").field(&self.partition).finish()
    }
}

// === impl Delivery ===

impl Delivery {
    /// A message for a subscription.
    pub(crate) fn new(message: Arc<Message>, options: &Options, token: Token) -> Self {
        let mut delivery = Self {
            qos: options.qos.min(message.qos),
            retain: options.retain_as_published && message.retain,
            subscription_ids: SubscriptionIds::None,
            duplicate: false,
            message,
            token,
        };
        delivery.subscription_ids.add(options.subscription_id);
        delivery
    }

    /// Another subscription of the same session matches too: one copy, with the higher QoS
    /// (MQTT 5.0 section 3.3.4).
    pub(crate) fn merge(&mut self, subscription: &Subscription) {
        let options = &subscription.options;
        self.qos = self.qos.max(options.qos.min(self.message.qos));
        self.retain |= options.retain_as_published && self.message.retain;
        // Several of the filters that are granted of one subscription may match.
        let is_repeat = |id: &u32| {
            subscription.filters().len() > 1 && self.subscription_ids.as_slice().contains(id)
        };
        let id = options.subscription_id.filter(|id| !is_repeat(id));
        self.subscription_ids.add(id);
    }
}
