//! Copies all partitions of the remote's topics to local topics, as a `read_committed` consumer
//! without a group.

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
use mainstem_env::charge_work;
use mainstem_record::{BatchError, BatchHeader, RecordView, TimestampMs, records};
use uuid::Uuid;

use super::{
    RetryWindow, TRANSIT_LOOK, accepted,
    cluster::{Cluster, Missing},
    committed::{Committed, DECOMPRESSED_BYTES_MAX, Fetched},
    connection::Connection,
    fingerprint::{self, NO_EPOCH, Verdict},
    local::{LocalTopic, Unfit},
    local_name, remote_names,
    start::{EARLIEST, LATEST, READ_COMMITTED, list_offsets},
    topic_name,
};
use crate::{
    failure::Failure,
    loops::Passed,
    memory::{LinkMemory, STEP_BYTES_MIN},
    metrics::Skip,
    running::{RemotePosition, Running, Start},
    violation::Violation,
};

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
    /// The unread offsets of each partition that has any.
    lags: BTreeMap<(String, i32), u64>,
    /// The leaders whose last response reported the end of every partition.
    measured: BTreeSet<i32>,
    /// Whether the session fetches by topic id.
    has_ids: bool,
    /// The partitions whose [`fingerprint`] this session has yet to compare.
    unverified: BTreeSet<(String, i32)>,
}

/// Copies the batches of one partition of a response.
struct Copier<'a> {
    link: &'a Running,
    topic: &'a str,
    partition: i32,
    local: LocalTopic<'a>,
    /// The topic goes both ways, so the link's own records come back.
    has_echoes: bool,
    has_ids: bool,
    /// The position after the records that were pushed to `local`.
    position: RemotePosition,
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
    loop {
        let Err(failure) = match Consumer::open(link, &mut known).await {
            Ok(consumer) => {
                if let Some(opened) = opened.take() {
                    opened(Some(&consumer.cluster.control.address));
                    retry_window.note_success();
                }
                consumer.serve(&mut retry_window).await
            }
            Err(failure) => Err(failure),
        };
        link.inbound_lag(None);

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

// === impl Consumer ===

impl<'a> Consumer<'a> {
    async fn open(link: &'a Running, known: &mut Vec<String>) -> Result<Self, Failure> {
        let spec = &link.remote.spec;
        let names = remote_names(spec, &spec.inbound);
        let mut cluster =
            Cluster::open(&link.remote, names.clone(), Missing::Create, known).await?;
        let mut consumer = Self {
            link,
            has_ids: cluster.settle_fetch_version(),
            unverified: BTreeSet::new(),
            cluster,
            memory: LinkMemory::new(&link.selection.node),
            turns: BTreeMap::new(),
            lags: BTreeMap::new(),
            measured: BTreeSet::new(),
        };

        let mut has_placed = false;
        for name in &names {
            LocalTopic::open(link, &local_name(link, name)).await?;
            has_placed |= consumer.place(name).await?;
        }

        if has_placed {
            link.save().await?;
        }
        Ok(consumer)
    }

    /// Assigns a position to each partition of a topic that has none, and returns whether there was
    /// such a partition. Only a topic that the link has never read begins at the stored ends or at
    /// `--from`: all records of an added partition or a recreated topic are new.
    async fn place(&mut self, name: &str) -> Result<bool, Failure> {
        let link = self.link;
        let topic = &self.cluster.topics[name];
        let topic_id = topic.id;
        let source = self.cluster.source;
        // An upgrade or downgrade can make a remote gain or lose topic ids.
        let is_same = |known: &RemotePosition| match (known.topic_id, topic_id) {
            (0, _) | (_, 0) => known.source.cluster() == source.cluster(),
            (known_id, _) => known_id == topic_id,
        };
        let is_known = link
            .remote_position(name, 0)
            .is_some_and(|known| is_same(&known));

        let mut unplaced = BTreeMap::<i32, Vec<i32>>::new();
        for (index, leader) in (0..).zip(&topic.leaders) {
            match link.remote_position(name, index) {
                Some(known) if is_same(&known) => {
                    link.set_remote_position(
                        name,
                        index,
                        RemotePosition {
                            topic_id,
                            source,
                            ..known
                        },
                    );
                    if known.epoch < NO_EPOCH {
                        self.unverified.insert((name.to_owned(), index));
                    }
                }
                _ => unplaced.entry(*leader).or_default().push(index),
            }
        }

        let is_new = link.remote_position(name, 0).is_none();
        let noted = link.link.remote_starts.get(name);
        let start = if is_new && noted.is_none() {
            link.start()
        } else {
            Start::Earliest
        };
        let mut offsets = BTreeMap::new();
        for (leader, partitions) in unplaced {
            let connection = self.cluster.leader(leader)?;
            let found = match start {
                Start::Earliest => list_offsets(connection, name, &partitions, EARLIEST).await?,
                Start::Time(time) => {
                    // The ends are listed first, so that a record that arrives between the two
                    // requests is not skipped.
                    let ends = list_offsets(connection, name, &partitions, LATEST).await?;
                    let timed = list_offsets(connection, name, &partitions, time.max(0)).await?;
                    let earlier = |(end, at): (i64, i64)| if at < 0 { end } else { at.min(end) };
                    ends.into_iter().zip(timed).map(earlier).collect()
                }
            };
            offsets.extend(partitions.into_iter().zip(found));
        }

        if let Some(noted) =
            noted.filter(|noted| is_new && noted.topic_id == topic_id.to_be_bytes())
        {
            for (offset, end) in offsets.values_mut().zip(&noted.offsets) {
                *offset = *end;
            }
        }

        let noted_id = noted.map(|noted| u128::from_be_bytes(noted.topic_id));
        let known = link.remote_position(name, 0);
        let known_id = known.map(|known| known.topic_id).or(noted_id);
        let is_another =
            !is_known && known_id.is_some_and(|id| known.is_some() || (id != 0 && id != topic_id));
        if is_another && known.is_some_and(|known| known.source.is_another_remote(source)) {
            tracing::info!(link = %link.name, topic = name, "link reads another cluster's topic from its start");
        } else if is_another {
            let topic = format!("remote topic {name}");
            link.counters.deleted(&topic);
            link.counters.lost_with(&topic, 0);
        }

        // Partition 0 comes last, because a position for partition 0 implies one for every
        // partition.
        for (&index, &offset) in offsets.iter().rev() {
            let position = RemotePosition {
                offset,
                epoch: NO_EPOCH,
                topic_id,
                source,
            };
            link.set_remote_position(name, index, position);
        }
        Ok(!offsets.is_empty())
    }

    async fn serve(mut self, retry_window: &mut RetryWindow) -> Result<Infallible, Failure> {
        let mut unanswered: BTreeSet<i32> = self.cluster.leaders.keys().copied().collect();
        for leader in &unanswered {
            self.fetch(*leader, 0)?;
        }

        loop {
            let (leader, response) = self.next_response().await?;
            // The lag is also reported before the copy, which may block the link.
            self.report_lag(leader, &response);

            self.memory
                .set(self.buffered_bytes() + record_bytes(&response));
            let has_advanced = self.take(leader, &response).await?;
            self.report_lag(leader, &response);
            drop(response);
            self.memory.set(self.buffered_bytes());

            if !has_advanced {
                self.link.remote.env.sleep(IDLE_PAUSE).await;
            }
            if unanswered.remove(&leader) && unanswered.is_empty() {
                retry_window.note_success();
                self.link.note_denial(None);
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

    /// Compares the positions with the ends in `response`.
    fn report_lag(&mut self, leader: i32, response: &FetchResponse) {
        let mut partitions = response
            .responses
            .iter()
            .flat_map(|topic| &topic.partitions);
        if response.error_code == 0 && partitions.all(|data| data.error_code == 0) {
            self.measured.insert(leader)
        } else {
            self.measured.remove(&leader)
        };

        for topic in &response.responses {
            let name = &self.cluster.name_of(topic);
            for data in topic.partitions.iter().filter(|data| data.error_code == 0) {
                let index = data.partition_index;
                let Some(position) = self.link.remote_position(name, index) else {
                    continue;
                };
                let lag = data.last_stable_offset.saturating_sub(position.offset);
                match u64::try_from(lag) {
                    Ok(lag @ 1..) => self.lags.insert((name.to_owned(), index), lag),
                    _ => self.lags.remove(&(name.to_owned(), index)),
                };
            }
        }

        let total = self
            .lags
            .values()
            .fold(0, |sum, lag| lag.saturating_add(sum));
        let is_known = self.measured.len() == self.cluster.leaders.len();
        self.link.inbound_lag(is_known.then_some(total));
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

                let position = self.take_partition(leader, name, data, before).await?;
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
                    link.counters.lost_with(&what(), 0);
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

        let spec = &link.remote.spec;
        let unprefixed = topic.strip_prefix(&spec.remote_prefix);
        let copier = Copier {
            link,
            topic,
            partition,
            local: LocalTopic::open(link, &local_name(link, topic)).await?,
            has_echoes: spec.out.iter().any(|name| Some(&**name) == unprefixed),
            has_ids: self.has_ids,
            position,
        };
        copier.copy(data).await
    }
}

// === impl Copier ===

impl Copier<'_> {
    async fn copy(mut self, data: &PartitionData) -> Result<RemotePosition, Failure> {
        for fetched in Committed::new(data) {
            let header = match fetched {
                Ok(Fetched::Hidden(header)) => header,
                Ok(Fetched::Records(header, batch)) => {
                    if let Err(error) = self.copy_batch(&header, &batch).await? {
                        self.pass_batch(&header, &error).await?;
                    }
                    header
                }
                Ok(Fetched::Corrupt(header, error)) => {
                    self.pass_batch(&header, &error).await?;
                    header
                }
                Err(error) => {
                    self.flush().await?;
                    let record = self.record_name(self.position.offset);
                    return Err(Failure::blocked(format!("{record}: {error}")));
                }
            };

            // A marker is the only record of its batch.
            let timestamp = header
                .attributes
                .is_control()
                .then_some(header.max_timestamp);
            self.advance(&header, header.next_offset().0, timestamp);
        }

        self.flush().await?;
        self.checked_position()
    }

    /// Returns the position for the link's checkpoint, if every copied record is durable here.
    fn checked_position(&self) -> Result<RemotePosition, Failure> {
        match self.local.unconfirmed {
            0 => Ok(self.position),
            count => Err(self.link.discard(&Violation::NotDurable(count))),
        }
    }

    /// Copies the records of one batch. The inner error means that the batch cannot be read.
    async fn copy_batch(
        &mut self,
        header: &BatchHeader,
        batch: &[u8],
    ) -> Result<Result<(), BatchError>, Failure> {
        let records = match records(batch, DECOMPRESSED_BYTES_MAX) {
            Ok(records) => records,
            Err(error) => return Ok(Err(error)),
        };

        // A decompressed batch may be far larger than the response, which is charged already.
        let mut memory = LinkMemory::new(&self.link.selection.node);
        memory.set(records.body_bytes().saturating_sub(batch.len()));
        charge_work(records.body_bytes()).await;

        for record in &records {
            let record = match record {
                Ok(record) => record,
                Err(error) => return Ok(Err(error)),
            };
            if record.offset.0 >= self.position.offset {
                self.copy_record(&record).await?;
            }
            self.advance(header, record.offset.next().0, Some(record.timestamp));
        }
        Ok(Ok(()))
    }

    async fn copy_record(&mut self, record: &RecordView<'_>) -> Result<(), Failure> {
        let mark = self.local.mark(record);
        let encoded = match mark.in_headers(record.headers.iter()) {
            Passed::OtherWay if self.has_echoes => return Ok(()),
            Passed::SameWay => Err(Unfit::Never(Skip::Loop)),
            Passed::Never | Passed::OtherWay => self.local.encode(record, &mark).await,
        };
        match encoded {
            Ok(encoded) => {
                while !self.link.pace.admit(encoded.size_bytes()) {
                    self.flush().await?;
                    self.link.pace.ready().await;
                }
                if self.local.is_full(&encoded) {
                    self.flush().await?;
                }
                self.local.push(self.partition, record, encoded);
            }
            Err(Unfit::Never(why)) => {
                let name = self.record_name(record.offset.0);
                self.link.skipped(why, 1, &name);
            }
            Err(Unfit::Invalid(why)) => self.block(record.offset.0, 1, why).await?,
            Err(Unfit::Interrupted) => return Err(Failure::retry("the node is stopping")),
        }
        Ok(())
    }

    async fn pass_batch(
        &mut self,
        header: &BatchHeader,
        error: &BatchError,
    ) -> Result<(), Failure> {
        let first = self.position.offset.max(header.base_offset.0);
        match u64::try_from(header.next_offset().0.saturating_sub(first)) {
            Ok(count @ 1..) => self.block(first, count, error.to_string()).await,
            _ => Err(Failure::blocked(format!(
                "{}: {error}",
                self.record_name(first)
            ))),
        }
    }

    /// Blocks the link at `count` records from `offset`, unless the operator has skipped these
    /// records.
    async fn block(&mut self, offset: i64, count: u64, why: String) -> Result<(), Failure> {
        self.flush().await?;
        let name = self.record_name(offset);
        if !self.link.take_skip(&name) {
            return Err(Failure::blocked_at(name, why));
        }
        self.link.skipped(Skip::Operator, count, &name);
        Ok(())
    }

    /// Moves the position forward to `offset`. `timestamp` belongs to the record before `offset`,
    /// if known.
    fn advance(&mut self, header: &BatchHeader, offset: i64, timestamp: Option<TimestampMs>) {
        if offset > self.position.offset {
            self.position.offset = offset;
            self.position.epoch = if self.has_ids {
                header.leader_epoch.0.max(NO_EPOCH)
            } else {
                timestamp.map_or(NO_EPOCH, fingerprint::of)
            };
        }
    }

    async fn flush(&mut self) -> Result<(), Failure> {
        self.local.flush().await?;
        let position = self.checked_position()?;
        if let Some(before) = self.link.remote_position(self.topic, self.partition) {
            self.link
                .inbound_passed(position.offset.abs_diff(before.offset));
        }
        self.link
            .set_remote_position(self.topic, self.partition, position);
        Ok(())
    }

    fn record_name(&self, offset: i64) -> String {
        format!(
            "remote partition {}-{} offset {offset}",
            self.topic, self.partition
        )
    }
}
