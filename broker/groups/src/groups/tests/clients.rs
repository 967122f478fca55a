//! Models of Kafka's consumers, for the property test of ownership.

use std::{
    collections::BTreeSet,
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use mainstem_broker_core::{ErrorCode, coordinator::wire::Writer};
use mainstem_env::BoxFuture;
use mainstem_record::{PartitionId, PartitionIndex, TopicId};
use uuid::Uuid;

use super::world::{TestWorld, caller, join_request, sync_request};
use crate::{
    ConsumerHeartbeat, ConsumerHeartbeatAnswer, Groups, JoinAnswer, JoinRequest, LeaveMember,
    ResolvedRegex, SyncAnswer, TopicAssignment,
    groups::{subscription, world::World},
};

pub(super) const GROUP: &str = "g";
/// The session and rebalance timeout of all members.
pub(super) const TIMEOUT_MS: i32 = 10_000;
/// Topic `n` is named `tn`, and has the id `n`.
pub(super) const TOPICS: u128 = 6;
/// Matches the topics with an even number.
const REGEX: &str = "even";

type Partitions = BTreeSet<PartitionId>;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Kind {
    Consumer,
    /// Classic; revokes everything before it joins.
    Eager,
    /// Classic; revokes what it loses, and then joins again.
    Cooperative,
}

enum Response {
    Consumer(Result<ConsumerHeartbeatAnswer, ErrorCode>),
    Join(JoinAnswer),
    Sync(SyncAnswer),
    Heartbeat(ErrorCode),
}

struct InFlight {
    response: BoxFuture<'static, Response>,
    sent: Duration,
    owned: Partitions,
}

/// One process. It gives its partitions up when the coordinator may have removed it for a timeout.
pub(super) struct Client {
    pub(super) kind: Kind,
    instance_id: Option<String>,
    pub(super) id: String,
    /// Or the generation.
    epoch: i32,
    /// A bit for each topic.
    topics: u64,
    has_regex: bool,
    assignor: Option<&'static str>,
    pub(super) owned: Partitions,
    assignment: Partitions,
    /// When it sent the last request after which it had nothing to revoke.
    confirmed: Duration,
    /// It sends its whole state next, or JoinGroup if it is classic.
    pub(super) is_unsure: bool,
    must_report: bool,
    /// The response that its SyncGroup follows.
    joined: Option<JoinAnswer>,
    in_flight: Option<InFlight>,
}

pub(super) fn name(topic: u128) -> String {
    format!("t{topic}")
}

pub(super) fn partitions_of(world: &TestWorld, topic: u128) -> impl Iterator<Item = PartitionId> {
    let count = world.topic(&name(topic)).map_or(0, |view| view.partitions);
    (0..count).map(move |index| partition(topic, PartitionIndex(index)))
}

fn partition(topic: u128, index: PartitionIndex) -> PartitionId {
    let topic = TopicId(Uuid::from_u128(topic));
    PartitionId { topic, index }
}

fn from_names(named: &subscription::NamedPartitions) -> Partitions {
    let partitions = named.iter().flat_map(|(name, indexes)| {
        let topic = name[1..].parse().unwrap();
        indexes.iter().map(move |index| partition(topic, *index))
    });
    partitions.collect()
}

/// A subscription of version 1.
pub(super) fn metadata(topics: &[String], owned: &Partitions) -> Bytes {
    let mut writer = Writer::default();
    writer.i16(1);
    writer.count(topics.len()).unwrap();
    topics.iter().for_each(|it| writer.string(it).unwrap());
    writer.i32(-1);
    writer.count(owned.len()).unwrap();
    for partition in owned {
        writer.string(&name(partition.topic.0.as_u128())).unwrap();
        writer.count(1).unwrap();
        writer.i32(partition.index.0);
    }
    writer.finish()
}

/// A leader's assignor: round robin, withholding what another member still owns.
fn assign(world: &TestWorld, joined: &JoinAnswer) -> Vec<(String, Bytes)> {
    let parse = |member: &crate::JoinMember| subscription::parse(&member.metadata).unwrap();
    let members: Vec<_> = joined.members.iter().map(parse).collect();
    let mut parts = vec![Vec::new(); members.len()];
    for topic in 0..TOPICS {
        let subscribes = |at: &usize| members[*at].topics.contains(&name(topic));
        let subscribers = (0..members.len()).filter(subscribes).cycle();
        for (partition, at) in partitions_of(world, topic).zip(subscribers) {
            let owns = |other: usize| from_names(&members[other].owned).contains(&partition);
            if !(0..members.len()).any(|other| other != at && owns(other)) {
                parts[at].push(TopicAssignment {
                    id: partition.topic,
                    name: name(topic),
                    partitions: vec![partition.index],
                });
            }
        }
    }
    let parts = joined.members.iter().zip(parts).map(|(member, part)| {
        let bytes = subscription::assignment(&member.metadata, &part).unwrap();
        (member.member_id.clone(), bytes)
    });
    parts.collect()
}

// === impl Client ===

impl Client {
    /// `choice` is random, and decides the subscription and the member id.
    pub(super) fn new(kind: Kind, instance_id: Option<String>, choice: u64) -> Self {
        let mut client = Self {
            kind,
            instance_id,
            id: match kind {
                Kind::Consumer => format!("m{choice}"),
                _ => String::new(),
            },
            epoch: 0,
            topics: 0,
            has_regex: false,
            assignor: [None, None, Some("uniform"), Some("range")][(choice >> 16) as usize % 4],
            owned: Partitions::new(),
            assignment: Partitions::new(),
            confirmed: Duration::ZERO,
            is_unsure: true,
            must_report: false,
            joined: None,
            in_flight: None,
        };
        client.resubscribe(choice);
        client
    }

    pub(super) fn resubscribe(&mut self, choice: u64) {
        self.topics = choice | choice >> 8;
        self.has_regex = self.kind == Kind::Consumer && (choice >> 20).is_multiple_of(3);
        self.is_unsure = true;
    }

    pub(super) fn subscribes(&self, topic: u128) -> bool {
        self.topics >> topic & 1 == 1 || (self.has_regex && topic.is_multiple_of(2))
    }

    fn topic_names(&self) -> Vec<String> {
        let topics = (0..TOPICS).filter(|topic| self.topics >> topic & 1 == 1);
        topics.map(name).collect()
    }

    /// Gives up what is no longer assigned.
    pub(super) fn revoke(&mut self) {
        if !self.owned.is_subset(&self.assignment) {
            self.owned.retain(|it| self.assignment.contains(it));
            self.must_report = true;
            self.is_unsure |= self.kind != Kind::Consumer;
        }
    }

    pub(super) fn check_session(&mut self, now: Duration) {
        let timeout = Duration::from_millis(TIMEOUT_MS as u64);
        if !self.owned.is_empty() && now >= self.confirmed + timeout {
            self.in_flight = None;
            self.lose_partitions();
        }
    }

    fn lose_partitions(&mut self) {
        self.owned.clear();
        self.assignment.clear();
        (self.epoch, self.is_unsure, self.joined) = (0, true, None);
    }

    /// Sends the next request, unless one is in flight.
    pub(super) fn send(&mut self, world: &TestWorld, groups: &Groups, now: Duration) {
        if self.in_flight.is_some() {
            return;
        }
        let response = match self.kind {
            Kind::Consumer => {
                let (groups, request) = (groups.clone(), self.heartbeat(world, groups));
                Box::pin(async move {
                    let answer = groups.consumer_heartbeat(&caller(), request).await;
                    Response::Consumer(answer.map_err(|error| error.code))
                })
            }
            _ => self.classic_request(world, groups.clone()),
        };
        self.in_flight = Some(InFlight {
            response,
            sent: now,
            owned: self.owned.clone(),
        });
    }

    fn heartbeat(&mut self, world: &TestWorld, groups: &Groups) -> ConsumerHeartbeat {
        let is_full = std::mem::take(&mut self.is_unsure);
        let must_report = std::mem::take(&mut self.must_report) || is_full;
        let mut request = ConsumerHeartbeat {
            group: GROUP.to_owned(),
            member_id: self.id.clone(),
            epoch: self.epoch,
            instance_id: self.instance_id.clone(),
            rebalance_timeout_ms: is_full.then_some(TIMEOUT_MS),
            topics: is_full.then(|| self.topic_names()),
            regex: is_full.then(|| REGEX.repeat(self.has_regex.into())),
            assignor: self.assignor.filter(|_| is_full).map(str::to_owned),
            owned: must_report.then(|| self.owned.iter().copied().collect()),
            ..ConsumerHeartbeat::default()
        };
        let stamp = world.catalog().version();
        let matching = (0..TOPICS).step_by(2).map(name);
        request.resolved = (groups.unresolved_regex(&request, || stamp)).map(|regex| {
            let topics = matching.filter(|it| world.topic(it).is_some()).collect();
            ResolvedRegex {
                regex,
                topics,
                stamp,
            }
        });
        request
    }

    fn classic_request(
        &mut self,
        world: &TestWorld,
        groups: Groups,
    ) -> BoxFuture<'static, Response> {
        let (id, instance_id, epoch) = (self.id.clone(), self.instance_id.clone(), self.epoch);
        if let Some(joined) = self.joined.take() {
            let mut request = sync_request(GROUP, &joined);
            (request.instance_id, request.assignments) = (instance_id, assign(world, &joined));
            return Box::pin(async move { Response::Sync(groups.sync(&caller(), request).await) });
        }
        if !std::mem::take(&mut self.is_unsure) {
            return Box::pin(async move {
                let (caller, instance_id) = (caller(), instance_id.as_deref());
                let code = groups.heartbeat(&caller, GROUP, epoch, &id, instance_id);
                Response::Heartbeat(code.await)
            });
        }
        if self.kind == Kind::Eager {
            self.assignment.clear();
        }
        self.owned.retain(|it| self.assignment.contains(it));
        let request = JoinRequest {
            instance_id,
            session_timeout_ms: TIMEOUT_MS,
            rebalance_timeout_ms: TIMEOUT_MS,
            protocols: vec![("range".into(), metadata(&self.topic_names(), &self.owned))],
            require_member_id: true,
            ..join_request(GROUP, &id)
        };
        Box::pin(async move { Response::Join(groups.join(&caller(), request).await) })
    }

    /// Handles the response, if it has come and is not lost.
    pub(super) fn receive(&mut self, is_lost: bool) {
        let Some(mut request) = self.in_flight.take() else {
            return;
        };
        let mut context = Context::from_waker(Waker::noop());
        let code = match request.response.as_mut().poll(&mut context) {
            Poll::Pending => return self.in_flight = Some(request),
            Poll::Ready(_) if is_lost => ErrorCode::RequestTimedOut,
            Poll::Ready(response) => self.handle(response, &request),
        };
        self.is_unsure |= !code.is_ok();
        match code {
            ErrorCode::UnknownMemberId | ErrorCode::FencedInstanceId => {
                self.lose_partitions();
                if self.kind != Kind::Consumer {
                    self.id.clear();
                }
            }
            ErrorCode::FencedMemberEpoch
            | ErrorCode::GroupIdNotFound
            | ErrorCode::IllegalGeneration => self.lose_partitions(),
            _ => {}
        }
    }

    fn handle(&mut self, response: Response, request: &InFlight) -> ErrorCode {
        match response {
            Response::Consumer(Ok(answer)) => {
                self.epoch = answer.epoch;
                if let Some(assignment) = answer.assignment {
                    self.assignment = assignment.into_iter().collect();
                    self.must_report = true;
                }
            }
            Response::Join(answer) => {
                let code = answer.error;
                if matches!(code, ErrorCode::None | ErrorCode::MemberIdRequired) {
                    self.id.clone_from(&answer.member_id);
                    self.epoch = answer.generation;
                    self.joined = code.is_ok().then_some(answer);
                }
                return code;
            }
            Response::Sync(answer) if answer.error.is_ok() => {
                let parsed = subscription::parse_assignment(&answer.assignment);
                self.assignment = from_names(&parsed.unwrap_or_default().0);
            }
            Response::Heartbeat(ErrorCode::None) => {}
            Response::Sync(SyncAnswer { error: code, .. })
            | Response::Consumer(Err(code))
            | Response::Heartbeat(code) => return code,
        }
        self.owned.extend(&self.assignment);
        if request.owned.is_subset(&self.assignment) {
            self.confirmed = request.sent;
        }
        ErrorCode::None
    }

    /// The request with which the process leaves, after it has revoked everything.
    pub(super) fn leave(self, groups: Groups) -> BoxFuture<'static, ()> {
        let (member_id, instance_id) = (self.id, self.instance_id);
        Box::pin(async move {
            if self.kind == Kind::Consumer {
                let request = ConsumerHeartbeat {
                    group: GROUP.to_owned(),
                    member_id,
                    epoch: if instance_id.is_some() { -2 } else { -1 },
                    instance_id,
                    ..ConsumerHeartbeat::default()
                };
                let _ = groups.consumer_heartbeat(&caller(), request).await;
            } else if instance_id.is_none() {
                let member = LeaveMember {
                    member_id,
                    instance_id,
                    reason: None,
                };
                let _ = groups.leave(&caller(), GROUP, vec![member]).await;
            }
        })
    }
}
