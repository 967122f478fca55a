//! A trace of one client across the cluster. Every broker records the trace, and any broker can
//! read it.
//!
//! Each read carries the full definition of the trace, so a node that has restarted or was
//! unreachable starts recording too.

use std::{cmp::Reverse, collections::BTreeMap, time::Duration};

use mainstem_admin_types::{
    common::{Error, Page},
    mqtt::{Event, TRACE_SECONDS_MAX, Trace, TraceList, TracePage},
};
use mainstem_broker_core::{
    Caller,
    query::page::{decode_cursor, encode_cursor},
};
use mainstem_broker_mapping::{presence, topic};
use mainstem_broker_mqtt_base::is_readable;
use mainstem_env::BoxFuture;
use mainstem_metadata::PRESENCE_TOPIC;

use super::{
    MqttAdmin, check_client_id,
    rpc::{Answer, Request},
    tracer::{Cursor, Definition},
    trouble::node::trace_withheld,
};

const UNKNOWN: &str = "no such trace: it was stopped, or its events are no longer kept";

impl MqttAdmin {
    /// Starts to record the packets of a client id at every node.
    ///
    /// # Errors
    /// [`Error::Invalid`], or [`Error::Exhausted`] at the limit of traces.
    pub fn start_trace<'a>(
        &'a self,
        caller: &'a Caller,
        client_id: &'a str,
        seconds: u32,
    ) -> BoxFuture<'a, Result<Trace, Error>> {
        Box::pin(async move {
            check_client_id(client_id)?;
            if !(1..=TRACE_SECONDS_MAX).contains(&seconds) {
                let text = format!("a trace lasts from 1 to {TRACE_SECONDS_MAX} seconds");
                return Err(Error::Invalid(text));
            }
            let core = &self.0.core;
            let trace = Definition {
                id: format!("{:032x}", u128::from_be_bytes(core.env.random_uuid())),
                client_id: client_id.to_owned(),
                remaining: Duration::from_secs(seconds.into()),
            };
            self.trace_here(&trace).await?;
            self.audit(caller, "trace-client", "mqtt-session", client_id);
            let id = trace.id.clone();
            let answers = self.ask_all(Request::Trace(trace, Cursor::new())).await;
            Ok(Trace {
                id,
                client_id: client_id.to_owned(),
                seconds,
                unreachable: answers.unreachable,
            })
        })
    }

    /// Starts recording a trace at this node, unless the trace is running or has ended.
    pub(super) async fn trace_here(&self, trace: &Definition) -> Result<(), Error> {
        let parts = &self.0;
        if !trace.remaining.is_zero() && parts.tracer.definition(&trace.id).is_none() {
            parts.tracer.start(&parts.core, trace)?;
            trace_withheld(&parts.sessions, &trace.client_id).await;
        }
        Ok(())
    }

    /// Lists the running traces, and the ended ones that can still be read, by their ends, the latest
    /// first.
    pub fn traces(&self) -> BoxFuture<'_, TraceList> {
        Box::pin(async move {
            let mut items = self.0.tracer.list();
            let answers = self.ask_all(Request::Traces).await.of(Answer::into_traces);
            items.extend(answers.answered.into_iter().flat_map(|(_, own)| own));
            let unreachable = answers.unreachable;

            let by_id: BTreeMap<_, _> = items
                .into_iter()
                .map(|trace| (trace.id.clone(), trace))
                .collect();
            let mut items: Vec<_> = by_id.into_values().collect();
            items.sort_by_key(|trace| Reverse(trace.ends_at_ms));
            TraceList { items, unreachable }
        })
    }

    /// Finds a trace here, or else at another node, because this node may have restarted since.
    async fn find_trace(&self, id: &str) -> Result<Definition, Error> {
        if let Some(trace) = self.0.tracer.definition(id) {
            return Ok(trace);
        }

        let listed = self.traces().await.items;
        let Some(trace) = listed.into_iter().find(|trace| trace.id == id) else {
            return Err(Error::NotFound(UNKNOWN.to_owned()));
        };
        Ok(Definition {
            id: trace.id,
            client_id: trace.client_id,
            remaining: Duration::from_millis(trace.remaining_ms),
        })
    }

    /// Returns the events since `cursor`, ordered by the clocks of the nodes. A message includes
    /// its content only if `caller` may currently read the topic.
    ///
    /// # Errors
    /// [`Error::NotFound`], or [`Error::Invalid`] for a bad cursor.
    pub fn read_trace<'a>(
        &'a self,
        caller: &'a Caller,
        id: &'a str,
        cursor: Option<&'a str>,
    ) -> BoxFuture<'a, Result<TracePage, Error>> {
        Box::pin(async move {
            let mut cursor: Cursor = cursor.map(decode_cursor).transpose()?.unwrap_or_default();
            let trace = self.find_trace(id).await?;
            let is_over = trace.remaining.is_zero();
            let answers = self
                .ask_all(Request::Trace(trace, cursor.clone()))
                .await
                .of(Answer::into_events);

            let mut events = Vec::new();
            let mut dropped = 0;
            for (node, recorded) in answers.answered {
                cursor.insert(node, recorded.next);
                dropped += recorded.dropped;
                events.extend(recorded.events);
            }
            events.sort_by_key(|event| event.time_ms);

            self.withhold_content(caller, &mut events);
            let sight = self.sight(caller);
            for event in &mut events {
                sight.hide_names(event);
            }

            let page = Page {
                items: events,
                next: (!is_over).then(|| encode_cursor(&cursor)),
                unreachable: answers.unreachable,
            };
            Ok(TracePage { page, dropped })
        })
    }

    /// Ends a trace and discards its events.
    ///
    /// # Errors
    /// [`Error::NotFound`], or [`Error::Unavailable`] if a node that may have the trace does not
    /// answer.
    pub fn stop_trace<'a>(&'a self, id: &'a str) -> BoxFuture<'a, Result<(), Error>> {
        Box::pin(async move {
            let answers = self.ask_all(Request::StopTrace(id.to_owned())).await;
            answers.of(Answer::into_done).first(UNKNOWN).map(drop)
        })
    }

    fn withhold_content(&self, caller: &Caller, events: &mut [Event]) {
        let parts = &self.0;
        let Some(rules) = &parts.rules else { return };
        let rights = rules.compile(caller);
        let image = parts.core.image();

        for message in events.iter_mut().filter_map(|event| event.message.as_mut()) {
            let name = message.topic.as_str();
            let is_allowed = topic::is_legal_name(name) && {
                let is_alias =
                    image.presence_topic().is_some() && topic::matches(presence::ALIASES, name);
                let stored_in = if is_alias {
                    Some(PRESENCE_TOPIC)
                } else {
                    parts.router.read_from(&image, name)
                };
                let store = stored_in.and_then(|stored_in| image.topic(stored_in));
                rights.may_read_any_key(name, stored_in)
                    && store.is_none_or(|store| is_readable(&parts.core, store))
            };
            if !is_allowed {
                message.payload = None;
                message.properties.clear();
            }
        }
    }
}
