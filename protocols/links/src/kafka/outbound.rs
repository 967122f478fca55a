//! Sends the outbox's records to the remote's partitions, as an idempotent producer with
//! `acks=all`.

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    sync::Arc,
    time::Duration,
};

use kafka_protocol::{
    ResponseError,
    messages::{
        InitProducerIdRequest, ProduceRequest, ProduceResponse,
        produce_request::{PartitionProduceData, TopicProduceData},
        produce_response::PartitionProduceResponse,
    },
};
use mainstem_env::{BoxFuture, charge_work};
use mainstem_record::{Codec, ProducerEpoch, ProducerId, partition_for_key};

use super::{
    RetryWindow, TRANSIT_LOOK, accepted,
    cluster::Cluster,
    compaction,
    connection::{Connection, SILENCE_MAX},
    described, epochs, local_name,
    queue::{CODECS, IN_FLIGHT_MAX, PartitionQueue, record_of},
    resting::{RestingTopics, rest_is_over},
    topic_name,
};
use crate::{
    condition::Transit, failure::Failure, metrics::Skip, outbox::Outgoing, running::Running,
    spec::OnReject,
};

/// The bounds on a request's size before compression. Requests begin small and grow to the bytes
/// that the line carries in [`QUICK`], so that a slow line makes progress between two disconnects.
const REQUEST_BYTES_MIN: usize = 32 << 10;
const REQUEST_BYTES_MAX: usize = 512 << 10;
const QUICK: Duration = Duration::from_secs(2);
/// The least time between two requests that are not full.
const LINGER: Duration = Duration::from_millis(5);
const PRODUCE_TIMEOUT_MS: i32 = SILENCE_MAX.as_millis() as i32 * 3 / 4;
const TAKE_MAX: usize = 4096;
/// The first version of Produce that takes zstd.
const ZSTD_FROM: i16 = 7;

/// The index of a remote topic in [`Producer::names`], and a partition of that topic.
type RemotePartition = (usize, i32);

/// The ready partitions, each with the sequence of its oldest record, and the total of the waiting
/// bytes.
type Ready = (Vec<(u64, RemotePartition)>, usize);

struct Producer<'a> {
    link: &'a Running,
    id: (ProducerId, ProducerEpoch),
    /// The highest epoch of any queue. `reserved_epoch` is the highest that is known to be
    /// reserved.
    highest_epoch: ProducerEpoch,
    reserved_epoch: ProducerEpoch,
    codec: Codec,
    /// The remote topics.
    names: Vec<String>,
    /// The index in `names` for each local topic.
    places: BTreeMap<String, usize>,
    queues: BTreeMap<RemotePartition, PartitionQueue>,
    resting: RestingTopics<'a>,
}

/// A request in flight.
struct InFlightRequest {
    batches: Vec<(RemotePartition, ProducerEpoch)>,
    /// The outbox's sequence of the request's oldest record.
    sequence: u64,
    bytes: usize,
    at: Duration,
}

struct Session {
    cluster: Cluster,
    /// The leaders of each topic of [`Producer::names`]. A resting topic has none.
    leaders: Vec<Vec<i32>>,
    in_flight: BTreeMap<i32, VecDeque<InFlightRequest>>,
    request_bytes: usize,
    linger: Option<BoxFuture<'static, ()>>,
}

enum Event {
    Response(i32, ProduceResponse),
    Records(Vec<Arc<Outgoing>>),
    Lingered,
    /// A large request is still in flight, and a progress report is due.
    InTransit,
    /// The requests are written, and nothing else has happened.
    Idle,
}

/// Sends records until a lasting failure. Calls `opened` once the remote has accepted the producer.
pub(super) async fn run(
    link: &Running,
    opened: impl FnOnce(Option<&str>),
) -> Result<Infallible, Failure> {
    let remote = &link.remote;
    let mut known = Vec::new();
    let mut resting = RestingTopics::new(link, &remote.spec.out);
    let mut cluster = resting.open(&mut known).await?;
    let fresh = producer_id(&mut cluster).await?;
    let id = Box::pin(epochs::begin(link, cluster.source, fresh)).await?;
    let mut producer = Producer::new(link, id, &cluster, resting);
    opened(Some(&cluster.control.address));

    let mut retry_window = RetryWindow::new(&remote.env);
    let mut next = Ok(cluster);
    loop {
        let Err(failure) = match next {
            Ok(cluster) => producer.serve(cluster, &mut retry_window).await,
            Err(failure) => Err(failure),
        };

        link.note_transit(None);
        // A reservation that has failed may not be durable.
        if producer.reserved_epoch < producer.highest_epoch {
            return Err(failure);
        }

        if !producer.resting.admit(&failure) {
            retry_window.wait_to_retry(failure).await?;
        }
        producer
            .queues
            .values_mut()
            .for_each(PartitionQueue::rewind);
        next = producer.resting.open(&mut known).await;
    }
}

pub(super) async fn producer_id(
    cluster: &mut Cluster,
) -> Result<(ProducerId, ProducerEpoch), Failure> {
    /// The most retries. A broker that has just started fetches producer ids on demand.
    const LOOKS: u32 = 20;
    const LOOK_EVERY: Duration = Duration::from_millis(250);

    let request = InitProducerIdRequest::default()
        .with_transactional_id(None)
        .with_transaction_timeout_ms(i32::MAX);
    if cluster.control.version::<InitProducerIdRequest>().is_err() {
        return Err(Failure::blocked(format!(
            "--out needs an idempotent producer, but {} does not support InitProducerId",
            cluster.control.address
        )));
    }

    let mut response = cluster.control.call(&request).await?;
    for _ in 0..LOOKS {
        if response.error_code != ResponseError::CoordinatorLoadInProgress.code() {
            break;
        }
        cluster.env.sleep(LOOK_EVERY).await;
        response = cluster.control.call(&request).await?;
    }

    let what = match ResponseError::try_from_code(response.error_code) {
        Some(ResponseError::ClusterAuthorizationFailed) => {
            "failed to get a producer id; an idempotent producer needs Write on a topic, or before \
             Kafka 2.8 IdempotentWrite on the cluster"
        }
        _ => "failed to get a producer id, which --out needs as an idempotent producer",
    };
    accepted(&what, response.error_code, None)?;

    let id = response.producer_id.0;
    let epoch = response.producer_epoch;
    if id >= 0 && epoch >= 0 {
        Ok((ProducerId(id), ProducerEpoch(epoch)))
    } else {
        Err(Failure::retry("the remote gave an invalid producer id"))
    }
}

// === impl Session ===

impl Session {
    /// Returns the transfer of the oldest record in flight, if that record's request is large.
    fn transit(&self) -> Option<Transit> {
        let (leader, sent) = self
            .in_flight
            .iter()
            .filter_map(|(leader, sent)| Some((leader, sent.front()?)))
            .min_by_key(|(_, sent)| sent.sequence)?;
        Some(Transit {
            sequence: sent.sequence,
            began_at: sent.at,
            ends_by: self.cluster.leaders.get(leader)?.transit_end()?,
        })
    }
}

// === impl Producer ===

impl<'a> Producer<'a> {
    fn new(
        link: &'a Running,
        id: (ProducerId, ProducerEpoch),
        cluster: &Cluster,
        resting: RestingTopics<'a>,
    ) -> Self {
        let names: Vec<String> = resting.all.iter().cloned().collect();
        let local = |name: &String| local_name(link, name);
        let mut versions = cluster
            .leaders
            .values()
            .map(Connection::version::<ProduceRequest>);
        let takes_zstd = versions.all(|version| version.is_ok_and(|version| version >= ZSTD_FROM));
        Self {
            link,
            id,
            highest_epoch: id.1,
            reserved_epoch: id.1,
            codec: if takes_zstd { Codec::Zstd } else { Codec::Gzip },
            places: names.iter().map(local).zip(0..).collect(),
            names,
            queues: BTreeMap::new(),
            resting,
        }
    }

    async fn serve(
        &mut self,
        cluster: Cluster,
        retry_window: &mut RetryWindow,
    ) -> Result<Infallible, Failure> {
        let leaders_of = |name| Some(cluster.topics.get(name)?.leaders.clone());
        let mut session = Session {
            leaders: self
                .names
                .iter()
                .map(|name| leaders_of(name).unwrap_or_default())
                .collect(),
            in_flight: BTreeMap::new(),
            cluster,
            request_bytes: REQUEST_BYTES_MIN,
            linger: None,
        };

        let mut stranded = Vec::new();
        for ((place, _), queue) in &mut self.queues {
            if session.leaders[*place].is_empty() {
                stranded.extend(queue.drain()?);
                self.highest_epoch = self.highest_epoch.max(queue.epoch);
            }
        }
        stranded.sort_unstable_by_key(|outgoing| outgoing.sequence);
        self.enqueue(&session, stranded)?;

        loop {
            if retry_window.is_failing() && !self.queues.values().any(PartitionQueue::is_behind) {
                retry_window.note_success();
            }
            if self.reserved_epoch < self.highest_epoch {
                Box::pin(epochs::reserve(self.link, self.id.0, self.highest_epoch)).await?;
                self.reserved_epoch = self.highest_epoch;
            }

            self.link.ownership.check().await?;
            let sent_bytes = self.send(&mut session)?;
            charge_work(sent_bytes).await;
            let has_work = sent_bytes > 0 || self.queue_to_seal(&session).is_some();
            let transit = session.transit();
            self.link.note_transit(transit);

            let env = &self.link.remote.env;
            let linger = async {
                match &mut session.linger {
                    Some(timer) => timer.await,
                    None => std::future::pending().await,
                }
            };
            let rest = self.resting.time_left();
            let event = tokio::select! {
                biased;
                () = async { env.sleep(rest.unwrap_or_default()).await }, if rest.is_some() => Err(rest_is_over()),
                next = session.cluster.next::<ProduceRequest>() => {
                    next.map(|(leader, response)| Event::Response(leader, response))
                }
                () = linger => Ok(Event::Lingered),
                records = self.link.outbox.take(TAKE_MAX) => records.map(Event::Records),
                () = tokio::task::yield_now(), if has_work => Ok(Event::Idle),
                () = async { env.sleep(TRANSIT_LOOK).await }, if transit.is_some() => Ok(Event::InTransit),
            };

            match event? {
                Event::Response(leader, response) => {
                    self.settle(&mut session, leader, &response)?
                }
                Event::Records(mut records) => {
                    if records.iter().any(|record| record_of(record).is_outdated) {
                        Box::pin(self.withhold_outdated(&mut session, &mut records)).await;
                    }
                    self.enqueue(&session, records)?;
                }
                Event::Lingered => session.linger = None,
                Event::InTransit => {}
                Event::Idle => {
                    let codec = self.codec;
                    if sent_bytes == 0
                        && let Some(queue) = self.queue_to_seal(&session)
                    {
                        queue.seal(REQUEST_BYTES_MAX, codec)?;
                        charge_work(REQUEST_BYTES_MAX).await;
                    }
                }
            }
        }
    }

    /// Returns a queue whose next batch can be compressed while the window is full, so that the
    /// batch is ready to send.
    fn queue_to_seal(&mut self, session: &Session) -> Option<&mut PartitionQueue> {
        if session.request_bytes < REQUEST_BYTES_MAX {
            return None;
        }
        self.queues
            .values_mut()
            .find(|queue| queue.may_seal_ahead(REQUEST_BYTES_MAX))
    }

    /// Sets the outdated records of compacted topics aside again, and takes them out of `records`.
    async fn withhold_outdated(&self, session: &mut Session, records: &mut Vec<Arc<Outgoing>>) {
        let mut outdated = BTreeMap::<usize, Vec<u64>>::new();
        for record in records.iter().filter(|one| record_of(one).is_outdated) {
            if let Some(place) = self.places.get(&*record.source.topic) {
                outdated.entry(*place).or_default().push(record.sequence);
            }
        }

        let link = self.link;
        let address = &session.cluster.control.address;
        for (place, sequences) in outdated {
            let topic = &self.names[place];
            if let Some(reason) = compaction::obstacle(&link.remote, address, topic).await {
                link.outbox.reject(&sequences, &reason);
            }
        }
        records.retain(|record| link.outbox.is_pending(record.sequence));
    }

    /// Assigns records to remote partitions. Records without a key stay in the order of the local
    /// partition. The records of a resting topic are set aside.
    fn enqueue(&mut self, session: &Session, records: Vec<Arc<Outgoing>>) -> Result<(), Failure> {
        let mut rejected = BTreeMap::<usize, Vec<u64>>::new();
        for outgoing in records {
            let source = &outgoing.source;
            let place = self.places.get(&*source.topic);
            let unnamed = || Failure::blocked(format!("the link does not name {}", source.topic));
            let place = *place.ok_or_else(unnamed)?;
            let count = session.leaders[place].len() as i32;
            if count == 0 {
                rejected.entry(place).or_default().push(outgoing.sequence);
                continue;
            }

            let partition = match &record_of(&outgoing).key {
                Some(key) => partition_for_key(key, count).0,
                None => source.partition.index.0 % count,
            };
            let queue = self.queues.entry((place, partition));
            queue
                .or_insert_with(|| PartitionQueue::new(self.id.0, self.id.1))
                .push(outgoing);
        }

        for (place, sequences) in rejected {
            let failure = self.resting.failure_of(&self.names[place]);
            let reason = failure.map(|failure| failure.reason.to_string());
            self.link
                .outbox
                .reject(&sequences, &reason.unwrap_or_default());
        }
        Ok(())
    }

    /// Enqueues a request to each leader that has room. Returns the number of encoded bytes.
    fn send(&mut self, session: &mut Session) -> Result<usize, Failure> {
        let env = &self.link.remote.env;
        let mut sent_bytes = 0;
        let mut has_sent_part = false;
        for (leader, (mut keys, bytes)) in self.ready(session)? {
            let is_full = bytes >= session.request_bytes;
            if is_full || session.linger.is_none() {
                has_sent_part |= !is_full;
                // The oldest records go first, so that no partition starves.
                keys.sort_unstable();
                sent_bytes += self.request(session, leader, &keys)?;
            }
        }
        if has_sent_part {
            session.linger = Some(env.sleep(LINGER));
        }
        Ok(sent_bytes)
    }

    /// Returns the ready partitions of each leader whose window has room.
    fn ready(&self, session: &Session) -> Result<BTreeMap<i32, Ready>, Failure> {
        let mut ready = BTreeMap::<i32, Ready>::new();
        let now = self.link.remote.env.now();
        for (&(place, partition), queue) in &self.queues {
            let Some((sequence, bytes)) = queue.ready(now) else {
                continue;
            };
            let leader = session.leaders[place].get(partition as usize);
            let gone = || Failure::retry(format!("{} is gone", self.name(place, partition)));
            let leader = *leader.ok_or_else(gone)?;
            if session.in_flight.get(&leader).map_or(0, VecDeque::len) < IN_FLIGHT_MAX {
                let (keys, total) = ready.entry(leader).or_default();
                keys.push((sequence, (place, partition)));
                *total += bytes;
            }
        }
        Ok(ready)
    }

    fn request(
        &mut self,
        session: &mut Session,
        leader: i32,
        keys: &[(u64, RemotePartition)],
    ) -> Result<usize, Failure> {
        let mut topics = BTreeMap::<_, Vec<_>>::new();
        let mut batches = Vec::new();
        let mut bytes = 0;
        for (_, key) in keys {
            let Some(queue) = self.queues.get_mut(key) else {
                continue;
            };
            batches.push((*key, queue.epoch));
            let batch = queue.send(session.request_bytes, self.codec)?;
            let data = PartitionProduceData::default()
                .with_index(key.1)
                .with_records(Some(batch.encoded.clone()));
            topics.entry(key.0).or_default().push(data);
            bytes += batch.bytes;
            if bytes >= session.request_bytes {
                break;
            }
        }

        let topics = topics.into_iter().map(|(place, partitions)| {
            TopicProduceData::default()
                .with_name(topic_name(&self.names[place]))
                .with_partition_data(partitions)
        });
        let request = ProduceRequest::default()
            .with_transactional_id(None)
            .with_acks(-1)
            .with_timeout_ms(PRODUCE_TIMEOUT_MS)
            .with_topic_data(topics.collect());
        session.cluster.leader(leader)?.send(&request)?;

        let at = self.link.remote.env.now();
        let in_flight = session.in_flight.entry(leader).or_default();
        let sequence = keys.first().map_or(u64::MAX, |(sequence, _)| *sequence);
        in_flight.push_back(InFlightRequest {
            batches,
            sequence,
            bytes,
            at,
        });
        Ok(bytes)
    }

    /// Confirms every batch that the response acknowledges, and then returns the response's first
    /// error.
    fn settle(
        &mut self,
        session: &mut Session,
        leader: i32,
        response: &ProduceResponse,
    ) -> Result<(), Failure> {
        let connection = session.cluster.leader(leader)?;
        connection.throttled(response.throttle_time_ms);

        let in_flight = session.in_flight.entry(leader).or_default();
        let sent = in_flight
            .pop_front()
            .ok_or_else(|| Failure::retry("unexpected Produce response"))?;
        let took = self.link.remote.env.now().saturating_sub(sent.at);
        if took < QUICK {
            let fits = (sent.bytes as f64 * QUICK.div_duration_f64(took)) as usize;
            session.request_bytes = REQUEST_BYTES_MAX.min(fits.max(session.request_bytes * 2));
        }

        let mut results = BTreeMap::new();
        for topic in &response.responses {
            for result in &topic.partition_responses {
                results.insert((topic.name.0.as_str(), result.index), result);
            }
        }

        let mut outcome = Ok(());
        for (key, epoch) in sent.batches {
            let result = results.get(&(self.names[key.0].as_str(), key.1)).copied();
            let settled = match result {
                Some(result) => self.settle_batch(key, epoch, result),
                None => Err(Failure::retry(format!(
                    "no result for {}",
                    self.name(key.0, key.1)
                ))),
            };
            outcome = outcome.and(settled);
        }
        outcome
    }

    fn settle_batch(
        &mut self,
        key: RemotePartition,
        epoch: ProducerEpoch,
        result: &PartitionProduceResponse,
    ) -> Result<(), Failure> {
        use ResponseError::{
            DuplicateSequenceNumber, InvalidRecord, InvalidTimestamp, MessageTooLarge,
            RecordListTooLarge, TopicAuthorizationFailed, UnsupportedCompressionType,
            UnsupportedForMessageFormat,
        };

        let error = ResponseError::try_from_code(result.error_code);
        let link = self.link;
        let message = result.error_message.as_ref();
        let name = error.map(|_| self.name(key.0, key.1)).unwrap_or_default();
        // A batch of an earlier epoch followed a rejected batch, so the records are already waiting
        // again.
        let Some(queue) = self
            .queues
            .get_mut(&key)
            .filter(|queue| queue.epoch == epoch)
        else {
            return Ok(());
        };

        let outbox = &link.outbox;
        let why = || format!("{name}: {}", described(result.error_code, message));
        let codec = queue.oldest().map_or(Codec::None, |batch| batch.codec);
        let mut rejected = Vec::new();
        match error {
            None | Some(DuplicateSequenceNumber) => {
                let records = queue.acknowledged(link.remote.env.now());
                outbox.confirm(records.iter().map(|outgoing| outgoing.sequence));
            }
            // Event Hubs rejects a codec with the second of these errors.
            Some(UnsupportedCompressionType | UnsupportedForMessageFormat)
                if codec != Codec::None =>
            {
                if codec == self.codec {
                    let mut later = CODECS.into_iter().skip_while(|tried| *tried != codec);
                    self.codec = later.nth(1).unwrap_or(Codec::None);
                }
                queue.unseal()?;
            }
            Some(TopicAuthorizationFailed) if link.on_reject() != OnReject::Block => {
                rejected.extend(
                    queue
                        .oldest()
                        .into_iter()
                        .flat_map(|batch| batch.records.clone()),
                );
                queue.unseal()?;
            }
            Some(
                code @ (MessageTooLarge | RecordListTooLarge | InvalidRecord | InvalidTimestamp),
            ) => {
                let flaw = match code {
                    MessageTooLarge | RecordListTooLarge => Skip::TooLarge,
                    _ => Skip::Invalid,
                };
                match (queue.rejected()?, link.on_reject()) {
                    (None, _) => {}
                    (Some(outgoing), OnReject::Block) => {
                        return Err(Failure::blocked_at(&outgoing.source, why()));
                    }
                    (Some(outgoing), OnReject::SetAside) => rejected.push(outgoing),
                    (Some(outgoing), OnReject::Continue) => {
                        outbox.reject_unfit(outgoing.sequence, flaw, &why());
                        queue.retain(|outgoing| outbox.is_pending(outgoing.sequence));
                    }
                }
            }
            Some(_) => accepted(&name, result.error_code, message)?,
        }

        if !rejected.is_empty() {
            let sequences: Vec<_> = rejected.iter().map(|outgoing| outgoing.sequence).collect();
            outbox.reject(&sequences, &why());
            queue.retain(|outgoing| outbox.is_pending(outgoing.sequence));
        }
        self.highest_epoch = self.highest_epoch.max(queue.epoch);
        Ok(())
    }

    fn name(&self, place: usize, partition: i32) -> String {
        format!("remote partition {}-{partition}", self.names[place])
    }
}
