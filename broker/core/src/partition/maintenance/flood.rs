//! Slows down a flood of publishes before it fills a disk.
//!
//! The [disk share](super::disk_share) deletes no acknowledged record by default, so the topics that
//! MQTT has created can outgrow it. If they exceed the share of a nearly full disk, the largest of
//! them are **held**: their appends fail as on a full disk, and publishers wait. All other topics
//! keep the rest of the disk. So do the [quiet](mainstem_log::QUIET_BIT) publishers of a held topic,
//! until half of that rest is used.
//!
//! Each broker judges its own disk, as a leader and as a follower. It records its held topics in the
//! metadata, where the leaders of its partitions find them.
//!
//! A flood can fill a small disk between two timer ticks. So the disk is also checked whenever the
//! log has grown by a small part of it, and the log itself rejects the append that finds the disk
//! nearly full.
//!
//! A topic with `retention.bytes` has left the share. But its leader sizes segments and times
//! retention by its own disk, which may be far larger than a follower's. So a follower also holds such
//! a topic while it is far above its limit, and the hold makes the leader apply the limit at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use mainstem_admin_types::topic_text::TopicText;
use mainstem_log::SegmentInfo;
use mainstem_metadata::{Command, FeatureLevel, Image, PartitionRecord, Topic, TopicOrigin};
use mainstem_record::{BrokerId, PartitionId, PartitionIndex, TopicId};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::{Maintenance, disk_share, spans};

/// The longest time between two checks of the disk.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// A disk is nearly full if less than its size divided by this number is free.
const NEARLY_FULL_PART: u64 = 10;
/// A disk is also nearly full below this multiple of `mainstem.low.space.bytes`.
const NEARLY_FULL_RESERVES: u64 = 4;
/// The number of checks while the log grows by the free bytes of a nearly full disk.
const CHECKS_PER_MARGIN: u64 = 16;
/// Topics are measured only below this multiple of the free bytes of a nearly full disk.
const MEASURED_FACTOR: u64 = 2;

/// The holds that are in force on this node.
#[derive(Default)]
pub(super) struct Floods {
    own: watch::Sender<OwnHolds>,
    /// The topics with a local partition that is held because of any replica's disk.
    all: Mutex<BTreeSet<TopicId>>,
    /// Notified when retention by size and the disk share should not wait for their next turn.
    pub(super) sizes_due: Notify,
}

/// The holds because of this node's disk.
#[derive(Clone, Default)]
struct OwnHolds {
    topics: BTreeSet<TopicId>,
    /// Whether the quiet publishers of those topics wait too.
    holds_quiet: bool,
}

/// The free bytes that the appends to a partition need.
#[derive(Clone, Copy, Default)]
struct Needs {
    bytes: u64,
    quiet_bytes: u64,
}

/// Checks this node's disk, and passes the holds of all replicas to the log.
struct FloodGuard {
    maintenance: Arc<Maintenance>,
    /// The free bytes below which this node's disk is nearly full. 0 until the disk is read.
    nearly_full_bytes: u64,
    /// The topics that are held as soon as the disk is nearly full.
    largest: BTreeSet<TopicId>,
    /// The partitions whose appends need more free bytes than those of other partitions.
    restricted: BTreeSet<PartitionId>,
}

pub(super) fn start(maintenance: &Arc<Maintenance>) {
    let node = &maintenance.node;
    if !node.config.cluster.roles.is_broker() {
        return;
    }

    let guard = FloodGuard {
        maintenance: maintenance.clone(),
        nearly_full_bytes: 0,
        largest: BTreeSet::new(),
        restricted: BTreeSet::new(),
    };
    node.spawn("flood guard", guard.run());
    // A proposal may take long, and must not delay the next check.
    node.spawn("held topics", report_holds(maintenance.clone()));
}

// === impl Maintenance ===

impl Maintenance {
    /// Describes each topic whose publishers wait because of this node's disk, with the remedy.
    pub fn describe_held_topics(&self) -> Vec<TopicText> {
        let held = self.floods.own.borrow().topics.clone();
        let names = names_of(&self.node.image(), &held);

        let describe = |name: &String| {
            TopicText::plain("the publishers of topic ")
                .then_topic(name)
                .then(" wait, because it exceeds the disk share and the disk is nearly full; ")
                .then("limit it with `")
                .then(limiting_command(name))
                .then("`")
        };
        names.iter().map(describe).collect()
    }
}

fn limiting_command(topic: &str) -> TopicText {
    TopicText::plain("mainstem topic alter ")
        .then_topic(topic)
        .then(" retention.bytes=SIZE")
}

fn names_of<'a>(image: &Image, ids: impl IntoIterator<Item = &'a TopicId>) -> Vec<String> {
    ids.into_iter()
        .filter_map(|id| image.topic_by_id(*id))
        .map(|topic| topic.name.clone())
        .collect()
}

fn partitions_of(topic: &Topic) -> impl Iterator<Item = (PartitionId, &PartitionRecord)> {
    (0..).zip(&topic.partitions).map(|(index, record)| {
        let id = PartitionId {
            topic: topic.id,
            index: PartitionIndex(index),
        };
        (id, &**record)
    })
}

/// Returns the partitions of `topic` whose new records go to the disk of `broker`.
fn written_to(topic: &Topic, broker: BrokerId) -> impl Iterator<Item = PartitionId> {
    partitions_of(topic)
        .filter(move |(_, record)| {
            record
                .active()
                .is_some_and(|active| active.replicas.contains(&broker))
        })
        .map(|(id, _)| id)
}

/// Whether `retention.bytes` of `limit` deletes the oldest of these segments.
fn exceeds_limit(segments: &[SegmentInfo], limit: u64) -> bool {
    match segments.split_first() {
        Some((oldest, later)) if oldest.end.is_some() => {
            later.iter().map(|segment| segment.bytes).sum::<u64>() >= limit
        }
        _ => false,
    }
}

/// Whether `retention.bytes` of `limit` trims these segments.
fn is_oversized(segments: &[SegmentInfo], limit: u64) -> bool {
    let bytes = segments.iter().map(|segment| segment.bytes).sum();
    spans::excess_of(bytes, limit).is_some()
}

/// Records this broker's held topics in the metadata after each check that differs from the record.
async fn report_holds(maintenance: Arc<Maintenance>) {
    let node = &maintenance.node;
    let mut checks = maintenance.floods.own.subscribe();

    let reporting = async {
        while checks.changed().await.is_ok() {
            let own = checks.borrow_and_update().clone();
            let member = node.me();
            let image = node.image();
            let holds_quiet = own.holds_quiet && image.feature_level >= FeatureLevel::V9;
            let recorded = image.brokers.get(&member.broker);
            let is_wanted = image.brokers.len() > 1
                && image.is_current(member)
                && recorded.is_some_and(|broker| {
                    broker.held_topics != own.topics || broker.holds_quiet != holds_quiet
                });
            drop(image);

            let command = Command::SetHeldTopics {
                member,
                topics: own.topics,
                holds_quiet,
            };
            if is_wanted && let Err(error) = node.metadata.propose(command).await {
                tracing::debug!(%error, "failed to record the held topics; will retry");
            }
        }
    };
    node.stop.run_until_cancelled(reporting).await;
}

// === impl Floods ===

impl Floods {
    /// Whether the publishers of one of the topic's local partitions wait.
    pub(super) fn is_held(&self, topic: TopicId) -> bool {
        self.all.lock().contains(&topic)
    }

    /// Whether the publishers of any local partition wait.
    pub(super) fn holds_any(&self) -> bool {
        !self.all.lock().is_empty()
    }
}

// === impl FloodGuard ===

impl FloodGuard {
    async fn run(mut self) {
        let maintenance = self.maintenance.clone();
        let node = &maintenance.node;
        let floods = &maintenance.floods;
        let mut changes = node.metadata.changes();
        let mut appended = node.log.appended_bytes();

        loop {
            self.check_disk();
            self.restrict_appends();
            if floods.holds_any() {
                floods.sizes_due.notify_one();
            }

            let due = appended.saturating_add(self.growth_between_checks());
            let mut tick = pin!(node.sleep_unless_stopped(CHECK_INTERVAL));
            loop {
                tokio::select! {
                    biased;
                    goes_on = &mut tick => {
                        if !goes_on {
                            return;
                        }
                        break;
                    }
                    () = node.log.wait_until_appended(due) => {
                        appended = node.log.appended_bytes();
                        floods.sizes_due.notify_one();
                        break;
                    }
                    Ok(()) = changes.changed() => self.restrict_appends(),
                }
            }
        }
    }

    /// Returns the appended bytes after which the next check does not wait for the timer.
    fn growth_between_checks(&self) -> u64 {
        match self.nearly_full_bytes / CHECKS_PER_MARGIN {
            0 => u64::MAX,
            bytes => bytes,
        }
    }

    /// Finds the largest topics, and holds them if the disk is nearly full.
    fn check_disk(&mut self) {
        let node = &self.maintenance.node;
        if node.config.disk_share_deletes_acknowledged() {
            return;
        }
        // The log reports a disk that cannot be read.
        let Ok(space) = node.env.fs.space(&node.config.data_dir) else {
            return;
        };

        let reserve = node.config.storage.low_space_bytes;
        self.nearly_full_bytes =
            (space.total / NEARLY_FULL_PART).max(reserve.saturating_mul(NEARLY_FULL_RESERVES));

        let image = node.image();
        let before = self.maintenance.floods.own.borrow().topics.clone();
        let is_roomy = space.available / MEASURED_FACTOR >= self.nearly_full_bytes;
        self.largest = if is_roomy || image.is_restoring() {
            BTreeSet::new()
        } else {
            self.find_largest(
                &image,
                disk_share::budget(&node.config, space.total),
                &before,
            )
        };

        // Without a margin, the first records after a hold would begin the next one.
        let margin = if before.is_empty() { 0 } else { reserve / 2 };
        let held = if space.available < self.nearly_full_bytes.saturating_add(margin) {
            self.largest.clone()
        } else {
            BTreeSet::new()
        };

        if held != before {
            self.announce(&image, &before, &held, space.available);
        }
        self.maintenance.floods.own.send_replace(OwnHolds {
            holds_quiet: !held.is_empty() && space.available <= self.quiet_bytes(),
            topics: held,
        });
    }

    /// Returns the free bytes from which the quiet publishers of a held topic wait too.
    fn quiet_bytes(&self) -> u64 {
        self.nearly_full_bytes / 2
    }

    /// Returns the topics that keep the others from fitting into `budget` on this disk, and that
    /// still get records here.
    ///
    /// A `held` topic that has left the share for a size limit stays among them until retention has
    /// applied that limit. Otherwise the flood would resume first, and fill the disk.
    fn find_largest(
        &self,
        image: &Image,
        budget: u64,
        held: &BTreeSet<TopicId>,
    ) -> BTreeSet<TopicId> {
        let mut sharing = Vec::new();
        let mut largest = Vec::new();
        for topic in image.topics_by_id.values() {
            if disk_share::shared_percent(&self.maintenance.partitions, topic).is_some() {
                sharing.push((topic, self.bytes_on_disk(topic)));
            } else if (held.contains(&topic.id) && self.any_partition(topic, exceeds_limit))
                || self.has_outrun_retention(topic, budget)
            {
                largest.push(topic);
            }
        }

        let sizes = sharing.iter().map(|(_, bytes)| *bytes).collect();
        let limit = disk_share::size_limit(sizes, budget);
        sharing.retain(|(_, bytes)| *bytes > limit);
        largest.extend(sharing.into_iter().map(|(topic, _)| topic));

        let me = self.maintenance.node.node_id();
        largest
            .into_iter()
            .filter(|topic| written_to(topic, me).next().is_some())
            .map(|topic| topic.id)
            .collect()
    }

    fn bytes_on_disk(&self, topic: &Topic) -> u64 {
        partitions_of(topic)
            .filter_map(|(id, _)| self.maintenance.node.log.partition(id))
            .flat_map(|partition| partition.segments())
            .filter(|segment| segment.held)
            .map(|segment| segment.bytes)
            .sum()
    }

    /// Whether a topic that MQTT has created is far above its `retention.bytes`, and takes more than
    /// `budget` of this disk. A tiered topic is never trimmed, so nothing would end its hold.
    fn has_outrun_retention(&self, topic: &Topic, budget: u64) -> bool {
        topic.origin == TopicOrigin::Mqtt
            && !topic.is_tiered()
            && self.any_partition(topic, is_oversized)
            && self.bytes_on_disk(topic) > budget
    }

    /// Whether the topic has `retention.bytes`, and `is_over` is true of that limit and the segments of
    /// a local partition.
    fn any_partition(&self, topic: &Topic, is_over: fn(&[SegmentInfo], u64) -> bool) -> bool {
        let Some(limit) = self.maintenance.size_limit_of(topic) else {
            return false;
        };

        partitions_of(topic)
            .filter_map(|(id, _)| self.maintenance.node.log.partition(id))
            .any(|partition| is_over(&partition.segments(), limit))
    }

    /// Reports a change of this node's held topics in the log and in the metrics.
    fn announce(
        &self,
        image: &Image,
        before: &BTreeSet<TopicId>,
        held: &BTreeSet<TopicId>,
        free_bytes: u64,
    ) {
        for topic in names_of(image, held.difference(before)) {
            tracing::warn!(
                %topic,
                free_bytes,
                limit_with = limiting_command(&topic).to_string(),
                "publishers wait, because their topic exceeds the disk share and the disk is \
                 nearly full"
            );
        }
        for topic in names_of(image, before.difference(held)) {
            tracing::info!(%topic, free_bytes, "publishers no longer wait for disk space");
        }

        self.maintenance
            .node
            .log
            .show_held_topics(&names_of(image, held));
    }

    /// Tells the log how many free bytes the appends to each partition need. Followers are told
    /// too, so that a hold survives a change of leader.
    fn restrict_appends(&mut self) {
        let node = &self.maintenance.node;
        let floods = &self.maintenance.floods;
        let image = node.image();
        let me = node.node_id();

        let mut needs = BTreeMap::<PartitionId, Needs>::new();
        let mut require = |topics: &BTreeSet<TopicId>, broker, bytes: u64, quiet_bytes: u64| {
            let topics = topics.iter().filter_map(|id| image.topic_by_id(*id));
            for id in topics.flat_map(|topic| written_to(topic, broker)) {
                let needs = needs.entry(id).or_default();
                needs.bytes = needs.bytes.max(bytes);
                needs.quiet_bytes = needs.quiet_bytes.max(quiet_bytes);
            }
        };
        require(
            &self.largest,
            me,
            self.nearly_full_bytes,
            self.quiet_bytes(),
        );
        require(
            &floods.own.borrow().topics,
            me,
            u64::MAX,
            self.quiet_bytes(),
        );
        for broker in image.brokers.values() {
            if broker.id != me && !broker.fenced {
                let quiet_bytes = if broker.holds_quiet { u64::MAX } else { 0 };
                require(&broker.held_topics, broker.id, u64::MAX, quiet_bytes);
            }
        }

        let lifted = std::mem::replace(&mut self.restricted, needs.keys().copied().collect());
        for id in lifted {
            needs.entry(id).or_default();
        }

        let mut held = BTreeSet::new();
        for (id, Needs { bytes, quiet_bytes }) in needs {
            let Some(partition) = node.log.partition(id) else {
                continue;
            };
            partition.require_free_bytes(bytes, quiet_bytes);
            if bytes == u64::MAX {
                held.insert(id.topic);
            }
        }
        *floods.all.lock() = held;
    }
}
