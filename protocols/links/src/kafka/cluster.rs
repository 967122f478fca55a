//! The connections of one session: one for metadata, and one to each leader of the link's partitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::{Future, poll_fn},
    task::{Context, Poll},
    time::Duration,
};

use kafka_protocol::{
    ResponseError,
    messages::{
        CreateTopicsRequest, FetchRequest, MetadataRequest, MetadataResponse,
        create_topics_request::CreatableTopic, fetch_response::FetchableTopicResponse,
        metadata_request::MetadataRequestTopic, metadata_response::MetadataResponseTopic,
    },
};
use mainstem_env::{BoxFuture, Env};
use mainstem_kafka::client::Call;

use super::{accepted, connection::Connection, remote_names, topic_name};
use crate::{
    checkpoint::Source,
    failure::{Failure, plain},
    remote::Remote,
};

/// The most partitions in one direction.
const PARTITIONS_MAX: usize = 10_000;
/// The most leaders in one direction.
const LEADERS_MAX: usize = 200;
const HOST_BYTES_MAX: usize = 255;
/// The most bytes of incomplete responses, for all leaders together.
const BUFFERED_BYTES_MAX: usize = 64 << 20;
/// The interval of Metadata requests, which reveal new partitions and prove that an idle remote is
/// alive.
const REFRESH_EVERY: Duration = Duration::from_secs(30);
/// The first version of Fetch with topic ids.
pub(super) const FETCH_IDS_FROM: i16 = 13;
/// The first version of Metadata with the user's rights.
const OPERATIONS_FROM: i16 = 8;
const CREATE_TIMEOUT_MS: i32 = 15_000;
/// The most polls for a new topic, which takes a moment to appear in every broker's metadata.
const CREATED_LOOKS: u32 = 40;
const CREATED_LOOK_EVERY: Duration = Duration::from_millis(250);

/// The treatment of a missing topic that `--create-topics` covers.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Missing {
    Create,
    /// The remote says whether it would create the topic, and the session goes on without the topic.
    Validate,
}

/// An ACL operation, with Kafka's code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Right {
    Read = 3,
    Write = 4,
}

#[derive(PartialEq, Eq)]
pub(super) struct Topic {
    /// The topic id; 0 if the remote has no topic ids.
    pub(super) id: u128,
    /// The leader of each partition; never empty.
    pub(super) leaders: Vec<i32>,
    /// A bit for each operation that the user may do. Not positive if the remote does not report
    /// operations.
    operations: i32,
}

pub(super) struct Cluster {
    pub(super) source: Source,
    pub(super) topics: BTreeMap<String, Topic>,
    pub(super) leaders: BTreeMap<i32, Connection>,
    pub(super) control: Connection,
    pub(super) env: Env,
    request: MetadataRequest,
    refresh: BoxFuture<'static, ()>,
}

impl Cluster {
    /// Connects to the leaders of the topics `names`. `known` holds the previous session's leaders,
    /// which serve for bootstrapping if the URL's hosts are down.
    pub(super) async fn open(
        remote: &Remote,
        mut names: BTreeSet<String>,
        missing: Missing,
        known: &mut Vec<String>,
    ) -> Result<Self, Failure> {
        let (mut control, mut metadata) = bootstrap(remote, &names, known).await?;

        let mut absent = unknown_topics(&metadata);
        let creatable = remote_names(&remote.spec, &remote.spec.out);
        absent.retain(|name| remote.spec.create_topics && creatable.contains(name));
        if !absent.is_empty() {
            create(&mut control, &absent, missing).await?;
            names.retain(|name| missing == Missing::Create || !absent.contains(name));
            for _ in 0..CREATED_LOOKS {
                metadata = control.call(&request_for(&control, &names)).await?;
                if topics_of(&metadata, &request_for(&control, &names)).is_ok() {
                    break;
                }
                remote.env.sleep(CREATED_LOOK_EVERY).await;
            }
        }

        let request = request_for(&control, &names);
        let topics = topics_of(&metadata, &request)?;
        let addresses = leader_addresses(&metadata, &topics)?;
        *known = addresses.values().cloned().collect();

        let mut leaders = BTreeMap::new();
        for (id, address) in addresses {
            let connection = Connection::open(remote, &address)
                .await
                .map_err(|mut failure| {
                    failure.reason = plain!("advertised broker {id}: ").then(failure.reason);
                    failure
                })?;
            leaders.insert(id, connection);
        }

        let id = metadata.cluster_id.as_ref().map_or("", |id| id.as_str());
        Ok(Self {
            source: Source::new(&remote.spec.url, id),
            topics,
            leaders,
            control,
            env: remote.env.clone(),
            request,
            refresh: remote.env.sleep(REFRESH_EVERY),
        })
    }

    /// Fails if the remote says that the user lacks `right` to a topic.
    pub(super) fn check(&self, right: Right) -> Result<(), Failure> {
        let lacks =
            |topic: &Topic| topic.operations > 0 && topic.operations >> (right as i32) & 1 == 0;
        match self.topics.iter().find(|(_, topic)| lacks(topic)) {
            Some((name, _)) => Err(Failure::blocked(format!(
                "remote topic {name}: the link's user lacks the right {right:?}"
            ))),
            None => Ok(()),
        }
    }

    /// Whether a fetch can name every topic by its id. If not, all connections fetch by name from now on.
    pub(super) fn settle_fetch_version(&mut self) -> bool {
        let mut versions = self
            .leaders
            .values()
            .map(Connection::version::<FetchRequest>);
        let has_ids = self.topics.values().all(|topic| topic.id != 0)
            && versions.all(|version| version.is_ok_and(|version| version >= FETCH_IDS_FROM));

        if !has_ids {
            for connection in self.leaders.values_mut() {
                connection.limit_version::<FetchRequest>(FETCH_IDS_FROM - 1);
            }
        }
        has_ids
    }

    /// Returns the name of a topic in a Fetch response, which carries either the name or the topic
    /// id.
    pub(super) fn name_of(&self, fetched: &FetchableTopicResponse) -> String {
        let id = fetched.topic_id.as_u128();
        let found = self
            .topics
            .iter()
            .find(|(_, topic)| id != 0 && topic.id == id);
        found.map_or_else(|| fetched.topic.0.to_string(), |(name, _)| name.clone())
    }

    pub(super) fn leader(&mut self, id: i32) -> Result<&mut Connection, Failure> {
        let connection = self.leaders.get_mut(&id);
        connection.ok_or_else(|| Failure::retry(plain!("no connection to broker {id}")))
    }

    /// Waits for the next response of any leader. All requests in flight must be of type `R`. The
    /// future is cancel-safe, and also fails when the partitions or leaders have changed.
    pub(super) fn next<R: Call>(
        &mut self,
    ) -> impl Future<Output = Result<(i32, R::Response), Failure>> + Send + '_ {
        poll_fn(move |context| {
            self.poll_metadata(context)?;
            let mut buffered = 0;
            for (id, connection) in &mut self.leaders {
                if let Poll::Ready(response) = connection.poll_response::<R>(context)? {
                    return Poll::Ready(Ok((*id, response)));
                }
                buffered += connection.buffered_bytes();
                if buffered > BUFFERED_BYTES_MAX {
                    let text = plain!("the responses exceed {BUFFERED_BYTES_MAX} bytes together");
                    return Poll::Ready(Err(Failure::retry(text)));
                }
            }
            Poll::Pending
        })
    }

    fn poll_metadata(&mut self, context: &mut Context<'_>) -> Result<(), Failure> {
        while self.refresh.as_mut().poll(context).is_ready() {
            self.refresh = self.env.sleep(REFRESH_EVERY);
            if self.control.in_flight() == 0 {
                self.control.send(&self.request)?;
            }
        }
        while let Poll::Ready(response) = self.control.poll_response::<MetadataRequest>(context)? {
            if topics_of(&response, &self.request)? != self.topics {
                return Err(Failure::retry("the remote's partitions have changed"));
            }
        }
        Ok(())
    }
}

/// Connects to the first host that answers. If none does, returns the first host's failure.
async fn bootstrap(
    remote: &Remote,
    names: &BTreeSet<String>,
    known: &[String],
) -> Result<(Connection, MetadataResponse), Failure> {
    let mut first = None;
    let mut addresses = remote.hosts.clone();
    addresses.extend(
        known
            .iter()
            .filter(|address| !remote.hosts.contains(address))
            .cloned(),
    );

    for address in &addresses {
        let failure = match Connection::open(remote, address).await {
            Err(failure) => failure,
            Ok(mut connection) => match connection.call(&request_for(&connection, names)).await {
                Ok(metadata) => return Ok((connection, metadata)),
                Err(mut failure) => {
                    if remote.spec.password_file.is_none() {
                        failure
                            .reason
                            .push("; check whether the listener needs a login");
                    }
                    failure
                }
            },
        };
        if failure.is_blocked {
            return Err(failure);
        }
        first.get_or_insert(failure);
    }

    Err(first.unwrap_or_else(|| Failure::blocked("the URL has no host")))
}

fn request_for(connection: &Connection, names: &BTreeSet<String>) -> MetadataRequest {
    let topic = |name: &String| MetadataRequestTopic::default().with_name(Some(topic_name(name)));
    let version = connection.version::<MetadataRequest>();
    MetadataRequest::default()
        .with_topics(Some(names.iter().map(topic).collect()))
        .with_allow_auto_topic_creation(false)
        .with_include_topic_authorized_operations(
            version.is_ok_and(|version| version >= OPERATIONS_FROM),
        )
}

fn is_unknown(topic: &MetadataResponseTopic) -> bool {
    topic.error_code == ResponseError::UnknownTopicOrPartition.code()
}

fn unknown_topics(metadata: &MetadataResponse) -> BTreeSet<String> {
    let unknown = metadata.topics.iter().filter(|topic| is_unknown(topic));
    unknown
        .filter_map(|topic| Some(topic.name.as_ref()?.0.to_string()))
        .collect()
}

/// Creates topics with the remote's default partitions and replicas.
async fn create(
    connection: &mut Connection,
    names: &BTreeSet<String>,
    missing: Missing,
) -> Result<(), Failure> {
    for name in names {
        let topic = CreatableTopic::default()
            .with_name(topic_name(name))
            .with_num_partitions(-1)
            .with_replication_factor(-1);
        let request = CreateTopicsRequest::default()
            .with_topics(vec![topic])
            .with_timeout_ms(CREATE_TIMEOUT_MS)
            .with_validate_only(missing == Missing::Validate);
        for result in connection.call(&request).await?.topics {
            if result.error_code != ResponseError::TopicAlreadyExists.code() {
                let what = format!("failed to create remote topic {name}");
                accepted(&what, result.error_code, result.error_message.as_ref())
                    .map_err(|failure| failure.confined_to(name))?;
            }
        }
    }
    Ok(())
}

/// Returns the topics that `request` names, with the leaders of all partitions.
pub(super) fn topics_of(
    metadata: &MetadataResponse,
    request: &MetadataRequest,
) -> Result<BTreeMap<String, Topic>, Failure> {
    let mut topics = BTreeMap::new();
    let mut partitions = 0;
    for asked in request.topics.iter().flatten() {
        let name = asked.name.as_ref().map_or("", |name| name.0.as_str());
        let what = plain!("remote topic ").then_topic(name);
        let found = metadata
            .topics
            .iter()
            .find(|topic| topic.name == asked.name)
            .filter(|topic| !is_unknown(topic))
            .ok_or_else(|| {
                Failure::blocked(what.clone().then(" does not exist")).confined_to(name)
            })?;
        accepted(&what, found.error_code, None).map_err(|failure| failure.confined_to(name))?;

        partitions += found.partitions.len();
        if partitions > PARTITIONS_MAX {
            let text = plain!("the remote topics have more than {PARTITIONS_MAX} partitions");
            return Err(Failure::blocked(text));
        }

        let mut leaders = vec![-1; found.partitions.len().max(1)];
        for partition in &found.partitions {
            let index = usize::try_from(partition.partition_index).ok();
            if let Some(leader) = index.and_then(|index| leaders.get_mut(index)) {
                *leader = partition.leader_id.0;
            }
        }
        if let Some(index) = leaders.iter().position(|leader| *leader < 0) {
            let text = plain!("remote partition ")
                .then_partition(name, index)
                .then(" has no leader");
            return Err(Failure::retry(text));
        }

        let topic = Topic {
            id: found.topic_id.as_u128(),
            leaders,
            operations: found.topic_authorized_operations,
        };
        topics.insert(name.to_owned(), topic);
    }

    Ok(topics)
}

pub(super) fn leader_addresses(
    metadata: &MetadataResponse,
    topics: &BTreeMap<String, Topic>,
) -> Result<BTreeMap<i32, String>, Failure> {
    let ids: BTreeSet<i32> = topics
        .values()
        .flat_map(|topic| &topic.leaders)
        .copied()
        .collect();
    if ids.len() > LEADERS_MAX {
        let text = plain!("the remote partitions have more than {LEADERS_MAX} leaders");
        return Err(Failure::blocked(text));
    }

    let is_host = |host: &str| {
        host.len() <= HOST_BYTES_MAX && host.bytes().all(|byte| byte.is_ascii_graphic())
    };
    let address = |id| {
        let broker = metadata
            .brokers
            .iter()
            .find(|broker| broker.node_id.0 == id)
            .filter(|broker| is_host(&broker.host))
            .ok_or_else(|| Failure::retry(plain!("broker {id} has no address")))?;

        let host = broker.host.trim_matches(['[', ']']);
        let port = broker.port;
        if host.contains(':') {
            Ok((id, format!("[{host}]:{port}")))
        } else {
            Ok((id, format!("{host}:{port}")))
        }
    };
    ids.into_iter().map(address).collect()
}
