//! Share sessions at a gateway. The client's session ends at the gateway, which has a separate
//! session with each leader, on a dedicated channel. So the leaders release the client's records
//! when the client disconnects.
//!
//! Acknowledgements go to all leaders at once. For records, the leaders are asked in turn and
//! without a wait, until one has records. So the limits hold, and no lock runs while another leader
//! is slow. If no leader has records, each gets a **probe**: a fetch of no records, which is
//! answered when records are available or when the next request follows.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::poll_fn,
    pin::pin,
    sync::Arc,
    task::Poll,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use kafka_protocol::messages::ApiKey;
use mainstem_broker_kafka::{
    Channel, ErrorCode, LoginRights, ShareLimits, ShareRequest, ShareResponse, ShareSession,
    TopicRef, Traffic, op,
};
use mainstem_env::BoxFuture;
use mainstem_record::{BrokerId, PartitionId};

use super::{Job, upstream};
use crate::{
    api,
    connection::{End, Served},
    context::Call,
    handlers::share::{read, respond},
    record_memory::RecordMemory,
    share::{RENEWALS_FROM, decode_response, encode_fetch},
};

/// The most bytes that are requested from a leader at once. The memory is reserved before the
/// response's size is known.
const BYTES_MAX: i32 = 1 << 20;
/// The longest wait for the next bytes of a leader's response, which is longer than the leader waits
/// for the coordinator and for another broker.
const ANSWER_LIMIT: Duration = Duration::from_secs(15);
/// The pause before a response that has only errors, since clients ask again at once.
const FAILURE_PAUSE: Duration = Duration::from_millis(100);

/// The sessions of a connection, by group id and member id.
pub(super) type Sessions = BTreeMap<(Arc<str>, Arc<str>), Session>;

#[derive(Default)]
pub(super) struct Session {
    client: ShareSession,
    leaders: BTreeMap<BrokerId, Leader>,
}

/// The gateway's session with one broker.
struct Leader {
    channel: Arc<Channel>,
    /// The rights with which the broker serves the channel.
    rights: Option<Arc<LoginRights>>,
    user_id: Option<i64>,
    epoch: i32,
    partitions: BTreeSet<PartitionId>,
    /// The response to a probe, which precedes the next response.
    probe: Option<BoxFuture<'static, Option<Bytes>>>,
}

/// One request of the client.
struct Relay<'a> {
    job: &'a Job<'a>,
    request: &'a ShareRequest,
    /// The partitions that are fetched and have not failed.
    wanted: Vec<PartitionId>,
    response: ShareResponse,
    memory: &'a mut RecordMemory,
}

/// The result of one part of a request.
struct Reply {
    broker: BrokerId,
    /// The part's partitions, each with whether the part acknowledges records there.
    named: Vec<(PartitionId, bool)>,
    is_fetch: bool,
    /// After an error the gateway has no session with that broker.
    result: Result<(Leader, ShareResponse), ErrorCode>,
}

/// Parts of a request, in the order in which their leaders are asked.
type Parts = Vec<(BrokerId, ShareRequest)>;

pub(crate) fn serve<'a>(job: &'a Job<'a>, body: Bytes) -> BoxFuture<'a, Result<Served, End>> {
    Box::pin(async move {
        let call = job.call;
        let request = read(job.call, &body)?;
        let mut memory = call.context.responses.response();
        let result = {
            let work = pin!(relay(job, &request, &mut memory));
            call.throttle.timed(&job.context.env, work).await
        };
        Ok(respond(call, job.correlation, &request, result, memory).await)
    })
}

async fn relay(
    job: &Job<'_>,
    request: &ShareRequest,
    memory: &mut RecordMemory,
) -> Result<ShareResponse, ErrorCode> {
    let settings = job.call.broker().shares().check(job.call.caller, request)?;

    let key = (request.group.clone(), request.member.clone());
    let mut sessions = job.upstreams.shares.lock().await;
    if request.epoch == ShareSession::OPEN {
        if sessions.len() >= ShareSession::PER_CONNECTION_MAX && !sessions.contains_key(&key) {
            return Err(ErrorCode::ShareSessionLimitReached);
        }
        sessions.entry(key.clone()).or_default().client = ShareSession::default();
    }
    let session = sessions
        .get_mut(&key)
        .ok_or(ErrorCode::ShareSessionNotFound)?;
    session.client.advance(request)?;

    let named = request.partitions.keys();
    let mut relay = Relay {
        job,
        request,
        memory,
        wanted: session.client.wanted(),
        response: ShareResponse {
            lock_ms: settings.lock_ms,
            partitions: named.map(|id| (*id, Default::default())).collect(),
        },
    };
    let relayed = relay.run(session).await;

    // A client that gets an error here opens a new session.
    if request.epoch == ShareSession::CLOSE || relayed.is_err() {
        sessions.remove(&key);
    }
    relayed.map(|()| relay.response)
}

/// Sends a part to its leader, in the `known` session or in a new one.
async fn ask(
    job: &Job<'_>,
    broker: BrokerId,
    known: Option<Leader>,
    part: ShareRequest,
    wanted: &BTreeSet<PartitionId>,
) -> Reply {
    let call = job.call;
    let lost = ErrorCode::NotLeaderOrFollower;
    let named: Vec<_> = part
        .partitions
        .iter()
        .map(|(id, all)| (*id, !all.is_empty()))
        .collect();
    let is_fetch = part.limits().is_some();
    let needs_session = named.iter().any(|entry| entry.1) || part.epoch == ShareSession::CLOSE;

    let sending = async move {
        // After a login with other rights, the session moves to a new channel before the old
        // channel closes.
        let (mut leader, old) =
            match known.filter(|session| !session.channel.ending().is_cancelled()) {
                Some(leader)
                    if leader.rights == call.caller.login_rights
                        && leader.user_id == call.caller.user_id =>
                {
                    (leader, None)
                }
                // The member's records were released when the last session ended.
                None if needs_session => return Err(lost),
                old => {
                    let channel = job.upstreams.open(call, broker, Traffic::Records).await;
                    let leader = Leader {
                        channel: channel.ok_or(lost)?,
                        rights: call.caller.login_rights.clone(),
                        user_id: call.caller.user_id,
                        epoch: old
                            .as_ref()
                            .map_or(ShareSession::OPEN, |session| session.epoch),
                        partitions: old
                            .iter()
                            .flat_map(|session| session.partitions.clone())
                            .collect(),
                        probe: None,
                    };
                    (leader, old)
                }
            };
        let channel = leader.send(call, part, wanted).await.ok_or(lost)?;
        Ok((leader, channel, old))
    };

    let exchange = async {
        let env = &job.context.env;
        let sent = env.timeout(ANSWER_LIMIT, Box::pin(sending)).await;
        let (leader, channel, _old) = sent.map_err(|_| lost)??;
        let frame = upstream::receive_while_moving(env, &channel, ANSWER_LIMIT).await;
        let response = decode_response(&frame.ok_or(lost)?).map_err(|_| lost)??;
        Ok((leader, response))
    };

    Reply {
        broker,
        named,
        is_fetch,
        result: Box::pin(exchange).await,
    }
}

// === impl Relay ===

impl Relay<'_> {
    async fn run(&mut self, session: &mut Session) -> Result<(), ErrorCode> {
        let call = self.job.call;
        let env = &self.job.context.env;
        let limits = self.request.limits().unwrap_or_default();
        let wait = Duration::from_millis(u64::try_from(limits.wait_ms).unwrap_or(0));
        let deadline = env.now() + wait;
        let mut first = limits;
        if limits.bytes_min > 1 && !wait.is_zero() {
            first.records_max = 0;
        }

        let mut parts = self.split(session, true);
        if parts.len() > 1 {
            self.acknowledge(session, parts).await;
            if self.request.limits().is_none() {
                return Ok(());
            }
            parts = self.split(session, false);
        }

        let mut has_records = self.pass(session, parts, first).await?;
        loop {
            let left = deadline.saturating_sub(env.now());
            if has_records || left.is_zero() || limits.records_max <= 0 {
                return Ok(());
            }

            if !self.probe(session, limits, left).await {
                env.sleep(left.min(FAILURE_PAUSE)).await;
            }
            if call.drain.is_cancelled() || self.wanted.is_empty() {
                return Ok(());
            }

            let count = self.wanted.len();
            let parts = self.split(session, false);
            has_records = self.pass(session, parts, limits).await?;
            if self.wanted.len() < count {
                return Ok(());
            }
        }
    }

    /// The broker that leads a partition which the caller may read.
    fn leader_of(&self, id: PartitionId) -> Result<BrokerId, ErrorCode> {
        let broker = self.job.call.broker();
        let topic = TopicRef::Id(id.topic);
        self.job.call.rights().topic(op::Read, topic)?;
        broker.find_topic(&topic)?;
        let placement = broker
            .placement(&topic, id.index)
            .ok_or(ErrorCode::UnknownTopicOrPartition)?;
        placement.leader.ok_or(ErrorCode::NotLeaderOrFollower)
    }

    /// Splits the wanted partitions by leader, and with `is_first` the acknowledgements too. The
    /// leaders take turns to go first, as the partitions do.
    fn split(&mut self, session: &Session, is_first: bool) -> Parts {
        let request = self.request;
        let mut parts = Parts::new();
        let part = || ShareRequest {
            group: request.group.clone(),
            member: request.member.clone(),
            is_renewal: request.is_renewal,
            ..ShareRequest::default()
        };

        let acknowledged = request
            .partitions
            .iter()
            .filter(|entry| is_first && !entry.1.is_empty());
        let mut all: Vec<_> = if request.limits().is_some() {
            self.wanted.iter().map(|id| (*id, Vec::new())).collect()
        } else {
            Vec::new()
        };
        all.extend(acknowledged.map(|(id, all)| (*id, all.clone())));

        for (id, acknowledgements) in all {
            match self.leader_of(id) {
                Ok(leader) => {
                    let known = parts.iter().position(|entry| entry.0 == leader);
                    let at = known.unwrap_or_else(|| {
                        parts.push((leader, part()));
                        parts.len() - 1
                    });
                    parts[at].1.partitions.insert(id, acknowledgements);
                }
                Err(code) => self.fail(id, !acknowledgements.is_empty(), code),
            }
        }
        self.drop_failed();

        if request.epoch == ShareSession::CLOSE {
            for leader in session.leaders.keys() {
                if parts.iter().all(|entry| entry.0 != *leader) {
                    parts.push((*leader, part()));
                }
            }
            parts
                .iter_mut()
                .for_each(|entry| entry.1.epoch = ShareSession::CLOSE);
        }
        parts
    }

    fn fail(&mut self, id: PartitionId, is_acknowledged: bool, code: ErrorCode) {
        let outcome = self.response.partitions.entry(id).or_default();
        if is_acknowledged {
            outcome.acknowledge_error = Some(code);
        } else {
            outcome.error = Some(code);
        }
    }

    fn drop_failed(&mut self) {
        let outcomes = &self.response.partitions;
        self.wanted.retain(|id| {
            outcomes
                .get(id)
                .is_none_or(|outcome| outcome.error.is_none())
        });
    }

    /// Sends the acknowledgements of all parts, or closes their sessions, and fetches nothing.
    async fn acknowledge(&mut self, session: &mut Session, parts: Parts) {
        let wanted: BTreeSet<_> = self.wanted.iter().copied().collect();
        let mut asked = Vec::new();
        for (broker, mut part) in parts {
            part.partitions.retain(|_, all| !all.is_empty());
            part.fetch = Some(ShareLimits::default());
            if !part.partitions.is_empty() || part.epoch == ShareSession::CLOSE {
                let known = session.leaders.remove(&broker);
                asked.push(ask(self.job, broker, known, part, &wanted));
            }
        }
        for reply in join_all(asked).await {
            self.merge(session, reply);
        }
    }

    /// Asks the leaders in turn until one returns records. Returns whether any leader did.
    async fn pass(
        &mut self,
        session: &mut Session,
        parts: Parts,
        mut limits: ShareLimits,
    ) -> Result<bool, ErrorCode> {
        (limits.wait_ms, limits.bytes_min) = (0, 0);
        limits.bytes_max = limits.bytes_max.min(BYTES_MAX);
        let call = self.job.call;
        if limits.records_max > 0 && limits.bytes_max > 0 {
            let bytes = limits.bytes_max.unsigned_abs() as usize;
            let pool = &call.context.responses;
            match pool.reserve(self.memory, bytes, call.drain).await {
                // The leaders still get the acknowledgements.
                0 => limits.records_max = 0,
                granted => limits.bytes_max = granted as i32,
            }
        }

        let wanted: BTreeSet<_> = self.wanted.iter().copied().collect();
        let mut is_full = false;
        for (broker, mut part) in parts {
            part.fetch = Some(limits);
            let known = session.leaders.remove(&broker);
            let reply = ask(self.job, broker, known, part, &wanted).await;
            is_full |= matches!(reply.result, Err(ErrorCode::ShareSessionLimitReached));
            self.merge(session, reply);
            if self
                .response
                .partitions
                .values()
                .any(|outcome| !outcome.batches.is_empty())
            {
                return Ok(true);
            }
        }

        self.memory.release();
        self.drop_failed();
        // If other leaders remain, the client's session continues, because it may hold records of
        // those leaders.
        if is_full && session.leaders.is_empty() {
            Err(ErrorCode::ShareSessionLimitReached)
        } else {
            Ok(false)
        }
    }

    fn merge(&mut self, session: &mut Session, reply: Reply) {
        let Ok((leader, response)) = reply.result else {
            for (id, is_acknowledged) in reply.named {
                self.fail(id, is_acknowledged, ErrorCode::NotLeaderOrFollower);
                if reply.is_fetch {
                    self.fail(id, false, ErrorCode::NotLeaderOrFollower);
                }
            }
            return;
        };
        session.leaders.insert(reply.broker, leader);
        self.response.lock_ms = response.lock_ms;
        for (id, outcome) in response.partitions {
            let merged = self.response.partitions.entry(id).or_default();
            let earlier = std::mem::replace(merged, outcome).acknowledge_error;
            merged.acknowledge_error = merged.acknowledge_error.or(earlier);
        }
    }

    /// Waits until a leader has records, but at most for `wait`. Returns false if there is no
    /// leader to ask.
    async fn probe(
        &mut self,
        session: &mut Session,
        mut limits: ShareLimits,
        wait: Duration,
    ) -> bool {
        limits.wait_ms = i32::try_from(wait.as_millis() + 1).unwrap_or(i32::MAX);
        limits.records_max = 0;
        let wanted: BTreeSet<_> = self.wanted.iter().copied().collect();

        let mut asked = Vec::new();
        for (broker, mut part) in self.split(session, false) {
            let Some(leader) = session.leaders.get_mut(&broker) else {
                continue;
            };
            asked.push(broker);
            part.fetch = Some(limits);
            let channel = leader.send(self.job.call, part, &wanted).await;
            leader.probe = Some(Box::pin(async move { upstream::receive(&*channel?).await }));
        }

        let answered = poll_fn(|context| {
            for (_, leader) in session
                .leaders
                .iter_mut()
                .filter(|entry| asked.contains(entry.0))
            {
                let probe = leader.probe.as_mut();
                if probe.is_some_and(|response| response.as_mut().poll(context).is_ready()) {
                    leader.probe = None;
                    return Poll::Ready(());
                }
            }
            Poll::Pending
        });

        if !asked.is_empty() {
            // The result is ignored, because the next pass finds out what has happened.
            let answered = self.job.context.env.timeout(wait, answered);
            self.job.call.drain.run_until_cancelled(answered).await;
        }
        !asked.is_empty()
    }
}

// === impl Leader ===

impl Leader {
    /// Sends a part, and keeps only the `wanted` partitions in the broker's session. Returns the
    /// channel once the part's response is the next to be read.
    async fn send(
        &mut self,
        call: &Call<'_>,
        mut part: ShareRequest,
        wanted: &BTreeSet<PartitionId>,
    ) -> Option<Arc<Channel>> {
        let named: BTreeSet<_> = part.partitions.keys().copied().collect();
        let mut kept: BTreeSet<_> = named.intersection(wanted).copied().collect();
        if part.limits().is_none() {
            kept.extend(self.partitions.intersection(wanted));
        }
        let all = self.partitions.union(&named).copied();
        part.forgotten = all.filter(|id| !kept.contains(id)).collect();
        part.partitions
            .retain(|id, all| !all.is_empty() || !self.partitions.contains(id));
        self.partitions = kept;

        if part.epoch != ShareSession::CLOSE {
            part.epoch = self.epoch;
        }
        self.epoch = ShareSession::next_epoch(self.epoch);

        let fetch = Call {
            api: api::find(ApiKey::ShareFetch as i16)?.0,
            version: RENEWALS_FROM,
            ..call.unmetered()
        };
        upstream::send(&fetch, &self.channel, encode_fetch(&part)).await;

        if let Some(probe) = &mut self.probe {
            let frame = probe.await;
            self.probe = None;
            frame?;
        }
        Some(self.channel.clone())
    }
}
