//! Stores users, rules, the route, messages and sessions in a new node that has no clients.
//!
//! Messages are stored before sessions, so that no subscription matches an imported message. The
//! sessions are then written in bulk, each once and together with its queue. Only a session that
//! joins a shared subscription or has an unreleased publish gets a connection. The QoS 2 publishes
//! that Mosquitto had not yet released come last, and reach every subscriber.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    time::Duration,
};

use futures_util::future::join_all;
use mainstem_broker::{
    Broker, Caller, ConnectError, ConnectRequest, Disconnect, ImportedSession, Location, NewRoute,
    Principal, Protocol, Publish, PublishError, QoS, Queued, Rejection, Sender, Session,
    security::{AdminError, ImportedUser, NewPassword, Security, Subject, UserId},
};
use mainstem_env::Env;
use mainstem_links::AddOptions;
use mainstem_mosquitto::{Database, Exchange, SavedMessage, SavedSession, Stage};

use super::{Failure, ImportNode, SUPER_USER, bridges::Bridges, source::MosquittoData};

/// The longest wait for the node to become ready, or to apply the users.
const WAIT_MAX: Duration = Duration::from_secs(120);
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(10);
/// The number of appends in flight at once.
const APPENDS_AT_ONCE: usize = 4096;
/// The number of sessions that are written at once, and so share their syncs.
const SESSIONS_AT_ONCE: usize = 4096;
/// The number of filters in one subscribe call.
const FILTERS_AT_ONCE: usize = 100;
const LEAVE: Disconnect = Disconnect {
    publish_will: false,
    session_expiry_s: None,
};

/// The counts and notes that result from storing the database.
#[derive(Default)]
pub(super) struct StoreReport {
    pub(super) retained: usize,
    pub(super) sessions: usize,
    pub(super) queued: usize,
    pub(super) notes: Vec<String>,
    /// Descriptions of the messages that Mosquitto would deliver and the node will not.
    pub(super) lost: Vec<String>,
}

/// The location of each queued message by id. Every location is known.
type Locations = BTreeMap<u64, Option<Location>>;

/// The granted QoS or the reason code for each subscription of a session.
type Answers = Vec<Result<QoS, u8>>;

/// The messages that a session keeps.
struct Queue {
    messages: Vec<Queued>,
    /// The number of unexpired messages that are lost, because they have no packet id of their own.
    unnumbered: usize,
}

struct Importer<'a> {
    broker: &'a Broker,
    source: &'a MosquittoData,
    database: &'a Database,
    /// The time against which all expiries are checked, in seconds since the Unix epoch.
    now_s: i64,
    stored: StoreReport,
}

pub(super) async fn store(
    env: &Env,
    node: &ImportNode,
    source: &MosquittoData,
    bridges: &Bridges,
    route: Option<&str>,
) -> Result<StoreReport, Failure> {
    let no_broker = || Failure("the node is no broker".to_owned());
    let broker = node.broker.as_ref().ok_or_else(no_broker)?;
    until(env, || broker.readiness().is_empty()).await?;
    let admin = caller(broker, Protocol::Admin, SUPER_USER, "import");

    if let Some(security) = broker.security() {
        store_security(security, &admin, source)
            .await
            .map_err(rejected)?;
        let is_known = |name: &String| security.users().id_of(name).is_some();
        until(env, || source.users.keys().all(is_known)).await?;
    }

    if let Some(topic) = route {
        let route = NewRoute {
            filter: "#".to_owned(),
            topic: topic.to_owned(),
            key: None,
            partitions: Some(1),
            from_now: false,
        };
        let routes = broker.mqtt().routes();
        routes
            .add_imported(&admin, &route)
            .await
            .map_err(rejected)?;
    }

    let mut importer = Importer {
        broker,
        source,
        database: &source.database,
        now_s: env.wall_ms() / 1000,
        stored: StoreReport::default(),
    };
    importer.stored.lost.clone_from(&source.lost);
    importer.run(source.checks_retained).await?;

    // Links are added last, so that no imported message is sent again. Links start paused, so that
    // the import opens no connection.
    let options = AddOptions {
        paused: true,
        check: false,
    };
    for (name, spec) in &bridges.links {
        let links = node.links.as_ref().ok_or_else(no_broker)?;
        links.add(&admin, name, spec.clone(), options).await?;
    }

    Ok(importer.stored)
}

fn rejected(error: AdminError) -> Failure {
    Failure(error.message)
}

async fn until(env: &Env, is_done: impl Fn() -> bool) -> Result<(), Failure> {
    let deadline = env.now() + WAIT_MAX;
    while !is_done() {
        if env.now() > deadline {
            return Err(Failure("the new node did not become ready".to_owned()));
        }
        env.sleep(LOOK_AGAIN_AFTER).await;
    }
    Ok(())
}

/// Builds the caller for `user`, which is empty for an anonymous client. Without security, every
/// client is anonymous.
fn caller(broker: &Broker, protocol: Protocol, user: &str, client_id: &str) -> Caller {
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
    let mut caller = Caller::anonymous(protocol, address, client_id);
    if broker.security().is_some() && !user.is_empty() {
        caller.principal = Principal::user(user);
    }
    caller
}

/// Whether a session has a subscription or a publish that only a connection can make.
fn needs_connection(saved: &SavedSession) -> bool {
    let mut subscriptions = saved.subscriptions.iter();
    let mut exchanges = saved.exchanges.iter();
    subscriptions.any(|asked| !ImportedSession::supports(&asked.filter))
        || exchanges.any(|exchange| exchange.stage == Stage::Inbound)
}

fn session_failure(client_id: &str, error: &ConnectError) -> Failure {
    Failure(format!("session {client_id}: {error}"))
}

async fn store_security(
    security: &Security,
    admin: &Caller,
    source: &MosquittoData,
) -> Result<(), AdminError> {
    let users = security.users();
    let hashed: Vec<_> = source
        .users
        .values()
        .filter_map(|user| {
            let name = user.name.clone();
            let hash = user.hash.clone()?;
            Some(ImportedUser { name, hash })
        })
        .collect();
    if !hashed.is_empty() {
        users.import(admin, hashed, None).await?;
    }

    for user in source.users.values() {
        let roles = user.roles.clone();
        if user.hash.is_none() {
            users
                .add(admin, &user.name, NewPassword::None, roles)
                .await?;
        } else if !roles.is_empty() {
            users.set_roles(admin, &user.name, roles).await?;
        }
    }

    if !source.acls.is_empty() {
        let acls = source.acls.iter().cloned().collect();
        security.authorizer().create_acls(admin, acls).await?;
    }
    Ok(())
}

// === impl Importer ===

impl Importer<'_> {
    async fn run(&mut self, checks_retained: bool) -> Result<(), Failure> {
        let database = self.database;
        let mut sessions: Vec<_> = database.sessions.iter().collect();
        sessions.retain(|(_, session)| self.session_expiry_s(session) > 0);

        let is_live = |id: &u64| self.remaining_s(database.messages[id].expires_s) != Some(0);
        let retained: BTreeSet<u64> = database.retained.iter().copied().filter(is_live).collect();
        let exchanges = sessions.iter().flat_map(|(_, session)| &session.exchanges);
        // An expired QoS 2 message is kept: the client may have received the message and be waiting
        // for PUBREL.
        let queued = exchanges.filter(|exchange| match exchange.qos {
            _ if exchange.stage == Stage::Inbound => false,
            QoS::AtMostOnce => false,
            QoS::AtLeastOnce => is_live(&exchange.message),
            QoS::ExactlyOnce => true,
        });
        let queued: BTreeSet<u64> = queued.map(|exchange| exchange.message).collect();

        let locations = self.append(queued, false, false).await?;
        if locations.values().any(Option::is_none) {
            return Err(Failure("a queued message has no offset".to_owned()));
        }
        self.stored.retained = self.append(retained, true, checks_retained).await?.len();

        let mut with_exchanges = Vec::new();
        for sessions in sessions.chunks(SESSIONS_AT_ONCE) {
            let writes = sessions
                .iter()
                .map(|(client_id, saved)| self.write(client_id, saved, &locations));
            let results = join_all(writes).await;
            for (&(client_id, saved), result) in sessions.iter().zip(results) {
                if self.report(client_id, saved, result)? && !saved.exchanges.is_empty() {
                    with_exchanges.push((client_id, saved));
                }
            }
        }

        for (client_id, saved) in with_exchanges {
            let queue = self.queue(saved, &locations);
            if needs_connection(saved) {
                let session = self
                    .connect(client_id, saved)
                    .await
                    .map_err(|error| session_failure(client_id, &error))?;
                self.receive(&session, saved).await?;
                session.adopt(&queue.messages).await?;
                session.disconnect(LEAVE).await;
            }
            self.count(client_id, saved, &queue);
        }

        Ok(())
    }

    /// Returns the seconds until `expires_s`, or `None` if the database sets no expiry.
    fn remaining_s(&self, expires_s: i64) -> Option<u32> {
        let remaining = expires_s.saturating_sub(self.now_s).max(0);
        (expires_s != 0).then(|| u32::try_from(remaining).unwrap_or(u32::MAX))
    }

    fn session_expiry_s(&self, saved: &SavedSession) -> u32 {
        match (saved.expiry_s, self.remaining_s(saved.expires_s)) {
            // A saved session without an expiry never expires.
            (0, None) => u32::MAX,
            (interval, remaining) => remaining.unwrap_or(interval),
        }
    }

    fn publish_of(&self, message: &SavedMessage, retain: bool) -> Publish {
        let mut properties = message.properties.clone();
        properties.expiry_s = self
            .remaining_s(message.expires_s)
            .map(|seconds| seconds.max(1));
        Publish {
            topic: message.topic.clone(),
            payload: message.payload.clone(),
            qos: message.qos,
            retain,
            packet_id: 0,
            properties,
        }
    }

    /// Records a rejected message as lost and returns `None`. Any other error ends the import.
    /// `is_checked` is true if Mosquitto would also check the publisher's rights before delivery.
    fn accepted<T>(
        &mut self,
        topic: &str,
        is_checked: bool,
        result: Result<T, PublishError>,
    ) -> Result<Option<T>, Failure> {
        if let Err(PublishError::Rejected(reason)) = &result {
            let is_denied = matches!(reason, Rejection::NotAuthorized);
            let text = format!("a message on {topic}: {reason}");
            if is_denied && is_checked && self.source.has_exact_rules() {
                self.stored.notes.push(format!("{text}, as in Mosquitto"))
            } else {
                self.stored.lost.push(text)
            }
            return Ok(None);
        }
        Ok(Some(result?))
    }

    /// Appends messages as the original publishers if `as_publisher` is set, and otherwise as the
    /// super user. Returns the locations of the stored messages by id.
    async fn append(
        &mut self,
        ids: BTreeSet<u64>,
        retain: bool,
        as_publisher: bool,
    ) -> Result<Locations, Failure> {
        let broker = self.broker;
        let database = self.database;
        let mut stored = BTreeMap::new();
        for ids in Vec::from_iter(ids).chunks(APPENDS_AT_ONCE) {
            let mut tickets = Vec::new();
            for id in ids {
                let message = &database.messages[id];
                let user = if as_publisher && !message.client_id.is_empty() {
                    message.user.as_str()
                } else {
                    SUPER_USER
                };
                let sender = Sender {
                    caller: &caller(broker, Protocol::Mqtt, user, &message.client_id),
                    user_id: broker
                        .security()
                        .and_then(|security| security.users().id_of(user)),
                    meter: None,
                    must_keep_retain: true,
                    empty_is_tombstone: false,
                    is_quiet: false,
                };

                let publish = self.publish_of(message, retain);
                let ticket = broker.mqtt().publisher().append(sender, publish).await;
                let ticket = self.accepted(&message.topic, as_publisher, ticket)?;
                tickets.extend(ticket.map(|ticket| (*id, ticket)));
            }

            for (id, ticket) in tickets {
                let location = ticket.located().await;
                let location =
                    self.accepted(&database.messages[&id].topic, as_publisher, location)?;
                stored.extend(location.map(|location| (id, location)));
            }
        }

        Ok(stored)
    }

    /// Stores a session with its subscriptions. The queue is stored too, unless the session
    /// [`needs_connection`].
    async fn write(
        &self,
        client_id: &str,
        saved: &SavedSession,
        locations: &Locations,
    ) -> Result<Answers, ConnectError> {
        if needs_connection(saved) {
            return Box::pin(self.subscribe(client_id, saved)).await;
        }
        let caller = caller(self.broker, Protocol::Mqtt, &saved.user, client_id);
        let queue = self.queue(saved, locations);
        let session = ImportedSession {
            expiry_s: self.session_expiry_s(saved),
            subscriptions: &saved.subscriptions,
            queue: &queue.messages,
        };
        let mqtt = self.broker.mqtt();
        mqtt.import_session(&caller, self.user_id(saved), session)
            .await
    }

    /// Returns the id of the session's user, which makes the session end when the user is removed.
    fn user_id(&self, saved: &SavedSession) -> Option<UserId> {
        self.broker.security()?.users().id_of(&saved.user)
    }

    async fn connect(
        &self,
        client_id: &str,
        saved: &SavedSession,
    ) -> Result<Session, ConnectError> {
        let caller = caller(self.broker, Protocol::Mqtt, &saved.user, client_id);
        let request = ConnectRequest {
            client_id: client_id.to_owned(),
            clean_start: false,
            session_expiry_s: self.session_expiry_s(saved),
            v5: true,
            hands_over: false,
            will: None,
            receive_maximum: u16::MAX,
        };
        let mqtt = self.broker.mqtt();
        let connected = mqtt.connect_as(&caller, self.user_id(saved), request);
        Ok(connected.await?.session)
    }

    async fn subscribe(
        &self,
        client_id: &str,
        saved: &SavedSession,
    ) -> Result<Answers, ConnectError> {
        let session = self.connect(client_id, saved).await?;
        let mut answers = Vec::new();
        for filters in saved.subscriptions.chunks(FILTERS_AT_ONCE) {
            let subscribed = session.subscribe(filters.to_vec()).await;
            answers.extend(subscribed.map_err(|_| ConnectError::Unavailable)?);
        }
        session.disconnect(LEAVE).await;
        Ok(answers)
    }

    /// Adds the result of writing a session to the report. Returns whether the session is stored.
    fn report(
        &mut self,
        client_id: &str,
        saved: &SavedSession,
        result: Result<Answers, ConnectError>,
    ) -> Result<bool, Failure> {
        let answers = match result {
            Ok(answers) => answers,
            Err(error @ (ConnectError::ClientIdentifier | ConnectError::NotAuthorized)) => {
                let text = format!("session {client_id}: {error}");
                match saved.exchanges.len() {
                    0 => self.stored.notes.push(text),
                    count => self
                        .stored
                        .lost
                        .push(format!("{text}, with {count} messages")),
                }
                return Ok(false);
            }
            Err(error) => return Err(session_failure(client_id, &error)),
        };
        for (asked, answer) in saved.subscriptions.iter().zip(answers) {
            if let Err(code) = answer {
                let filter = &asked.filter;
                self.stored.notes.push(format!(
                    "session {client_id}: the subscription {filter} is rejected with code {code:#x}"
                ));
            }
        }
        self.stored.sessions += 1;
        Ok(true)
    }

    /// Replays the QoS 2 publishes that the client has not released, so that the client's own retry
    /// is recognised as a duplicate.
    async fn receive(&mut self, session: &Session, saved: &SavedSession) -> Result<(), Failure> {
        let database = self.database;
        for exchange in saved
            .exchanges
            .iter()
            .filter(|exchange| exchange.stage == Stage::Inbound)
        {
            let message = &database.messages[&exchange.message];
            let publish = Publish {
                qos: QoS::ExactlyOnce,
                packet_id: exchange.packet_id,
                ..self.publish_of(message, message.retain)
            };
            let stored = Box::pin(async { session.publish(publish).await?.await }).await;
            self.accepted(&message.topic, false, stored)?;
        }
        Ok(())
    }

    /// Counts the messages of `queue` that the client will receive. The client's rights are checked
    /// when the client reconnects.
    fn count(&mut self, client_id: &str, saved: &SavedSession, queue: &Queue) {
        let unnumbered = queue.unnumbered;
        if unnumbered > 0 {
            self.stored.lost.push(format!(
                "session {client_id}: {unnumbered} queued messages of QoS 0, or beyond 65,535"
            ));
        }

        let broker = self.broker;
        let source = self.source;
        let rights_of = |user: &str| {
            let security = broker.security()?;
            let subject = Subject::of(&caller(broker, Protocol::Mqtt, user, client_id));
            Some(security.authorizer().mqtt_rights(&subject))
        };
        let as_saved = || {
            if saved.is_user_unsure {
                None
            } else {
                rights_of(&saved.user)
            }
        };
        let there = as_saved();
        let here = if source.proves_users {
            as_saved()
        } else {
            rights_of("")
        };

        let mut waiting: BTreeSet<u16> = queue
            .messages
            .iter()
            .filter(|queued| !queued.is_released)
            .map(|queued| queued.packet_id)
            .collect();
        let mut withheld = 0;
        let mut lost = 0;
        for exchange in &saved.exchanges {
            if exchange.stage == Stage::Inbound || !waiting.remove(&exchange.packet_id) {
                continue;
            }

            let topic = &source.database.messages[&exchange.message].topic;
            let [is_denied_there, is_denied_here] = [&there, &here].map(|rights| {
                rights
                    .as_ref()
                    .is_some_and(|granted| !granted.may_read(topic, None))
            });
            if !is_denied_here {
                self.stored.queued += 1;
            } else if is_denied_there && source.has_exact_rules() {
                withheld += 1;
            } else {
                lost += 1;
            }
        }

        let text = |count: usize| {
            format!("session {client_id}: {count} queued messages that its client may not read")
        };
        if withheld > 0 {
            self.stored
                .notes
                .push(format!("{}, as in Mosquitto", text(withheld)));
        }
        if lost > 0 {
            self.stored.lost.push(text(lost));
        }
    }

    fn queue(&self, saved: &SavedSession, locations: &Locations) -> Queue {
        let mut queue = Vec::new();
        let mut packet_ids = BTreeSet::from([0]);
        let mut unnumbered = 0;

        let outbound = saved
            .exchanges
            .iter()
            .filter(|exchange| exchange.stage != Stage::Inbound);
        for &Exchange {
            message,
            packet_id,
            qos,
            retain,
            stage,
            subscription_id,
        } in outbound
        {
            let is_expired =
                self.remaining_s(self.database.messages[&message].expires_s) == Some(0);
            if qos == QoS::AtMostOnce || !packet_ids.insert(packet_id) {
                unnumbered += usize::from(!is_expired);
            } else if let Some(&Some(location)) = locations.get(&message)
                && (!is_expired || qos == QoS::ExactlyOnce)
            {
                queue.push(Queued {
                    location,
                    packet_id,
                    qos,
                    retain,
                    is_released: is_expired || stage == Stage::Released,
                    subscription_id,
                });
            }
        }

        Queue {
            messages: queue,
            unnumbered,
        }
    }
}
