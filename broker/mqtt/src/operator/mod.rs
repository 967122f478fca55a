//! The operator's views and commands, available at any node: listings, kicks, publishes and traces.
//!
//! Only the owner knows a session in full, so the node that is asked sends one [`Request`] to every
//! broker ([`rpc`]) and merges the answers ([`page`]). The node keeps no state between two pages.
//! Retained messages are known to every node. Admin HTTP checks the caller's right to the cluster,
//! and this module checks the rights to topics.

mod address;
mod backlog;
pub(crate) mod backlog_gauge;
pub(crate) mod busiest;
mod delayed;
mod device;
mod device_list;
pub(crate) mod fleet;
mod inputs;
mod lens;
mod list;
mod offline;
mod pacer;
mod presence;
mod publish;
pub(crate) mod rebalance;
mod recipients;
mod retained;
mod retained_deletion;
mod retained_values;
mod retire;
mod rpc;
pub(crate) mod sessions;
pub(crate) mod shared;
mod sight;
mod sites;
mod subscribers;
mod trace;
mod tracer;
mod tree;
mod trouble;
mod users;

use std::sync::Arc;

use mainstem_admin_types::{
    common::{Error, Page},
    mqtt::{Client, Ended, Selection, Session, Subscription},
};
use mainstem_broker_core::{
    Caller, Core,
    query::{
        fanout,
        page::{self, Item as _, Paging},
    },
};
use mainstem_broker_mapping::topic;
use mainstem_broker_mqtt_delayed::Delayed;
use mainstem_broker_mqtt_retained::{Retained, RetainedEntry};
use mainstem_broker_mqtt_routes::Router;
use mainstem_broker_security::Security;
use mainstem_env::BoxFuture;

use self::{
    fleet::WaitingTotals,
    rpc::{Answer, Request},
    sessions::{Scope, SessionAdmin},
};
pub use self::{
    lens::Lens,
    tracer::{Traced, Tracer},
};
use crate::{
    presence::Reporter, publish::Publisher, rules::Rules, sparkplug::BirthSearchCache,
    starts::StartFinder,
};

/// The longest client identifier or string property: MQTT's strings carry a 16-bit length.
const STRING_BYTES_MAX: usize = 65_535;

/// The minimum number of subscriptions that a listing requests from the nodes at once, if the ACLs
/// may hide some subscriptions from the operator.
const SIFTED_MIN: usize = 1_000;

/// The interface by which operators list and manage MQTT clients, sessions, retained messages and
/// traces. Cheap to clone.
#[derive(Clone)]
pub struct MqttAdmin(Arc<AdminParts>);

/// The shared components of the MQTT engine that the operator's commands use.
pub(crate) struct AdminParts {
    pub(crate) core: Arc<Core>,
    /// The ACLs that decide which MQTT topics an operator may see and change. `None` if security is
    /// off.
    pub(crate) rules: Option<Arc<Rules>>,
    pub(crate) rankings: busiest::RankingGate,
    pub(crate) rebalance: rebalance::RebalanceLease,
    pub(crate) router: Arc<Router>,
    pub(crate) retained: Arc<Retained>,
    pub(crate) delayed: Arc<Delayed>,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) presence: Arc<Reporter>,
    pub(crate) sessions: Arc<SessionAdmin>,
    pub(crate) share_lag: Arc<shared::ShareLagSampler>,
    pub(crate) starts: Arc<StartFinder>,
    pub(crate) birth_searches: BirthSearchCache,
    pub(crate) security: Option<Security>,
    pub(crate) tracer: Arc<Tracer>,
    pub(crate) waiting: Arc<WaitingTotals>,
}

fn check_client_id(client_id: &str) -> Result<(), Error> {
    if client_id.is_empty() || client_id.len() > STRING_BYTES_MAX || client_id.contains('\0') {
        Err(Error::Invalid(format!(
            "a client id has 1 to {STRING_BYTES_MAX} bytes, and no U+0000"
        )))
    } else {
        Ok(())
    }
}

fn check_topic(name: &str) -> Result<(), Error> {
    if topic::is_legal_name(name) {
        Ok(())
    } else {
        Err(Error::Invalid(format!(
            "a topic name has 1 to {STRING_BYTES_MAX} bytes, and no +, # or U+0000"
        )))
    }
}

fn check_filter(filter: &str) -> Result<(), Error> {
    let text = "invalid topic filter: + fills a level, # the last one, and $share is only for \
                subscribers";
    match topic::parse_filter(filter) {
        Some(topic::ParsedFilter::Plain(_)) => Ok(()),
        _ => Err(Error::Invalid(text.to_owned())),
    }
}

// === impl AdminParts ===

impl AdminParts {
    /// Whether no subscriber gets a retained message, because the publisher is removed or lacks
    /// Write. Without security, no message is withheld.
    fn is_withheld(&self, entry: &RetainedEntry) -> bool {
        self.rules
            .as_ref()
            .is_some_and(|rules| rules.is_withheld(entry))
    }
}

// === impl MqttAdmin ===

impl MqttAdmin {
    /// Creates the operator's interface, and starts answering other nodes.
    pub(super) fn start(parts: AdminParts) -> Self {
        let admin = Self(Arc::new(parts));
        fanout::serve(&admin.0);
        admin
    }

    /// Returns the tracer to which connections report packets.
    #[inline]
    pub fn tracer(&self) -> &Tracer {
        &self.0.tracer
    }

    /// Lists one page of the cluster's connected MQTT clients that `of` selects, ordered by client
    /// id.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad limit or cursor.
    pub fn clients<'a>(
        &'a self,
        of: Selection,
        paging: &'a Paging,
    ) -> BoxFuture<'a, Result<Page<Client>, Error>> {
        Box::pin(async move {
            let range = paging.range()?;
            let limit = range.limit;
            let answers = self.ask_all(Request::Clients(of, range)).await;
            Ok(page::merge(answers.of(Answer::into_clients), limit))
        })
    }

    /// Lists one page of the cluster's MQTT sessions that `of` selects, online and offline, ordered
    /// by client id.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad limit or cursor.
    pub fn sessions<'a>(
        &'a self,
        caller: &'a Caller,
        of: Selection,
        paging: &'a Paging,
    ) -> BoxFuture<'a, Result<Page<Session>, Error>> {
        Box::pin(async move {
            let range = paging.range()?;
            let limit = range.limit;
            let answers = self.ask_all(Request::Sessions(of, range)).await;
            let mut page = page::merge(answers.of(Answer::into_sessions), limit);
            let sight = self.sight(caller);
            for session in &mut page.items {
                sight.hide_will(session);
            }
            Ok(page)
        })
    }

    /// Lists subscriptions, ordered by client id and filter. `client_id` selects one client, and
    /// `topic` selects the matching filters. Only filters that `caller` may describe are listed.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad client id, topic, limit or cursor.
    pub fn subscriptions<'a>(
        &'a self,
        caller: &'a Caller,
        client_id: Option<String>,
        topic: Option<String>,
        paging: &'a Paging,
    ) -> BoxFuture<'a, Result<Page<Subscription>, Error>> {
        Box::pin(async move {
            client_id.as_deref().map_or(Ok(()), check_client_id)?;
            topic.as_deref().map_or(Ok(()), check_topic)?;

            let mut range = paging.range()?;
            let sight = self.sight(caller);
            let limit = range.limit;
            if !sight.is_whole() {
                range.limit = limit.max(SIFTED_MIN);
            }

            // A cursor contains a filter, so a page must end at a filter that the caller may see.
            loop {
                let request = Request::Subscriptions {
                    client_id: client_id.clone(),
                    topic: topic.clone(),
                    range: range.clone(),
                };
                let answers = self.ask_all(request).await;
                let mut found = page::merge(answers.of(Answer::into_subscriptions), range.limit);
                if sight.is_whole() {
                    return Ok(found);
                }

                found
                    .items
                    .retain(|subscription| sight.shows_filter(&subscription.filter));
                let has_more = found.next.is_some() || found.items.len() > limit;
                found.items.truncate(limit);
                if let Some(last) = found.items.last() {
                    found.next = has_more.then(|| page::encode_cursor(&last.key()));
                    return Ok(found);
                }
                match found.next.as_deref() {
                    Some(next) => range.after = Some(page::decode_cursor(next)?),
                    None => return Ok(found),
                }
            }
        })
    }

    /// Returns the MQTT session of a client id, from whichever node owns the session.
    ///
    /// # Errors
    /// [`Error::NotFound`], or [`Error::Unavailable`] if a node that may have the session does not
    /// answer.
    pub fn session<'a>(
        &'a self,
        caller: &'a Caller,
        client_id: &'a str,
    ) -> BoxFuture<'a, Result<Session, Error>> {
        Box::pin(async move {
            check_client_id(client_id)?;
            let answers = self.ask_all(Request::Session(client_id.to_owned())).await;
            let mut found = answers.of(Answer::into_session);
            // While a session moves, two nodes have it. Prefer the node at which the session is
            // online.
            found.answered.sort_by_key(|(_, session)| !session.online);
            let (_, mut session) = found.first("no session has this client id")?;
            self.sight(caller).hide_will(&mut session);
            Ok(session)
        })
    }

    /// Closes a client's connection with DISCONNECT 0x98. The client's will is published as after
    /// any close by the server.
    ///
    /// # Errors
    /// As [`MqttAdmin::session`].
    pub fn kick<'a>(
        &'a self,
        caller: &'a Caller,
        client_id: &'a str,
    ) -> BoxFuture<'a, Result<Ended, Error>> {
        Box::pin(async move {
            let request = Request::Kick(client_id.to_owned());
            let missing = "no client with this id is connected";
            let ended = self.end(client_id, request, missing).await?;
            self.audit(caller, "kick-client", "mqtt-session", client_id);
            Ok(ended)
        })
    }

    /// Kicks the client, and then ends the session as an expiry would.
    ///
    /// # Errors
    /// As [`MqttAdmin::session`].
    pub fn delete_session<'a>(
        &'a self,
        caller: &'a Caller,
        client_id: &'a str,
    ) -> BoxFuture<'a, Result<Ended, Error>> {
        Box::pin(async move {
            let request = Request::Delete(client_id.to_owned());
            let missing = "no session has this client id";
            let ended = self.end(client_id, request, missing).await?;
            self.audit(caller, "delete-session", "mqtt-session", client_id);
            self.forget_trouble(client_id).await;
            Ok(ended)
        })
    }

    async fn end(&self, client_id: &str, request: Request, missing: &str) -> Result<Ended, Error> {
        check_client_id(client_id)?;
        let answers = self.ask_all(request).await;
        let (node, ()) = answers.of(Answer::into_done).first(missing)?;
        let client_id = client_id.to_owned();
        Ok(Ended { client_id, node })
    }

    fn audit(&self, caller: &Caller, operation: &'static str, kind: &str, name: &str) {
        if let Some(security) = &self.0.security {
            let resource = format_args!("{kind}:{name}");
            security.audit().changed(caller, operation, &resource);
        }
    }

    /// Executes an operator's request on this node's own sessions, traces and delayed messages. The
    /// asking node merges the answers of all nodes.
    async fn answer(&self, request: Request) -> Result<Answer, Error> {
        let AdminParts {
            core,
            sessions,
            tracer,
            ..
        } = &*self.0;
        let done = |is_found| {
            if is_found {
                Answer::Done
            } else {
                Answer::Absent
            }
        };
        Ok(match request {
            Request::Clients(of, range) => {
                let scope = Scope::Unparked;
                Answer::Clients(
                    list::sessions(sessions, &of, scope, &range, |session| session.client).await,
                )
            }
            Request::Sessions(of, range) => {
                let scope = Scope::of(&of);
                Answer::Sessions(list::sessions(sessions, &of, scope, &range, Some).await)
            }
            Request::Subscriptions {
                client_id,
                topic,
                range,
            } => {
                let client_id = client_id.as_deref();
                let topic = topic.as_deref();
                Answer::Subscriptions(list::subscriptions(sessions, client_id, topic, &range).await)
            }
            Request::Session(client_id) => sessions
                .view(&client_id, Scope::All)
                .map_or(Answer::Absent, |view| {
                    Answer::Session(Box::new(view.session()))
                }),
            Request::Device(client_id) => Box::pin(device::here(sessions, &client_id))
                .await
                .map_or(Answer::Absent, |device| Answer::Device(Box::new(device))),
            Request::Devices(search) => {
                Answer::Devices(Box::pin(device_list::here(sessions, search, None)).await)
            }
            Request::LastDisconnects(ids) => {
                Answer::LastDisconnects(ids.iter().map(|id| sessions.last_disconnect(id)).collect())
            }
            Request::Fleet => Answer::Fleet(self.own_fleet()),
            Request::Trouble(request) => {
                Answer::Trouble(Box::pin(trouble::node::answer(sessions, request)).await)
            }
            Request::Kick(client_id) => done(sessions.kick(&client_id).await),
            Request::Delete(client_id) => match sessions.delete(&client_id).await {
                Ok(is_found) => done(is_found),
                Err(error) => {
                    let text = format!("failed to store the deletion: {error}");
                    return Err(Error::Unavailable(text));
                }
            },
            Request::Trace(trace, cursor) => {
                self.trace_here(&trace).await?;
                let from = cursor.get(&core.node_id().0).copied();
                tracer
                    .read(&trace.id, from)
                    .map_or(Answer::Absent, Answer::Events)
            }
            Request::CancelDelayed(ids) => Box::pin(self.cancel_here(&ids)).await?,
            Request::Recipients { topic, qos } => {
                Answer::Recipients(Box::pin(recipients::here(&self.0, &topic, qos)).await?)
            }
            Request::Busiest { window_ms, limit } => {
                Answer::Busiest(Box::pin(busiest::here(&self.0, window_ms, limit)).await)
            }
            Request::DevicesAt(address, search) => {
                Answer::Devices(Box::pin(device_list::here(sessions, search, Some(address))).await)
            }
            Request::Shared(filters) => Answer::Shared(self.own_shared(&filters).await),
            Request::CountClients => rebalance::count_here(&self.0)?,
            Request::RenewRebalance(run) => {
                self.0.rebalance.renew(run, core.env.now())?;
                Answer::Done
            }
            Request::MoveClients(moves) => {
                Answer::Moved(Box::pin(rebalance::move_here(&self.0, &moves)).await)
            }
            Request::Retire { name, is_dry_run } => {
                Answer::Retired(Box::pin(retire::here(sessions, &name, is_dry_run)).await?)
            }
            Request::Traces => Answer::Traces(tracer.list()),
            Request::StopTrace(id) => done(tracer.stop(&id)),
        })
    }
}
