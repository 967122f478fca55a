//! The operator's commands on delayed messages. Every node knows all waiting messages, and the
//! leaders of the partitions of `__mqtt_delayed` cancel them.

use mainstem_admin_types::{
    common::{Error, Page, Unreachable},
    mqtt::{Cancelled, Delayed},
};
use mainstem_broker_core::{
    Caller,
    query::{
        fanout::Answers,
        page::{self, Collector, Paging},
    },
};
use mainstem_broker_mapping::topic;
use mainstem_broker_mqtt_delayed::{Envelope, Id};
use mainstem_broker_security::MqttRights;
use mainstem_env::BoxFuture;
use mainstem_env::Timeline;

use super::{
    MqttAdmin,
    rpc::{Answer, Request},
};

/// The number of delayed messages that a listing or a cancellation handles before yielding.
const STEP: usize = 1_000;
/// The time after which cancelling the delayed messages of a topic filter stops, and reports that
/// more are left.
const CANCEL_FOR: std::time::Duration = std::time::Duration::from_secs(5);

/// The time within which the other nodes close the connections of a revoked certificate.
const REVOCATION_DELAY: std::time::Duration = std::time::Duration::from_secs(1);

const INCOMPLETE: &str = "some delayed messages are not loaded";

/// Validates an MQTT topic filter for selecting delayed messages. A filter with the `$delayed/`
/// prefix is rejected too, because it would match nothing and suggest that no message is waiting.
fn check_filter(filter: &str) -> Result<(), Error> {
    if filter.starts_with("$delayed/") {
        let text = "give the filter without $delayed/SECONDS/";
        return Err(Error::Invalid(text.to_owned()));
    }
    super::check_filter(filter)
}

fn shown_delayed(id: Id, envelope: Envelope, time: &Timeline) -> Delayed {
    let due_at_ms = envelope.due_ms(id, time);
    let publish = envelope.publish;
    Delayed {
        id: id.to_string(),
        topic: publish.topic,
        due_at_ms,
        qos: publish.qos as u8,
        retain: publish.retain,
        payload_bytes: publish.payload.len(),
        client_id: envelope.client_id.to_string(),
    }
}

fn parse_id(text: &str) -> Result<Id, Error> {
    let invalid = || Error::Invalid("this is not the id of a delayed message".to_owned());
    Id::parse(text.as_bytes()).ok_or_else(invalid)
}

impl MqttAdmin {
    /// Lists the delayed messages that `caller` may describe, ordered by due time. With `filter`,
    /// lists only the messages whose topics match.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad filter, limit or cursor.
    pub fn delayed<'a>(
        &'a self,
        caller: &'a Caller,
        filter: Option<&'a str>,
        paging: &'a Paging,
    ) -> BoxFuture<'a, Result<Page<Delayed>, Error>> {
        Box::pin(async move {
            filter.map_or(Ok(()), check_filter)?;
            let parts = &self.0;
            let range = paging.range()?;
            let mut after = range.after.as_deref().map(parse_id).transpose()?;

            let is_complete = parts.delayed.catch_up().await;
            let mut collector = Collector::new(range.limit);
            let sight = self.sight(caller);
            loop {
                let found = parts.delayed.page(after, STEP);
                after = found.last().map(|(id, _)| *id);
                let has_room = found.into_iter().all(|(id, envelope)| {
                    let name = &envelope.publish.topic;
                    let is_listed = filter.is_none_or(|filter| topic::matches(filter, name))
                        && sight.shows(name);
                    let item = || {
                        is_listed.then(|| shown_delayed(id, envelope, &parts.core.env.timeline()))
                    };
                    collector.examine(&id.to_string(), item)
                });

                if !has_room || after.is_none() {
                    break;
                }
                tokio::task::yield_now().await;
            }

            let node = parts.core.node_id().0;
            let error = INCOMPLETE.to_owned();
            let answers = Answers {
                answered: vec![(node, collector.finish())],
                unreachable: Vec::from_iter((!is_complete).then_some(Unreachable { node, error })),
            };
            Ok(page::merge(answers, range.limit))
        })
    }

    /// Cancels one delayed message, if `caller` may write the message's topic.
    ///
    /// # Errors
    /// [`Error::NotFound`], [`Error::Denied`], or [`Error::Conflict`] if the message is being
    /// published. After [`Error::Unavailable`], the message may have been cancelled.
    pub fn cancel_delayed<'a>(
        &'a self,
        caller: &'a Caller,
        id: &'a str,
    ) -> BoxFuture<'a, Result<Cancelled, Error>> {
        Box::pin(async move {
            let parts = &self.0;
            let parsed = parse_id(id)?;
            let is_complete = parts.delayed.catch_up().await;
            let found = parts
                .delayed
                .get(parsed)
                .map(|envelope| envelope.publish.topic);
            let Some(name) = found.filter(|name| self.sight(caller).shows(name)) else {
                return Err(if is_complete {
                    Error::NotFound("no delayed message with this id waits".to_owned())
                } else {
                    Error::Unavailable(INCOMPLETE.to_owned())
                });
            };

            if let Some(rules) = &parts.rules
                && !self.may_cancel(Some(&rules.compile(caller)), &name)
            {
                rules.audit_denial(caller, "write", &name);
                let text = format!("{} is not allowed to write this topic", caller.principal);
                return Err(Error::Denied(text));
            }

            let mut done = Cancelled::default();
            self.cancel_all(vec![parsed], &mut done).await?;
            if done.cancelled == 0 {
                return Err(Error::Conflict("the message is being published".to_owned()));
            }

            self.audit(caller, "cancel-delayed", "mqtt", &name);
            Ok(done)
        })
    }

    /// Cancels the delayed messages whose topics `filter` matches and `caller` may write.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad filter. After [`Error::Unavailable`], some messages may have
    /// been cancelled.
    pub fn cancel_delayed_matching<'a>(
        &'a self,
        caller: &'a Caller,
        filter: &'a str,
    ) -> BoxFuture<'a, Result<Cancelled, Error>> {
        Box::pin(async move {
            check_filter(filter)?;
            let parts = &self.0;
            if !parts.delayed.catch_up().await {
                return Err(Error::Unavailable(INCOMPLETE.to_owned()));
            }
            self.audit(caller, "cancel-delayed", "mqtt", filter);
            let rights = parts.rules.as_ref().map(|rules| rules.compile(caller));
            let is_selected = |envelope: &Envelope| {
                let name = &envelope.publish.topic;
                topic::matches(filter, name) && self.may_cancel(rights.as_ref(), name)
            };
            self.cancel_selected(&is_selected).await
        })
    }

    /// Cancels the delayed messages that MQTT clients have published as the users that `is_revoked`
    /// selects. Call this after `caller` has revoked the certificates of `name`.
    ///
    /// # Errors
    /// After [`Error::Unavailable`], some messages may have been cancelled.
    pub fn cancel_delayed_of_revoked<'a>(
        &'a self,
        caller: &'a Caller,
        name: &'a str,
        is_revoked: &'a (dyn Fn(&str) -> bool + Sync),
    ) -> BoxFuture<'a, Result<Cancelled, Error>> {
        // An operator's publish has no client id, and comes with no certificate.
        let is_selected = move |envelope: &Envelope| {
            let user = envelope.user.as_ref();
            !envelope.client_id.is_empty()
                && user.is_some_and(|user| is_revoked(user.principal.name()))
        };

        Box::pin(async move {
            let cancel = || async {
                if !self.0.delayed.catch_up().await {
                    return Err(Error::Unavailable(INCOMPLETE.to_owned()));
                }
                self.cancel_selected(&is_selected).await
            };

            let first = cancel().await?;
            if first.cancelled + first.too_late == 0 {
                return Ok(first);
            }
            self.audit(caller, "cancel-delayed", "user", name);

            // The device may go on publishing until its node has closed the connection.
            self.0.core.env.sleep(REVOCATION_DELAY).await;
            let second = cancel().await?;
            Ok(Cancelled {
                cancelled: first.cancelled + second.cancelled,
                too_late: first.too_late.max(second.too_late),
                more: second.more,
            })
        })
    }

    /// Cancels the waiting messages that `is_selected` accepts, for at most [`CANCEL_FOR`].
    async fn cancel_selected(
        &self,
        is_selected: &(dyn Fn(&Envelope) -> bool + Sync),
    ) -> Result<Cancelled, Error> {
        let env = &self.0.core.env;
        let until = env.now() + CANCEL_FOR;
        let mut done = Cancelled::default();
        let mut after = None;
        while !done.more {
            let mut found = self.0.delayed.page(after, STEP);
            let Some((last, _)) = found.last() else { break };
            after = Some(*last);

            found.retain(|(_, envelope)| is_selected(envelope));
            if !found.is_empty() {
                let ids = found.into_iter().map(|(id, _)| id).collect();
                self.cancel_all(ids, &mut done).await?;
            }

            done.more = done.cancelled > 0 && env.now() >= until;
            tokio::task::yield_now().await;
        }
        Ok(done)
    }

    fn may_cancel(&self, rights: Option<&MqttRights>, name: &str) -> bool {
        let parts = &self.0;
        let image = self.0.core.image();
        rights.is_none_or(|rights| rights.may_write(name, parts.router.planned_route(&image, name)))
    }

    /// Asks the leaders of `__mqtt_delayed` to cancel the delayed messages `ids`, and adds the
    /// counts to `done`.
    async fn cancel_all(&self, ids: Vec<Id>, done: &mut Cancelled) -> Result<(), Error> {
        let request = Request::CancelDelayed(ids.iter().map(Id::to_string).collect());
        let answers = self.ask_all(request).await.of(|answer| match answer {
            Answer::Cancelled(cancelled, too_late) => Some((cancelled, too_late)),
            _ => None,
        });

        let before = done.cancelled + done.too_late;
        for (_, (cancelled, too_late)) in &answers.answered {
            done.cancelled += cancelled;
            done.too_late += too_late;
        }

        // No leader has reported on the remaining messages, so they are published by now, or their
        // leader is missing.
        let rest = ids
            .len()
            .saturating_sub(done.cancelled + done.too_late - before);
        let delayed = &self.0.delayed;
        if rest > 0 {
            let is_complete = delayed.catch_up().await;
            let waiting = ids.iter().filter(|id| delayed.get(**id).is_some()).count();
            let intended: usize = answers.answered.iter().map(|(_, counts)| counts.1).sum();
            if !is_complete || waiting > intended || !answers.unreachable.is_empty() {
                return Err(Error::Unavailable(format!(
                    "a leader of delayed messages has not answered, so more than {} may be cancelled; \
                     list them and try again",
                    done.cancelled
                )));
            }
        }

        done.too_late += rest;
        Ok(())
    }

    /// Cancels the delayed messages among `ids` whose partitions this node leads, and answers with
    /// the counts.
    pub(super) async fn cancel_here(&self, ids: &[String]) -> Result<Answer, Error> {
        let ids: Result<Vec<Id>, Error> = ids.iter().map(|id| parse_id(id)).collect();
        let outcome = self.0.delayed.cancel(&ids?).await;
        let failed =
            |error| Error::Unavailable(format!("failed to store the cancellation: {error}"));
        let (cancelled, too_late) = outcome.map_err(failed)?;
        Ok(Answer::Cancelled(cancelled, too_late))
    }
}
