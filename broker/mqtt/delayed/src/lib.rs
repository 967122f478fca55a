//! Delayed publishes, `$delayed/SECONDS/TOPIC`.
//!
//! A delayed message must survive restarts and failovers, and be published once when it is due.
//!
//! A delayed publish takes the normal publish path, with the compacted topic `__mqtt_delayed` as
//! the destination, and so has the same ordering, durability and QoS 2 guarantees. Every node
//! follows that topic, and the leader of each partition publishes the messages that are due.
//!
//! ```text
//!   accept.rs    from a publish to its record; the limits
//!   records.rs   the formats
//!   table.rs     what waits in a partition; pure
//!   follow.rs    keeps the tables current, and begins and ends a leader's term
//!   term.rs      the leader's timers and writes; cancellation
//! ```
//!
//! The engine implements [`PublishDue`], which appends the due messages of one lane to their topics.
//!
//! I-MQTT-12: a delayed message that is stored and not cancelled is appended to its topic once, not before it
//! is due by the leader's clock, and behind the messages of that topic that were due earlier.

mod accept;
mod follow;
mod metrics;
mod records;
mod table;
mod term;

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use mainstem_broker_core::{Core, coordinator::InternalTopic};
use mainstem_broker_mqtt_base::emqx::EmqxTopics;
use mainstem_record::{Offset, PartitionIndex};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::{accept::AcceptedMessages, metrics::DelayedMetrics, table::DelayedTable};
pub use self::{
    accept::Submitter,
    records::{Envelope, Id, Intent, Lane},
    term::{PublishDue, Term},
};

/// The internal topic of delayed messages.
pub const DELAYED_TOPIC: &str = mainstem_broker_core::internal_topics::DELAYED;
/// The partition count of [`DELAYED_TOPIC`]. Backups rely on the count being the same in every
/// cluster.
pub const DELAYED_PARTITIONS: i32 = 4;

/// The longest time that an operator's request waits for this node to apply the partitions.
const CATCH_UP_WAIT: Duration = Duration::from_secs(5);

/// This node's view of the delayed messages.
pub struct Delayed {
    core: Arc<Core>,
    /// The syntax of delayed topics on this node.
    pub topics: EmqxTopics,
    metrics: DelayedMetrics,
    /// The topic `__mqtt_delayed`. Set once the topic exists.
    topic: OnceLock<InternalTopic>,
    /// Cancelled when the tables are loaded, or when the wait for the load has timed out.
    ready: CancellationToken,
    /// One slot per partition, by index.
    slots: Vec<PartitionSlot>,
    accepted: Mutex<AcceptedMessages>,
}

/// This node's state for one partition of `__mqtt_delayed`.
#[derive(Default)]
struct PartitionSlot {
    /// The last table that was loaded.
    table: Mutex<Arc<Mutex<DelayedTable>>>,
    /// The offset below which `table` is applied. `None` while another table is being loaded.
    applied: watch::Sender<Option<Offset>>,
    /// The current term. `None` unless this node leads the partition.
    term: Mutex<Option<Arc<Term>>>,
}

// === impl PartitionSlot ===

impl PartitionSlot {
    fn read<T>(&self, read: impl FnOnce(&DelayedTable) -> T) -> T {
        let table = self.table.lock().clone();
        read(&table.lock())
    }

    async fn until_applied(&self, end: Offset) {
        // `self` owns the sender, so the wait cannot fail.
        let mut applied = self.applied.subscribe();
        let _ = applied.wait_for(|applied| *applied >= Some(end)).await;
    }
}

// === impl Delayed ===

impl Delayed {
    /// Registers the metrics. Nothing is loaded before [`Delayed::start`].
    pub fn new(core: &Arc<Core>) -> Result<Self, prometheus::Error> {
        Ok(Self {
            core: core.clone(),
            topics: EmqxTopics::new(core.config.mqtt.emqx_topics),
            metrics: DelayedMetrics::new(&core.registry)?,
            topic: OnceLock::new(),
            ready: CancellationToken::new(),
            slots: (0..DELAYED_PARTITIONS)
                .map(|_| PartitionSlot::default())
                .collect(),
            accepted: Mutex::default(),
        })
    }

    /// Returns the number and the total bytes of the waiting messages.
    fn totals(&self) -> (usize, usize) {
        let each = self
            .slots
            .iter()
            .map(|slot| slot.read(DelayedTable::totals));
        each.fold((0, 0), |sum, one| (sum.0 + one.0, sum.1 + one.1))
    }

    /// Waits until the tables have every record that was stored before the call. Returns `false` on
    /// a timeout or if a leader is unavailable.
    pub async fn catch_up(&self) -> bool {
        let Some(topic) = InternalTopic::find(&self.core, DELAYED_TOPIC) else {
            return true;
        };
        let each = (0..).zip(&self.slots).map(|(index, slot)| {
            let id = topic.partition_id(PartitionIndex(index));
            async move {
                let end = self.core.routing.leader_end(id).await.ok()?;
                slot.until_applied(end).await;
                Some(())
            }
        });
        let all = futures_util::future::join_all(each);
        let all = self.core.env.timeout(CATCH_UP_WAIT, all).await;
        all.is_ok_and(|all| all.iter().all(Option::is_some))
    }

    /// Returns the first `count` messages after `after`, ordered by due time.
    pub fn page(&self, after: Option<Id>, count: usize) -> Vec<(Id, Envelope)> {
        let mut found: Vec<_> = self
            .slots
            .iter()
            .flat_map(|slot| slot.read(|table| table.page(after, count)))
            .collect();
        found.sort_unstable_by_key(|(id, _)| *id);

        found
            .into_iter()
            .take(count)
            .filter_map(|(id, value)| Some((id, Envelope::decode(&value)?)))
            .collect()
    }

    /// Returns the message `id`, or `None` if no such message is waiting.
    pub fn get(&self, id: Id) -> Option<Envelope> {
        let value = self
            .slots
            .iter()
            .find_map(|slot| slot.read(|table| table.value(id)))?;
        Envelope::decode(&value)
    }
}
