//! Finds the offset at which a new subscription begins in each partition. The start must lie above
//! every acknowledged publish and below every later one, except that open transactions are
//! delivered whole. The local replica answers where it can, and the leader is asked otherwise. All
//! partitions are asked for at the same time, so that those of one leader share a request.
//!
//! A filter without wildcards depends only on the partition of its topic. But Kafka producers may
//! write that topic to other partitions, and an undecided first level may still go to the overflow
//! topic. Those leaders get only a short wait. Without an answer, the subscription starts at the
//! end that this node knows, or else at the beginning of the active segment. It fails instead if a
//! change of routes or of the partition count may have left publishes of its topic there.

mod retained;

use std::sync::Arc;

use futures_util::{StreamExt, future::try_join_all, stream::FuturesUnordered};
use mainstem_broker_core::{
    Core, ErrorCode,
    routing::{Leader, Reader},
};
use mainstem_broker_mapping::{RecordKey, filter::overlaps, topic::split_first_level};
use mainstem_broker_mqtt_base::{PublishError, partitions_of};
use mainstem_broker_mqtt_retained::Retained;
use mainstem_broker_mqtt_routes::Router;
use mainstem_config::OVERFLOW_TOPIC;
use mainstem_log::OpenAtEnd;
use mainstem_metadata::{Image, Topic};
use mainstem_record::{Offset, PartitionId, TopicId};

use crate::{
    delivery::{Deliverer, InProgress, OpenTransaction},
    limits::{OPEN_TRANSACTIONS_MAX, OTHER_PARTITIONS_WAIT},
    publish::Publisher,
};

/// The offsets at which a new subscription starts in each partition, and the transactions that are
/// open there.
#[derive(Clone)]
pub(crate) struct Starts {
    /// The offset at which the new subscription starts in each partition, sorted by partition.
    pub(crate) offsets: Arc<[(PartitionId, Offset)]>,
    pub(crate) in_progress: InProgress,
    /// The partitions whose leaders did not answer, so that the subscription's start offset there
    /// is only a lower bound.
    pub(crate) unanswered: Vec<PartitionId>,
}

/// The offset at which a new subscription starts in one partition, and the transactions that are
/// open there.
struct Start {
    partition: PartitionId,
    offset: Offset,
    open: Vec<OpenTransaction>,
}

/// A partition in which a new subscription's start is not known without a wait.
struct Unsettled<'a> {
    topic: &'a Topic,
    id: PartitionId,
    /// `None` if the partition is not open yet.
    reader: Option<Reader>,
    /// False if the subscription may begin at a lower bound, should the leader not answer in time.
    is_required: bool,
}

/// The partitions of a Kafka topic without whose exact ends a subscription cannot begin.
#[derive(Clone, Copy)]
enum RequiredPartitions {
    None,
    Only(PartitionId),
    All,
}

/// Whether a filter has wildcards, or names a topic that a route matches or has matched.
pub(crate) fn may_be_routed(image: &Image, filter: &str) -> bool {
    filter.contains(['+', '#']) || image.mqtt_routes.first(filter, |_| true).is_some()
}

/// Whether a partition may hold publishes for `filter` from `start` on that predate a change of the
/// route or of the partition count. A session that has received such publishes must not get them again.
fn has_moved_from(image: &Image, filter: &str, id: PartitionId, start: Offset) -> bool {
    let table = &image.mqtt_routes;
    let repartitions = table
        .repartitions_of(id.topic)
        .map(|repartition| &repartition.boundary);
    table
        .with_closures()
        .filter(|route| overlaps(route.pattern.plain(), filter))
        .flat_map(|route| route.removed.iter().chain([&route.added]))
        .chain(repartitions)
        .any(|boundary| boundary.offset(id) > start)
}

/// Finds where a new plain or shared subscription begins, in the log and among the retained
/// messages.
pub(crate) struct StartFinder {
    pub(crate) core: Arc<Core>,
    pub(crate) router: Arc<Router>,
    pub(crate) retained: Arc<Retained>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) delivery: Arc<Deliverer>,
}

// === impl Starts ===

impl Starts {
    fn new(mut all: Vec<Start>, unanswered: Vec<PartitionId>) -> Self {
        all.sort_unstable_by_key(|start| start.partition);
        let mut open = Vec::new();
        // A partition whose transactions do not fit in the list is delivered whole from the start
        // offset.
        for start in &mut all {
            if open.len() + start.open.len() <= OPEN_TRANSACTIONS_MAX {
                open.append(&mut start.open);
            }
        }
        Self {
            offsets: all
                .iter()
                .map(|start| (start.partition, start.offset))
                .collect(),
            in_progress: InProgress::new(open),
            unanswered,
        }
    }
}

// === impl Start ===

impl Start {
    fn at(partition: PartitionId, offset: Offset) -> Self {
        Self {
            partition,
            offset,
            open: Vec::new(),
        }
    }
}

// === impl RequiredPartitions ===

impl RequiredPartitions {
    fn contains(self, id: PartitionId) -> bool {
        match self {
            Self::None => false,
            Self::Only(only) => only == id,
            Self::All => true,
        }
    }
}

// === impl StartFinder ===

impl StartFinder {
    /// Whether a subscription cannot begin without the exact end of the partition `id`. In the
    /// other partitions a lower bound will do, which misses nothing even if `image` is outdated.
    pub(crate) fn depends_on(&self, image: &Image, filter: &str, id: PartitionId) -> bool {
        self.required_in(image, filter, id.topic).contains(id)
    }

    /// Like [`StartFinder::depends_on`], for all partitions of a topic.
    fn required_in(&self, image: &Image, filter: &str, topic: TopicId) -> RequiredPartitions {
        // An outage of presence must not keep clients from the broker's statistics.
        if split_first_level(filter).0 == mainstem_broker_mapping::presence::ALIAS_LEVEL
            && image
                .presence_topic()
                .is_some_and(|presence| presence.id == topic)
        {
            return RequiredPartitions::None;
        }
        if let Some(own) = self.own_partition(image, filter) {
            return RequiredPartitions::Only(own);
        }

        let overflow = image.topic(OVERFLOW_TOPIC).map(|overflow| overflow.id);
        let may_get_publishes = if overflow == Some(topic) {
            !self.router.has_never_overflowed(image, filter)
        } else {
            may_be_routed(image, filter)
        };
        if may_get_publishes {
            RequiredPartitions::All
        } else {
            RequiredPartitions::None
        }
    }

    /// Returns the partition that publishes to `filter` go to, if the filter has no wildcard and so
    /// names one MQTT topic.
    fn own_partition(&self, image: &Image, filter: &str) -> Option<PartitionId> {
        if filter.contains(['+', '#']) {
            return None;
        }
        self.publisher.known_partition(image, filter).or_else(|| {
            // Nothing was published to the filter's first level yet, or the topic takes no
            // publishes.
            let (level, key) = split_first_level(filter);
            let topic = image.topic(level)?;
            let index = RecordKey::plain(key).partition(topic.partitions.len());
            let topic = topic.id;
            Some(PartitionId { topic, index })
        })
    }

    /// Returns the starts of a subscription that is made now, in all partitions that the filter may
    /// match, exposed or not. Partitions that the subscription does not depend on need starts too,
    /// because a Kafka producer may write a key to any partition.
    pub(crate) async fn find(&self, image: &Image, filter: &str) -> Result<Starts, PublishError> {
        let mut all = Vec::new();
        let mut unsettled = Vec::new();
        for topic in self.router.relevant_topics(image, [filter]) {
            let has_last_values = self.retained.retains_last_values(topic);
            let mut required = None;
            all.reserve(topic.partitions.len());
            for id in partitions_of(topic) {
                let reader = self.core.routing.reader(id).ok();
                if !has_last_values
                    && let Some(reader) = &reader
                    && let Some(end) = self.settled_end(id, reader)
                {
                    all.push(Start::at(id, end));
                    continue;
                }

                let required =
                    required.get_or_insert_with(|| self.required_in(image, filter, topic.id));
                let has_tail = reader
                    .as_ref()
                    .is_some_and(|reader| reader.local().is_none());
                let is_led_here = !has_tail && self.core.partitions.leads(id);
                unsettled.push(Unsettled {
                    topic,
                    id,
                    reader,
                    is_required: is_led_here || required.contains(id),
                });
            }
        }
        if unsettled.is_empty() {
            return Ok(Starts::new(all, Vec::new()));
        }

        let unanswered = self.add_starts(&unsettled, &mut all).await?;
        for &id in &unanswered {
            let start = self.lowest_start(image, id);
            if has_moved_from(image, filter, id, start) {
                let code = ErrorCode::LeaderNotAvailable;
                return Err(self.publisher.unavailable(id, &code));
            }
            all.push(Start::at(id, start));
        }
        Ok(Starts::new(all, unanswered))
    }

    /// Adds the starts in `partitions` to `all`, and returns the partitions that have not answered.
    /// Once the required partitions have answered, the others get [`OTHER_PARTITIONS_WAIT`].
    async fn add_starts(
        &self,
        partitions: &[Unsettled<'_>],
        all: &mut Vec<Start>,
    ) -> Result<Vec<PartitionId>, PublishError> {
        let mut searches = FuturesUnordered::new();
        for (position, partition) in partitions.iter().enumerate() {
            searches.push(async move { (position, self.search(partition).await) });
        }

        let mut is_answered = vec![false; partitions.len()];
        let mut keep = |position: usize, start: Option<Start>| {
            is_answered[position] = true;
            all.extend(start);
        };

        let mut required_left = partitions.iter().filter(|one| one.is_required).count();
        while required_left > 0
            && let Some((position, found)) = searches.next().await
        {
            if partitions[position].is_required {
                keep(position, found?);
                required_left -= 1;
            } else if let Ok(start) = found {
                keep(position, start);
            }
        }

        let others = async {
            while let Some((position, found)) = searches.next().await {
                if let Ok(start) = found {
                    keep(position, start);
                }
            }
        };
        // After a timeout, `is_answered` shows which partitions are missing.
        let _ = self.core.env.timeout(OTHER_PARTITIONS_WAIT, others).await;

        Ok(partitions
            .iter()
            .zip(is_answered)
            .filter(|(_, is_answered)| !is_answered)
            .map(|(partition, _)| partition.id)
            .collect())
    }

    /// Returns a new subscription's start offset in a partition, if no wait is needed to find it.
    /// That is the end of a local in-sync replica whose records are all committed and decided.
    fn settled_end(&self, id: PartitionId, reader: &Reader) -> Option<Offset> {
        let ends = reader.ends();
        let is_settled = ends.stable_end == ends.log_end
            && reader.local().is_some()
            && !reader.is_catching_up()
            && self.retained.passed(id) <= ends.log_end;
        is_settled.then_some(ends.log_end)
    }

    /// Returns a new subscription's start in a partition, or `None` if the partition is gone. Only a
    /// required partition is waited for while it has no leader.
    async fn search(&self, partition: &Unsettled<'_>) -> Result<Option<Start>, PublishError> {
        let Unsettled { topic, id, .. } = *partition;
        if let Some(reader) = &partition.reader {
            return Ok(Some(self.start_in(topic, id, reader).await));
        }

        if !partition.is_required && matches!(self.core.routing.leader(id), Leader::Nobody) {
            let code = ErrorCode::LeaderNotAvailable;
            return Err(self.publisher.unavailable(id, &code));
        }
        match self.open_reader(id).await? {
            Some(reader) => Ok(Some(self.start_in(topic, id, &reader).await)),
            None => Ok(None),
        }
    }

    /// Returns a safe start offset for a new subscription in a partition whose leader does not
    /// answer. No record that is written from now on lies below the result.
    fn lowest_start(&self, image: &Image, id: PartitionId) -> Offset {
        let reader = self.core.routing.reader(id).ok();
        let known_end = reader.as_ref().map(|reader| reader.ends().stable_end);
        let mut start = known_end.unwrap_or(Offset::ZERO);
        if reader.is_none_or(|reader| reader.is_catching_up()) {
            tracing::warn!(
                client_id = "",
                reason = "unavailable",
                partition = %self.core.node.partition_name(id),
                "partition is unavailable; a new subscription may get earlier messages from it"
            );
            let last = image
                .partition(id)
                .and_then(|record| record.segments.last());
            start = last.map_or(start, |last| start.max(last.end.unwrap_or(last.base)));
        }
        // No older value may follow a retained one.
        start.max(self.retained.passed(id))
    }

    /// Returns the current end offset of each partition of a Kafka topic.
    pub(crate) async fn ends_of(
        &self,
        topic: &Topic,
    ) -> Result<Vec<(PartitionId, Offset)>, PublishError> {
        let ends = try_join_all(partitions_of(topic).map(|id| self.end_of(topic, id))).await?;
        Ok(ends.into_iter().flatten().collect())
    }

    /// Returns a partition with its current end offset, or `None` if the partition is gone.
    async fn end_of(
        &self,
        topic: &Topic,
        id: PartitionId,
    ) -> Result<Option<(PartitionId, Offset)>, PublishError> {
        let Some(reader) = self.open_reader(id).await? else {
            return Ok(None);
        };

        let (end, _) = self.present_ends(id, &reader, &mut false).await;
        Ok(Some((id, self.retained.start_of(topic, id, end).await)))
    }

    /// Opens a reader of a partition in order to find a new subscription's start offset. Returns
    /// `None` if the partition is gone, and fails transiently if the partition has no leader.
    async fn open_reader(&self, id: PartitionId) -> Result<Option<Reader>, PublishError> {
        match self.core.routing.reader_when_open(id).await {
            // A partition whose end is unknown would be mistaken for one that is created later, and
            // be delivered from the beginning.
            Err(code @ ErrorCode::LeaderNotAvailable) => Err(self.publisher.unavailable(id, &code)),
            opened => Ok(opened.ok()),
        }
    }

    /// Returns a new subscription's start in one partition: the current end, or an earlier offset
    /// for the transactions that are open there (I-MQTT-10).
    async fn start_in(&self, topic: &Topic, partition: PartitionId, reader: &Reader) -> Start {
        let mut is_leader_silent = false;
        let (end, stable) = self
            .present_ends(partition, reader, &mut is_leader_silent)
            .await;
        if stable >= end
            || self.retained.reads_uncommitted(topic)
            || self.retained.is_last_value(partition)
        {
            let start = self.retained.start_of(topic, partition, end).await;
            return Start::at(partition, start);
        }

        let found = if !is_leader_silent || reader.local().is_some() {
            Box::pin(reader.open_transactions(end)).await
        } else {
            None
        };
        // Delivering earlier messages is better than delivering half a transaction.
        let Some(OpenAtEnd { end, transactions }) = found else {
            return Start::at(partition, stable);
        };

        let firsts = transactions.iter().map(|(_, first)| *first);
        let offset = firsts.min().unwrap_or(end);
        let open = transactions
            .into_iter()
            .map(|(producer, first)| OpenTransaction {
                partition,
                producer,
                first,
                end,
            });
        Start {
            partition,
            offset,
            open: open.collect(),
        }
    }

    /// Returns the end of a partition at which a new subscription may start, which lies above every
    /// record that was acknowledged before, and the partition's last stable offset.
    ///
    /// An in-sync replica has all acknowledged records. So the leader is asked only if there is no
    /// local in-sync replica, or if that replica has records that are not known to be committed.
    /// `is_leader_silent` is set if the leader has not answered. That leader should not be asked
    /// again, because a client is waiting.
    async fn present_ends(
        &self,
        id: PartitionId,
        reader: &Reader,
        is_leader_silent: &mut bool,
    ) -> (Offset, Offset) {
        let ends = reader.ends();
        // The retained index may know a record before the local log does, or the log may have lost
        // its end since.
        let passed = self.retained.passed(id);
        let is_in_sync = reader.local().is_some() && !reader.is_catching_up();
        let may_lag =
            !is_in_sync || (ends.log_end > ends.committed_end && !self.core.partitions.leads(id));
        // Retained messages that are not known here must not be skipped in the log too.
        let may_lag = may_lag && !self.retained.is_any_silent();
        if passed <= ends.committed_end && !may_lag {
            return (ends.committed_end, ends.stable_end);
        }

        let mut limit = ends.log_end;
        // Without the leader, only a transaction that is known here counts.
        let mut open_from = Some(ends.stable_end).filter(|at| *at < ends.committed_end);
        match self.core.routing.leader_ends(id).await {
            Ok(led) if may_lag => {
                let end = led.committed_end.max(ends.committed_end);
                return (end, led.stable_end.max(ends.stable_end));
            }
            Ok(led) => (limit, open_from) = (led.committed_end, Some(led.stable_end)),
            Err(_) => *is_leader_silent = matches!(self.core.routing.leader(id), Leader::At(_)),
        }

        let end = ends.committed_end.max(passed.min(limit));
        (end, open_from.unwrap_or(end))
    }
}
