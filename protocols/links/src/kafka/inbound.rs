//! Copies all partitions of the remote's topics to local topics, as a `read_committed` consumer
//! without a group.
//!
//! This file runs the fetches. [`placement`] chooses where a partition begins, [`copier`] stores
//! the fetched records, and [`lag`] measures what is left to fetch. [`retry`] stores the records
//! that were set aside.

mod copier;
mod lag;
mod placement;
pub(super) mod retry;

use std::{
    collections::{BTreeMap, BTreeSet},
    convert::Infallible,
    time::Duration,
};

use bytes::Bytes;
use kafka_protocol::{
    ResponseError,
    messages::{
        FetchRequest, FetchResponse,
        fetch_request::{FetchPartition, FetchTopic},
        fetch_response::PartitionData,
    },
};
use mainstem_admin_types::topic_text::TopicText;
use uuid::Uuid;

use self::{copier::Copier, lag::InboundLag, placement::place};
use super::{
    RetryWindow, TRANSIT_LOOK, accepted,
    cluster::Cluster,
    connection::Connection,
    fingerprint::{self, NO_EPOCH, Verdict},
    local::LocalTopic,
    local_name,
    resting::{RestingTopics, rest_is_over},
    start::{EARLIEST, READ_COMMITTED, list_offsets},
    topic_name,
};
use crate::{
    failure::Failure,
    memory::{LinkMemory, STEP_BYTES_MIN},
    metrics::Skip,
    running::{RemotePosition, Running},
};

/// The target of the log lines of `--in`, by which operators filter them.
const LOG_TARGET: &str = module_path!();

/// The pause of a blocked `--in`, while `--out` goes on.
const BLOCKED_PAUSE: Duration = Duration::from_secs(15);
const FETCH_WAIT_MS: i32 = 5_000;
/// The pause after a response without records, in case the remote does not delay an empty fetch.
const IDLE_PAUSE: Duration = Duration::from_millis(10);
/// The size of a fetch from one leader, and of the fetches from all leaders together.
const FETCH_BYTES_MAX: usize = 1 << 20;
const ALL_FETCHES_BYTES_MAX: usize = 16 << 20;

struct Consumer<'a> {
    link: &'a Running,
    cluster: Cluster,
    /// The memory of the responses that are arriving, and of the one that is being copied.
    memory: LinkMemory,
    /// The number of fetches sent to each leader. The count rotates the partitions, so that none
    /// starves.
    turns: BTreeMap<i32, usize>,
    lag: InboundLag,
    /// Whether the session fetches by topic id.
    has_ids: bool,
    /// The partitions whose [`fingerprint`] this session has yet to compare.
    unverified: BTreeSet<(String, i32)>,
}

/// Copies inbound records until a lasting failure. Calls `opened` once every partition has a
/// position.
pub(super) async fn run(
    link: &Running,
    opened: impl FnOnce(Option<&str>),
) -> Result<Infallible, Failure> {
    let mut retry_window = RetryWindow::new(&link.remote.env);
    let mut known = Vec::new();
    let mut opened = Some(opened);
    let mut resting = RestingTopics::new(link, &link.remote.spec.inbound);
    loop {
        let Err(failure) = match Consumer::open(link, &mut resting, &mut known).await {
            Ok(consumer) => {
                if let Some(opened) = opened.take() {
                    opened(Some(&consumer.cluster.control.address));
                    retry_window.note_success();
                }
                consumer.serve(&resting, &mut retry_window).await
            }
            Err(failure) => Err(failure),
        };
        link.inbound_lag(None);

        if resting.admit(&failure) {
            continue;
        }
        if !failure.is_blocked || link.remote.spec.out.is_empty() {
            retry_window.wait_to_retry(failure).await?;
            continue;
        }

        link.note_denial(Some(failure));
        if let Some(opened) = opened.take() {
            opened(None);
        }
        link.rest(BLOCKED_PAUSE).await;
    }
}

fn record_bytes(response: &FetchResponse) -> usize {
    response
        .responses
        .iter()
        .flat_map(|topic| &topic.partitions)
        .filter_map(|data| data.records.as_ref())
        .map(Bytes::len)
        .sum()
}

impl<'a> Consumer<'a> {
    async fn open(
        link: &'a Running,
        resting: &mut RestingTopics<'_>,
        known: &mut Vec<String>,
    ) -> Result<Self, Failure> {
        let mut cluster = resting.open(known).await?;
        let names: Vec<_> = cluster.topics.keys().cloned().collect();
        let mut consumer = Self {
            link,
            has_ids: cluster.settle_fetch_version(),
            unverified: BTreeSet::new(),
            cluster,
            memory: LinkMemory::new(&link.selection.node),
            turns: BTreeMap::new(),
            lag: InboundLag::default(),
        };

        let mut has_placed = false;
        for name in &names {
            let confined = |failure: Failure| failure.confined_to(name);
            let local = LocalTopic::open(link, &local_name(link, name)).await;
            local.map_err(confined)?;
            let placed = place(link, &mut consumer.cluster, name, &mut consumer.unverified).await;
            has_placed |= placed.map_err(confined)?;
        }

        if has_placed {
            link.save().await?;
        }
        Ok(consumer)
    }

    async fn serve(
        mut self,
        resting: &RestingTopics<'_>,
        retry_window: &mut RetryWindow,
    ) -> Result<Infallible, Failure> {
        let mut unanswered: BTreeSet<i32> = self.cluster.leaders.keys().copied().collect();
        for leader in &unanswered {
            self.fetch(*leader, 0)?;
        }

        loop {
            let (leader, response) = self.next_response().await?;
            // The lag is also reported before the copy, which may block the link.
            self.lag.report(self.link, &self.cluster, leader, &response);

            self.memory
                .set(self.buffered_bytes() + record_bytes(&response));
            let has_advanced = self.take(leader, &response).await?;
            self.lag.report(self.link, &self.cluster, leader, &response);
            drop(response);
            self.memory.set(self.buffered_bytes());

            if !has_advanced {
                self.link.remote.env.sleep(IDLE_PAUSE).await;
            }
            if unanswered.remove(&leader) && unanswered.is_empty() {
                retry_window.note_success();
                self.link.note_denial(resting.first_failure());
            }
            if resting.time_left() == Some(Duration::ZERO) {
                return Err(rest_is_over());
            }
            self.fetch(leader, FETCH_WAIT_MS)?;
        }
    }

    /// Waits for the next response of any leader. On a slow line a response can take minutes, so
    /// arriving bytes count as progress.
    async fn next_response(&mut self) -> Result<(i32, FetchResponse), Failure> {
        let env = &self.link.remote.env;
        let mut known_bytes = 0;
        loop {
            let next = self.cluster.next::<FetchRequest>();
            if let Ok(response) = env.timeout(TRANSIT_LOOK, next).await {
                return response;
            }
            let bytes = self.buffered_bytes();
            self.memory.set(bytes);
            if bytes > std::mem::replace(&mut known_bytes, bytes) {
                self.link.note_inbound_bytes();
            }
        }
    }

    /// The bytes of the responses that are not complete.
    fn buffered_bytes(&self) -> usize {
        self.cluster
            .leaders
            .values()
            .map(Connection::buffered_bytes)
            .sum()
    }

    fn fetch(&mut self, leader: i32, wait_ms: i32) -> Result<(), Failure> {
        let all_bytes = ALL_FETCHES_BYTES_MAX.min(self.memory.room_to_request());
        let bytes = (all_bytes / self.cluster.leaders.len()).clamp(STEP_BYTES_MIN, FETCH_BYTES_MAX);
        let bytes = self.link.pace.fetch_bytes(bytes) as i32;

        let mut topics = Vec::new();
        for (name, topic) in &self.cluster.topics {
            let led = (0..).zip(&topic.leaders).filter(|(_, id)| **id == leader);
            let partitions = led.filter_map(|(index, _)| {
                let position = self.link.remote_position(name, index)?;
                let is_unverified =
                    !self.unverified.is_empty() && self.unverified.contains(&(name.clone(), index));
                let has_epoch = self.has_ids && position.epoch > NO_EPOCH;
                let partition = FetchPartition::default()
                    .with_partition(index)
                    .with_fetch_offset(position.offset - i64::from(is_unverified))
                    .with_last_fetched_epoch(if has_epoch { position.epoch } else { NO_EPOCH })
                    .with_partition_max_bytes(bytes);
                Some(partition)
            });

            // The id keeps a recreated topic from being read at this position.
            let named = if self.has_ids {
                FetchTopic::default().with_topic_id(Uuid::from_u128(topic.id))
            } else {
                FetchTopic::default().with_topic(topic_name(name))
            };
            let topic = named.with_partitions(partitions.collect());
            topics.extend((!topic.partitions.is_empty()).then_some(topic));
        }

        let turn = self.turns.entry(leader).or_default();
        let count = topics.len().max(1);
        *turn += 1;
        topics.rotate_left(*turn % count);
        for FetchTopic { partitions, .. } in &mut topics {
            let first = *turn / count % partitions.len();
            partitions.rotate_left(first);
        }

        let request = FetchRequest::default()
            .with_max_wait_ms(wait_ms)
            .with_min_bytes(1)
            .with_max_bytes(bytes)
            .with_isolation_level(READ_COMMITTED)
            .with_topics(topics);
        self.cluster.leader(leader)?.send(&request)
    }

    /// Copies the records of a response. Returns whether a position has advanced.
    async fn take(&mut self, leader: i32, response: &FetchResponse) -> Result<bool, Failure> {
        let connection = self.cluster.leader(leader)?;
        connection.throttled(response.throttle_time_ms);
        accepted(&connection.address, response.error_code, None)?;

        let mut has_advanced = false;
        for topic in &response.responses {
            let name = &self.cluster.name_of(topic);
            for data in &topic.partitions {
                let index = data.partition_index;
                let leaders = self.cluster.topics.get(name).map(|topic| &topic.leaders);
                let is_asked =
                    leaders.and_then(|leaders| leaders.get(index as usize)) == Some(&leader);
                let before = match self.link.remote_position(name, index) {
                    Some(position) if is_asked => position,
                    _ => return Err(Failure::retry("malformed Fetch response")),
                };

                let taken = self.take_partition(leader, name, data, before).await;
                let position = taken.map_err(|failure| failure.confined_to(name))?;
                has_advanced |= position.offset > before.offset;
                self.link.set_remote_position(name, index, position);
            }
        }
        Ok(has_advanced)
    }

    /// Copies the records of one partition. Returns the position after the records that are durable
    /// here.
    async fn take_partition(
        &mut self,
        leader: i32,
        topic: &str,
        data: &PartitionData,
        position: RemotePosition,
    ) -> Result<RemotePosition, Failure> {
        let link = self.link;
        let partition = data.partition_index;
        let what = || format!("remote partition {topic}-{partition}");
        let moved = |offset: i64, epoch: i32| {
            if offset < position.offset {
                let link = &link.name;
                let partition = what();
                let from = position.offset;
                tracing::warn!(
                    link,
                    partition,
                    from,
                    to = offset,
                    "link rewinds in a truncated log"
                );
            }
            Ok(RemotePosition {
                offset,
                epoch,
                ..position
            })
        };

        let is_out_of_range = data.error_code == ResponseError::OffsetOutOfRange.code();
        let key = (topic.to_owned(), partition);
        if self.unverified.contains(&key) && (data.error_code == 0 || is_out_of_range) {
            let verdict = fingerprint::verify(position, data);
            if is_out_of_range || !matches!(verdict, Verdict::Open) {
                self.unverified.remove(&key);
            }
            match verdict {
                Verdict::Same => {}
                Verdict::Open => return Ok(position),
                Verdict::Another => {
                    link.counters.deleted(&what());
                    link.counters.lost_with(TopicText::about(topic, what()), 0);
                    let connection = self.cluster.leader(leader)?;
                    let starts = list_offsets(connection, topic, &[partition], EARLIEST).await?;
                    return moved(starts[0], NO_EPOCH);
                }
            }
        }

        if is_out_of_range {
            let connection = self.cluster.leader(leader)?;
            let start = list_offsets(connection, topic, &[partition], EARLIEST).await?[0];
            if start > position.offset {
                let record = format!("{} offset {}", what(), position.offset);
                link.skipped(Skip::Retention, start.abs_diff(position.offset), &record);
            }
            return moved(start, NO_EPOCH);
        }

        if data.error_code != 0 {
            accepted(&what(), data.error_code, None)?;
        }
        let diverging = &data.diverging_epoch;
        if diverging.end_offset >= 0 {
            let is_earlier = diverging.epoch < position.epoch;
            let epoch = if is_earlier {
                diverging.epoch
            } else {
                NO_EPOCH
            };
            return moved(diverging.end_offset.min(position.offset), epoch);
        }

        if data.records.as_ref().is_none_or(Bytes::is_empty) {
            return Ok(position);
        }

        let copier = Copier::open(link, topic, partition, self.has_ids, position).await?;
        copier.copy(data).await
    }
}
