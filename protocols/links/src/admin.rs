//! The operator's commands for links. Any broker or gateway serves these commands: a change is
//! committed to the metadata, and a status query or a connection test is forwarded to the node that
//! runs the link.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use mainstem_admin_types::{
    common::Error,
    links::{LinkInfo, ResendCounts, State, Status},
    topic_text::TopicText,
};
use mainstem_broker::{Broker, Caller, Image, LinkResponder, leader_of, op};
use mainstem_env::BoxFuture;
use mainstem_metadata::{
    TopicOrigin,
    links::{AlterLink, LINKS_MAX, Link, RemoteStart},
};
use mainstem_record::{BrokerId, Offset, PartitionId, TimestampMs};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::{
    BackupFault, LinkSpec, kafka, loops, mqtt,
    remote::Remote,
    selection::{NEEDS_USER, Selection},
    spec::{self, Kind, Start, merged},
    supervisor::Supervisor,
};

mod remote_starts;
mod rewind;
mod set_aside;

/// The timeout of a connection test. The asking node waits 10 s.
const PROBE_WAIT: Duration = Duration::from_secs(9);
/// The longest wait for the leader of a partition that is new to a link, and the pause between two looks.
const LEADER_WAIT: Duration = Duration::from_secs(3);
const LEADER_PAUSE: Duration = Duration::from_millis(50);
/// The time that the link's node has to carry out an order. The asking node waits 10 s.
const ORDER_WAIT: Duration = Duration::from_secs(9);
/// The time that a node waits for a link to start in the requested revision.
const START_WAIT: Duration = Duration::from_secs(4);
/// The last error of a link whose node does not answer.
const UNREPORTED: &str = "no node reports that it runs the link";

/// The options of `link add` that are not part of the link's definition.
#[derive(Debug, Clone, Copy)]
pub struct AddOptions {
    /// Whether the new link stays paused until `resume`.
    pub paused: bool,
    /// Whether the connection is tested before the link is added.
    pub check: bool,
}

/// One node's handle on the links of the cluster. Cheap to clone.
#[derive(Clone)]
pub struct Links(Arc<Supervisor>);

/// A request to the node that runs a link. A link is identified by name, id and revision.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Request {
    Status(Vec<(String, u64, u64)>),
    Skip(String, u64, u64),
    /// Tests the connection to a remote. The list holds the link's existing remote filters.
    Probe(String, Box<LinkSpec>, Vec<String>),
    /// Asks for the end offsets of the remote topics of `--in`.
    Ends(String, Box<LinkSpec>),
    /// Retries or skips set-aside messages.
    SetAside(set_aside::Order),
    Rewind(rewind::RewindOrder),
}

#[derive(Serialize, Deserialize)]
pub(crate) enum Answer {
    Status(BTreeMap<String, Status>),
    Skipped(String),
    Reachable,
    Ends(BTreeMap<String, RemoteStart>),
    /// The number of set-aside messages that an order concerns.
    Count(usize),
    Resend(ResendCounts),
}

impl LinkResponder for Supervisor {
    type Request = Request;
    type Answer = Answer;

    fn answer(self: Arc<Self>, request: Request) -> BoxFuture<'static, Result<Answer, Error>> {
        Box::pin(async move {
            let env = self.node.env();
            let deadline = env.now() + START_WAIT;
            match request {
                Request::Status(links) => {
                    let mut all = BTreeMap::new();
                    for (name, id, revision) in links {
                        let left = deadline.saturating_sub(env.now());
                        let link = env.timeout(left, self.running(&name, id, revision)).await;
                        all.extend(link.ok().flatten().map(|link| (name, link.status())));
                    }
                    Ok(Answer::Status(all))
                }
                Request::Skip(name, id, revision) => {
                    let link = env.timeout(START_WAIT, self.running(&name, id, revision));
                    let skipped = link.await.ok().flatten().and_then(|link| link.skip());
                    let free =
                        || Error::Conflict(format!("link {name} is not blocked at a record"));
                    skipped.map(Answer::Skipped).ok_or_else(free)
                }
                Request::Probe(name, spec, known) => probe(&self, &name, &spec, &known).await,
                Request::SetAside(order) => order.carry_out(&self).await,
                Request::Rewind(order) => order.carry_out(&self).await,
                Request::Ends(name, spec) => remote_starts::answer(&self.node, &name, &spec).await,
            }
        })
    }
}

async fn probe(
    supervisor: &Supervisor,
    name: &str,
    spec: &LinkSpec,
    known: &[String],
) -> Result<Answer, Error> {
    let node = &supervisor.node;
    // The test creates a session, after which the link could not detect that the remote had lost
    // the previous session.
    let on_new_session = || {
        if let Some(link) = supervisor.running_now(name) {
            link.note_lost_session();
        }
    };

    let remote = Remote::new(node, name, spec);
    let probe: BoxFuture<'_, _> = match Kind::of(spec) {
        Kind::Mqtt => Box::pin({
            let attempts = &supervisor.attempts;
            mqtt::probe(&remote, attempts, known, on_new_session)
        }),
        Kind::Kafka => Box::pin(kafka::probe(&remote)),
    };
    let reason = match node.env().timeout(PROBE_WAIT, probe).await {
        Ok(Ok(())) => return Ok(Answer::Reachable),
        Ok(Err(failure)) => failure.reason.to_string(),
        Err(_) => format!("{} did not answer within {PROBE_WAIT:?}", spec.url),
    };

    let node_id = node.node_id().0;
    Err(Error::Invalid(format!(
        "{reason} (tried from node {node_id}; --no-check skips this test)"
    )))
}

fn link_of(image: &Image, name: &str) -> Result<Arc<Link>, Error> {
    let link = image.links.get(name).cloned();
    link.ok_or_else(|| Error::NotFound(format!("link {name} does not exist")))
}

impl Links {
    /// Starts the links that are assigned to this node, and answers the requests of other nodes.
    ///
    /// # Errors
    /// The metrics cannot be registered.
    pub fn start(broker: Broker, backup_fault: BackupFault) -> prometheus::Result<Self> {
        let supervisor = Supervisor::start(broker, backup_fault)?;
        supervisor.calls.serve();
        Ok(Self(supervisor))
    }

    /// Stops the links of this node. Each link stores a last checkpoint.
    pub fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(self.0.close())
    }

    /// Describes each link of this node that needs an operator. Each text begins with `link NAME `.
    pub fn faults(&self) -> Vec<TopicText> {
        self.0.faults()
    }

    /// Returns all links, ordered by name. The caller has checked the right to describe the
    /// cluster.
    pub fn list(&self) -> BoxFuture<'_, Vec<LinkInfo>> {
        Box::pin(async move {
            let links = self.0.broker.image().links.clone();
            self.describe(links.into_iter().collect()).await
        })
    }

    /// Removes from `link` the topic names that `caller` may not see, in the last error and among
    /// the set-aside messages. The link's options stay.
    pub fn shown_to(&self, caller: &Caller, mut link: LinkInfo) -> LinkInfo {
        let status = &mut link.status;
        let rights = self.0.node.rights(caller);
        let marked = std::mem::take(&mut status.marked_texts);
        let mut hides_record = false;
        if let Some(topic) = status.named_topic.take()
            && !self.0.broker.mqtt().admin().may_describe(caller, &topic)
        {
            status.last_error =
                Some("a message was rejected; you may not describe its topic".to_owned());
            hides_record = true;
        } else if let Some(error) = &mut status.last_error {
            let whole = error.clone();
            rights.redact_text(error, &marked, "the link has failed");
            hides_record = *error != whole;
        }

        // The record's name contains the topic that the error is about.
        if hides_record && let Some(record) = &mut status.blocked_record {
            "(hidden)".clone_into(record);
        }

        let broker = &self.0.broker;
        let is_mqtt = Kind::of(&link.options) == Kind::Mqtt;
        status.set_aside_topics.retain(|held| {
            if is_mqtt {
                return broker.mqtt().admin().may_describe(caller, &held.topic);
            }
            // The name consists of the topic, a slash and the record's key.
            let topic = held.topic.split('/').next().unwrap_or_default();
            rights.topic(op::Read, topic).is_ok()
        });
        link
    }

    /// Returns one link, or fails if the link does not exist. The caller has checked the right to
    /// describe the cluster.
    pub fn show<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<LinkInfo, Error>> {
        Box::pin(async move {
            let link = match link_of(&self.0.broker.image(), name) {
                Ok(link) => link,
                // Another node may just have added the link.
                Err(_) => link_of(&*self.0.broker.newest_image().await?, name)?,
            };
            Ok(self.info(name, link, Vec::new()).await)
        })
    }

    /// Adds a link. With `from` set to `now`, the link sends every record that is published after
    /// this call returns.
    pub fn add<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        spec: LinkSpec,
        options: AddOptions,
    ) -> BoxFuture<'a, Result<LinkInfo, Error>> {
        Box::pin(async move {
            let image = self.permit(caller).await?;
            let env = self.0.node.env();
            if image.links.contains_key(name) {
                return Err(Error::Conflict(format!("link {name} already exists")));
            }
            if image.links.len() >= LINKS_MAX {
                let full = format!("a cluster holds at most {LINKS_MAX} links");
                return Err(Error::Invalid(full));
            }

            let created_ms = env.wall_ms();
            let selection = self.check(name, &spec, Vec::new(), options.check).await?;
            let from = spec::start(&spec).map_err(Error::Invalid)?;
            let remote_starts = match from {
                None => self.remote_starts(name, &spec, None, options.check).await?,
                Some(_) => BTreeMap::new(),
            };

            let mut starts = Vec::new();
            for (id, ..) in selection.partitions(&image) {
                starts.push((id, self.start_of(id, from).await?));
            }
            starts.retain(|(_, offset)| *offset > Offset::ZERO);
            starts.sort_unstable();

            let link = Arc::new(Link {
                // JSON readers keep 53 bits.
                id: env.random_u64() >> 11,
                revision: 0,
                spec,
                paused: options.paused,
                created_ms,
                starts,
                remote_starts,
            });
            self.commit(caller, "add-link", name, None, Some(link.clone()))
                .await?;

            let notes = self
                .retention_note(&selection, &link.spec)
                .into_iter()
                .chain(self.disk_share_note(&link.spec))
                .chain(remote_starts::note(&link, None))
                .chain(spec::note_of_prefix(&link.spec))
                .chain(spec::notes_of_staleness(&link.spec))
                .collect();
            Ok(self.info(name, link, notes).await)
        })
    }

    /// Changes the options in `changes`, which have their JSON form. The link keeps its positions,
    /// and begins at the current end of each newly selected partition.
    pub fn alter<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        changes: Map<String, Value>,
        check: bool,
    ) -> BoxFuture<'a, Result<LinkInfo, Error>> {
        Box::pin(async move {
            let image = self.permit(caller).await?;
            let old = link_of(&image, name)?;
            let spec =
                merged(&old.spec, changes).map_err(|error| Error::Invalid(error.to_string()))?;
            if spec.from != old.spec.from || Kind::of(&spec) != Kind::of(&old.spec) {
                let fixed =
                    "--from and the kind of a link cannot change; remove it and add it again";
                return Err(Error::Invalid(fixed.to_owned()));
            }

            let mut known = spec::prefixed(&old.spec.remote_prefix, &old.spec.inbound);
            known.retain(|_| spec.url == old.spec.url && spec.client_id == old.spec.client_id);
            let selection = self.check(name, &spec, known, check).await?;
            let remote_starts = self.remote_starts(name, &spec, Some(&*old), check).await?;

            let followed = Selection::new(&self.0.broker, name, &old.spec).partitions(&image);
            let mut starts: BTreeMap<_, _> = old.starts.iter().copied().collect();
            starts.retain(|id, _| image.partition(*id).is_some());
            for (id, ..) in selection.partitions(&image) {
                if followed.binary_search_by_key(&id, |entry| entry.0).is_err() {
                    starts.insert(id, self.start_of(id, None).await?);
                }
            }

            let link = Arc::new(Link {
                revision: old.revision + 1,
                spec,
                starts: starts.into_iter().collect(),
                remote_starts,
                ..*old
            });
            self.commit(caller, "alter-link", name, Some(&old), Some(link.clone()))
                .await?;

            let changed = remote_starts::note_of_change(&link.spec, &old.spec);
            let prefix = spec::note_of_prefix(&link.spec);
            let notes = [remote_starts::note(&link, Some(&*old)), changed, prefix]
                .into_iter()
                .flatten()
                .chain(spec::notes_of_staleness(&link.spec))
                .collect();
            Ok(self.info(name, link, notes).await)
        })
    }

    /// Pauses or resumes a link. In both cases the link restarts without a back-off.
    pub fn set_paused<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        paused: bool,
    ) -> BoxFuture<'a, Result<LinkInfo, Error>> {
        Box::pin(async move {
            let old = link_of(&*self.permit(caller).await?, name)?;
            let link = Arc::new(Link {
                revision: old.revision + 1,
                paused,
                ..(*old).clone()
            });
            let operation = if paused { "pause-link" } else { "resume-link" };
            self.commit(caller, operation, name, Some(&old), Some(link.clone()))
                .await?;
            Ok(self.info(name, link, Vec::new()).await)
        })
    }

    /// Removes a link and its positions.
    pub fn remove<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
    ) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let old = link_of(&*self.permit(caller).await?, name)?;
            self.commit(caller, "remove-link", name, Some(&old), None)
                .await
        })
    }

    /// Skips the record at which a link is blocked. Fails if the link is not blocked at a record.
    pub fn skip<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
    ) -> BoxFuture<'a, Result<LinkInfo, Error>> {
        Box::pin(async move {
            let link = link_of(&*self.permit(caller).await?, name)?;
            let request = Request::Skip(name.to_owned(), link.id, link.revision);
            let Answer::Skipped(record) = self.ask(name, request).await? else {
                return Err(Error::Unavailable("unexpected response".to_owned()));
            };
            self.audit(caller, "skip-link-record", &format!("{name}: {record}"));
            Ok(self
                .info(name, link, vec![format!("skipped {record}")])
                .await)
        })
    }

    /// Checks that the caller may change links, and returns the newest image. Only a super user
    /// may, because a link can send any topic anywhere.
    async fn permit(&self, caller: &Caller) -> Result<Arc<Image>, Error> {
        let broker = &self.0.broker;
        let permit = self.0.node.rights(caller).cluster(op::Alter);
        permit.map_err(|code| Error::Denied(code.to_string()))?;
        if let Some(security) = broker.security()
            && !security.authorizer().is_super_user(&caller.principal)
        {
            security.audit().denied(caller, "alter", &"links");
            return Err(Error::Denied(
                "only a super user may change links".to_owned(),
            ));
        }
        Ok(broker.newest_image().await?)
    }

    /// Validates the options. If `tries` is true, also checks the local rights and tests the
    /// remote.
    async fn check(
        &self,
        name: &str,
        spec: &LinkSpec,
        known: Vec<String>,
        tries: bool,
    ) -> Result<Selection, Error> {
        spec::validate(name, spec).map_err(Error::Invalid)?;
        if self.0.broker.security().is_some() && spec.local_user.is_none() {
            return Err(Error::Invalid(NEEDS_USER.to_owned()));
        }

        let image = self.0.broker.image();
        let others = image.links.iter().map(|(name, link)| (&**name, &link.spec));
        loops::check_loops(name, spec, others).map_err(Error::Invalid)?;

        let selection = Selection::new(&self.0.broker, name, spec);
        if tries {
            selection
                .check()
                .map_err(|failure| Error::Invalid(failure.reason.to_string()))?;
            let request = Request::Probe(name.to_owned(), Box::new(spec.clone()), known);
            self.ask(name, request).await?;
        }
        Ok(selection)
    }

    async fn start_of(&self, id: PartitionId, from: Option<Start>) -> Result<Offset, Error> {
        let node = &self.0.node;
        // A topic that has just been created takes a moment to open.
        let deadline = node.env().now() + LEADER_WAIT;
        let mut ends = node.leader_ends(id).await;
        while ends.is_err() && node.env().now() < deadline {
            node.env().sleep(LEADER_PAUSE).await;
            ends = node.leader_ends(id).await;
        }

        let found = match (ends, from) {
            (Err(_), _) => None,
            (Ok(ends), None) => Some(ends.stable_end),
            (Ok(ends), Some(Start::Earliest)) => Some(ends.log_start),
            (Ok(ends), Some(Start::Time(ms))) => {
                let found = node.leader_offset_at(id, TimestampMs(ms)).await;
                found.map(|offset| offset.min(ends.stable_end))
            }
        };
        found.ok_or_else(|| {
            let partition = node.partition_name(id);
            Error::Unavailable(format!("partition {partition} has no leader; try again"))
        })
    }

    /// A note on the time that an outage may last before retention deletes unsent records.
    fn retention_note(&self, selection: &Selection, spec: &LinkSpec) -> Option<String> {
        spec.out.first()?;

        let node = &self.0.node;
        let image = self.0.broker.image();
        let mqtt = &node.config().mqtt;
        let span = |ms: i64| match ms {
            ..0 => "any time".to_owned(),
            0..7_200_000 => format!("{} seconds", ms / 1000),
            7_200_000..172_800_000 => format!("{} hours", ms / 3_600_000),
            _ => format!("{} days", ms / 86_400_000),
        };

        let mut note = format!(
            "the link skips what retention deletes during an outage: topics that MQTT creates keep \
             messages for {}, within {}% of the disk",
            span(mqtt.created_topic_retention_ms),
            mqtt.created_topics_disk_percent
        );

        let limited = selection
            .partitions(&image)
            .into_iter()
            .map(|(_, topic, _)| (node.topic_config(topic).retention_ms, topic))
            .filter(|(ms, topic)| {
                let is_usual =
                    topic.origin == TopicOrigin::Mqtt && *ms == mqtt.created_topic_retention_ms;
                *ms >= 0 && !is_usual
            });
        if let Some((ms, topic)) = limited.min_by_key(|(ms, _)| *ms) {
            note += &format!("; {} keeps them for {}", topic.name, span(ms));
        }
        Some(note)
    }

    /// A note that the share of the disk in [`Self::retention_note`] deletes no acknowledged record.
    fn disk_share_note(&self, spec: &LinkSpec) -> Option<String> {
        if spec.out.is_empty() || self.0.node.config().disk_share_deletes_acknowledged() {
            return None;
        }
        Some("beyond that share of the disk, only QoS 0 messages are deleted".to_owned())
    }

    async fn commit(
        &self,
        caller: &Caller,
        operation: &'static str,
        name: &str,
        old: Option<&Arc<Link>>,
        link: Option<Arc<Link>>,
    ) -> Result<(), Error> {
        let options = link
            .as_ref()
            .and_then(|link| serde_json::to_string(&link.spec).ok());
        let change = AlterLink {
            name: name.to_owned(),
            expected: old.map(|old| (old.id, old.revision)),
            link,
        };
        self.0.node.alter_link(change).await?;
        let resource = format!("{name} {}", options.unwrap_or_default());
        self.audit(caller, operation, resource.trim_end());
        Ok(())
    }

    fn audit(&self, caller: &Caller, operation: &'static str, resource: &str) {
        if let Some(security) = self.0.broker.security() {
            security.audit().changed(caller, operation, &resource);
        }
    }

    fn node_of(&self, name: &str) -> Option<BrokerId> {
        let image = self.0.broker.image();
        leader_of(&image, image.partition(self.0.store.partition(name))?)
    }

    async fn ask(&self, name: &str, request: Request) -> Result<Answer, Error> {
        let leaderless = || Error::Unavailable(format!("no node can run link {name} now"));
        let node = self.node_of(name).ok_or_else(leaderless)?;
        Ok(self.0.calls.ask(node, request).await?)
    }

    async fn info(&self, name: &str, link: Arc<Link>, notes: Vec<String>) -> LinkInfo {
        let mut described = self.describe(vec![(name.to_owned(), link)]).await;
        LinkInfo {
            notes,
            ..described.swap_remove(0)
        }
    }

    /// Returns one description for each of `links`, in the same order.
    async fn describe(&self, links: Vec<(String, Arc<Link>)>) -> Vec<LinkInfo> {
        let nodes: Vec<_> = links.iter().map(|(name, _)| self.node_of(name)).collect();
        let mut asked: BTreeMap<BrokerId, Vec<_>> = BTreeMap::new();
        for ((name, link), node) in links.iter().zip(&nodes) {
            if let Some(node) = node {
                let key = (name.clone(), link.id, link.revision);
                asked.entry(*node).or_default().push(key);
            }
        }

        let requests = asked
            .into_iter()
            .map(|(node, all)| (node, Request::Status(all)))
            .collect();
        let mut known = BTreeMap::new();
        for (_, answer) in self.0.calls.ask_each(requests).await.answered {
            if let Answer::Status(all) = answer {
                known.extend(all);
            }
        }

        let all = links.into_iter().zip(nodes).map(|((name, link), node)| {
            let status = known.remove(&name).unwrap_or_else(|| Status {
                state: if link.paused {
                    State::Paused
                } else {
                    State::Connecting
                },
                last_error: Some(UNREPORTED.to_owned()),
                marked_texts: vec![UNREPORTED.into()],
                ..Status::default()
            });
            LinkInfo {
                name,
                kind: Kind::of(&link.spec).name().to_owned(),
                options: link.spec.clone(),
                node: node.map(|node| node.0),
                status,
                notes: Vec::new(),
            }
        });
        all.collect()
    }
}
