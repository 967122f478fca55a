//! Places new segments, on any node: the first segments of new partitions, and the segments that
//! follow a planned seal.

use std::sync::Arc;

use mainstem_env::Env;
use mainstem_metadata::{Broker, Image, Metadata, NewSegment, SegmentFlush};
use mainstem_record::{BrokerId, Member, SegmentId};
use parking_lot::Mutex;
use uuid::Uuid;

use super::census::{Census, Counts};
use crate::machine::placement::{Healthy, Load, Placed, has_enough_sound};

/// The load that a partition of the topic being placed adds. The weight is so large that the topic
/// is spread evenly by itself, as balancing would spread it, and other topics only break ties.
const SAME_TOPIC: u32 = 1 << 16;

/// The requirements for new partitions of a topic.
#[derive(Clone, Copy, Debug)]
pub struct NewPartitions {
    pub count: usize,
    pub replication_factor: usize,
    pub flush: SegmentFlush,
}

/// The reason why partitions cannot be placed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlaceError {
    /// There are fewer brokers than replicas.
    #[error("replication factor {asked} is larger than the number of brokers ({brokers})")]
    TooFewBrokers {
        /// The requested replication factor.
        asked: usize,
        /// The number of brokers.
        brokers: usize,
    },
    /// No live broker can lead the partitions.
    #[error("no live broker is available as leader")]
    NobodyAlive,
}

/// Places segments by the brokers' loads in the newest image. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Placer {
    env: Env,
    metadata: Metadata,
    census: Arc<Mutex<Census>>,
}

// === impl Placer ===

impl Placer {
    pub(crate) fn new(env: Env, metadata: Metadata) -> Self {
        Self {
            env,
            metadata,
            census: Arc::default(),
        }
    }

    /// Returns the counts of unhealthy partitions.
    pub(crate) fn counts(&self) -> Counts {
        self.census().counts()
    }

    /// Returns the brokers that may hold the segment after a planned seal.
    pub(crate) fn healthy(&self) -> Healthy {
        self.census().healthy(|_| true)
    }

    fn census(&self) -> parking_lot::MutexGuard<'_, Census> {
        let mut census = self.census.lock();
        let image = self.metadata.image();
        if image.version > census.image().version {
            census.take(&image);
        }
        census
    }

    /// Places the partitions of a new topic, or the added partitions of an existing one. Leaders
    /// are spread over the live brokers, and replicas are placed by load. Brokers that are
    /// unavailable or have a disk fault are used only if there are too few others, and join the ISR
    /// once they recover.
    ///
    /// # Errors
    /// [`PlaceError`].
    pub(crate) fn place(&self, ask: NewPartitions) -> Result<Vec<NewSegment>, PlaceError> {
        let census = self.census();
        let image = Arc::clone(census.image());
        let mut healthy = census.healthy(|_| true);
        // The first leader stays the preferred leader. So a broker that has just restarted, and
        // leads nothing, must not get all the new partitions.
        for (member, load) in &mut healthy {
            load.leads = census.preferred_leads(member.broker);
        }
        let mut unavailable: Vec<(Member, Load)> = unavailable(&image)
            .map(|member| (member, census.load(member.broker)))
            .collect();
        drop(census);

        if has_enough_sound(&healthy, 1) {
            let faulty = healthy.iter().filter(|(_, load)| load.has_disk_fault);
            unavailable.extend(faulty.map(|(member, load)| (*member, *load)));
            healthy.retain(|_, load| !load.has_disk_fault);
        }

        let wanted = ask.replication_factor.max(1);
        let brokers = healthy.len() + unavailable.len();
        if wanted > brokers {
            return Err(PlaceError::TooFewBrokers {
                asked: wanted,
                brokers,
            });
        }
        if healthy.is_empty() {
            return Err(PlaceError::NobodyAlive);
        }

        // A random start makes topics begin at different brokers when all loads are equal.
        let start = self.env.random_u64() >> 1;
        let mut segments = Vec::with_capacity(ask.count);
        for spread in (start..).take(ask.count) {
            let Some(Placed { replicas, leader }) = place_new(&healthy, wanted, spread) else {
                return Err(PlaceError::NobodyAlive);
            };
            let mut brokers: Vec<BrokerId> = replicas.iter().map(|member| member.broker).collect();
            for member in &replicas {
                if let Some(load) = healthy.get_mut(member) {
                    load.replicas += SAME_TOPIC;
                    load.leads += SAME_TOPIC * u32::from(*member == leader);
                }
            }

            unavailable.sort_by_key(|(member, load)| (load.replicas, *member));
            for (member, load) in unavailable.iter_mut().take(wanted - brokers.len()) {
                load.replicas += SAME_TOPIC;
                brokers.push(member.broker);
            }

            segments.push(NewSegment {
                id: SegmentId(Uuid::from_bytes(self.env.random_uuid())),
                replicas: brokers,
                leader: Some(leader.broker),
                flush: ask.flush,
            });
        }

        Ok(segments)
    }
}

fn place_new(healthy: &Healthy, replicas: usize, spread: u64) -> Option<Placed> {
    let ask = crate::machine::placement::Ask {
        replicas,
        min_insync: 1,
        assigned: &[],
        prefer: &std::collections::BTreeSet::new(),
        leader: None,
        spread,
    };
    crate::machine::placement::place(healthy, &ask)
}

/// Returns the brokers that are meant to hold data, but are unavailable at present.
fn unavailable(image: &Image) -> impl Iterator<Item = Member> {
    let is_unavailable = |broker: &&Broker| broker.stays() && !broker.is_available();
    let unavailable = image.brokers.values().filter(is_unavailable);
    unavailable.map(|broker| Member::new(broker.id, broker.incarnation))
}
