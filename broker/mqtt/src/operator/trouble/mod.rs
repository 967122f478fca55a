//! Explains why a device is missing, or misses messages.
//!
//! No single node can tell: a device that one node has lost may be online at another. So a listing
//! first asks every node for the suspects in its [`incidents`](crate::incidents), then asks every
//! node for its [`evidence`] on those suspects, and then reaches a [`verdict`] on each. The nodes
//! are told which suspects have recovered, so that the next listing need not examine these again.

mod evidence;
mod inquiry;
mod lost_gauge;
pub(super) mod node;
mod reasons;
mod silent;
mod summary;
mod verdict;

use std::cmp::Reverse;

use mainstem_admin_types::{
    common::{Error, Page, Unreachable},
    mqtt::{
        AccessFailures, ConnectionEnd, DeviceState, DeviceVerdict, Diagnosis, Presence,
        TroubleSelection, TroubledDevice, TroubledPage,
    },
};
use mainstem_broker_core::{
    Caller,
    query::page::{self, Paging},
};
use mainstem_broker_mapping::presence;
use mainstem_broker_security::FILTER_PREFIX;
use mainstem_env::BoxFuture;

use self::{
    evidence::Evidence,
    inquiry::Inquiry,
    node::{TroubleAnswer, TroubleRequest},
};
use super::{MqttAdmin, check_client_id, sight::VisibleTopics};

/// The number of suspects that are examined for one page.
const SUSPECTS_PER_PAGE: usize = 2_000;

/// Removes the filters and the topic that the caller may not describe.
fn hide_filters(sight: &VisibleTopics<'_>, evidence: &mut Evidence) {
    if let Some(failure) = &mut evidence.failure
        && !sight.shows_filter(&failure.topic)
    {
        failure.topic.clear();
    }
    for subscription in evidence
        .subscriptions
        .iter_mut()
        .chain(&mut evidence.withheld)
    {
        if !sight.shows_filter(&subscription.filter) {
            subscription.filter.clear();
        }
        if !subscription
            .narrowed_to
            .iter()
            .all(|filter| sight.shows(filter))
        {
            subscription.narrowed_to.clear();
        }
    }
    evidence
        .subscriptions
        .retain(|subscription| !subscription.filter.is_empty());
}

fn cut_to_limit(page: &mut Page<TroubledDevice>, limit: usize) {
    if page.items.len() > limit {
        page.items.truncate(limit);
        page.next = page
            .items
            .last()
            .map(|last| page::encode_cursor(&last.client_id));
    }
}

impl MqttAdmin {
    /// Returns the verdict on a client id, and the nodes that have not contributed to the verdict.
    /// The diagnosis is empty for an unknown client id.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad client id.
    pub fn diagnosis<'a>(
        &'a self,
        caller: &'a Caller,
        client_id: &'a str,
    ) -> BoxFuture<'a, Result<(Diagnosis, Vec<Unreachable>), Error>> {
        Box::pin(async move {
            check_client_id(client_id)?;
            let mut inquiry = Inquiry::new(self);
            let mut found = inquiry.evidence(vec![client_id.to_owned()], true).await;
            let mut evidence = found.pop().unwrap_or_default();
            if evidence.connected_at_ms.is_none()
                && let Some(end) = self.end_in_presence(client_id).await
            {
                evidence.add_if_newest(end);
            }
            hide_filters(&self.sight(caller), &mut evidence);
            let now_ms = self.0.core.env.wall_ms();
            let diagnosis = Diagnosis {
                verdict: evidence
                    .is_known()
                    .then(|| verdict::decide(&evidence, now_ms)),
                subscriptions: evidence.subscriptions,
                disconnects: evidence.ends,
                last_rejection: evidence.rejection,
            };
            Ok((diagnosis, inquiry.unreachable))
        })
    }

    /// Returns the disconnect in a client's last presence record, if this node can read one now.
    async fn end_in_presence(&self, client_id: &str) -> Option<ConnectionEnd> {
        let mut name = String::new();
        if self.0.core.image().presence_topic().is_none()
            || !presence::write_name(client_id, &mut name)
        {
            return None;
        }
        let entry = self
            .0
            .retained
            .page(&name, None, 1)
            .await
            .ok()?
            .entries
            .pop()?;
        let record = Presence::from_json(&entry.message.payload)?;
        self.0.presence.end_unless_retired(&record)
    }

    /// Lists the troubled devices by client id, including the devices that have no session.
    ///
    /// # Errors
    /// [`Error::Invalid`] for a bad limit or cursor.
    pub fn troubled<'a>(
        &'a self,
        caller: &'a Caller,
        of: &'a TroubleSelection,
        paging: &'a Paging,
    ) -> BoxFuture<'a, Result<TroubledPage, Error>> {
        Box::pin(async move {
            let mut inquiry = Inquiry::new(self);
            if let Some(seconds) = of.silent_seconds {
                let mut page = self
                    .silent_page(&mut inquiry, of, seconds.get(), paging)
                    .await?;
                page.unreachable = inquiry.unreachable;
                return Ok(TroubledPage {
                    page,
                    evicted: false,
                    covered_seconds: None,
                });
            }

            let mut page = self.troubled_page(&mut inquiry, caller, of, paging).await?;
            let totals = inquiry.totals().await;
            let evicted = totals
                .incomplete
                .iter()
                .any(|state| of.state.is_none_or(|wanted| wanted == *state));
            page.unreachable = inquiry.unreachable;
            Ok(TroubledPage {
                page,
                evicted,
                covered_seconds: totals.covered_seconds(),
            })
        })
    }

    async fn troubled_page(
        &self,
        inquiry: &mut Inquiry<'_>,
        caller: &Caller,
        of: &TroubleSelection,
        paging: &Paging,
    ) -> Result<Page<TroubledDevice>, Error> {
        let mut range = paging.range()?;
        range.limit = SUSPECTS_PER_PAGE;
        let mut states = DeviceState::TROUBLES.to_vec();
        states.retain(|state| of.state.is_none_or(|wanted| wanted == *state));

        let request = TroubleRequest::Suspects {
            states: states.clone(),
            prefix: of.prefix.clone(),
            range,
        };
        let suspects = inquiry.suspects(request, of).await;
        let found = inquiry.evidence(suspects.items.clone(), false).await;

        let sight = self.sight(caller);
        let now_ms = self.0.core.env.wall_ms();
        let mut page = Page::of(Vec::new(), suspects.next);
        let mut outdated = Vec::new();
        for (client_id, mut evidence) in suspects.items.into_iter().zip(found) {
            if let Some(until_ms) = evidence.outdated_until_ms() {
                outdated.push((client_id.clone(), until_ms));
            }
            hide_filters(&sight, &mut evidence);
            let verdict = verdict::decide(&evidence, now_ms);
            let has_session = evidence.has_session;
            if states.contains(&verdict.state)
                && of.has_session.is_none_or(|wanted| wanted == has_session)
            {
                page.items.push(TroubledDevice {
                    client_id,
                    has_session,
                    verdict,
                });
            }
        }

        if !outdated.is_empty() {
            inquiry.ask(TroubleRequest::Forget(outdated)).await;
        }
        cut_to_limit(&mut page, paging.limit);
        Ok(page)
    }

    /// Returns the verdict on each of the client ids that is in trouble, in the same order.
    pub(super) async fn troubles_of(
        &self,
        caller: &Caller,
        client_ids: Vec<String>,
    ) -> Vec<Option<DeviceVerdict>> {
        let found = Inquiry::new(self).evidence(client_ids, false).await;

        let sight = self.sight(caller);
        let now_ms = self.0.core.env.wall_ms();
        let verdicts = found.into_iter().map(|mut evidence| {
            hide_filters(&sight, &mut evidence);
            let verdict = verdict::decide(&evidence, now_ms);
            DeviceState::TROUBLES
                .contains(&verdict.state)
                .then_some(verdict)
        });
        verdicts.collect()
    }

    /// Takes a device whose session was deleted off the lists of troubled devices.
    pub(super) async fn forget_trouble(&self, client_id: &str) {
        let outdated = vec![(client_id.to_owned(), self.0.core.env.wall_ms())];
        let request = TroubleRequest::Forget(outdated);
        Inquiry::new(self).ask(request).await;
    }

    /// Returns the recent failed logins and narrowed subscriptions, and the nodes whose entries are
    /// missing.
    pub fn access_failures<'a>(
        &'a self,
        caller: &'a Caller,
    ) -> BoxFuture<'a, (AccessFailures, Vec<Unreachable>)> {
        Box::pin(async move {
            let mut all = AccessFailures::default();
            let mut inquiry = Inquiry::new(self);
            for (_, answer) in inquiry.ask(TroubleRequest::AccessFailures).await.answered {
                if let TroubleAnswer::AccessFailures(part) = answer {
                    all.failed_logins.extend(part.failed_logins);
                    all.narrowed_subscriptions
                        .extend(part.narrowed_subscriptions);
                }
            }
            let sight = self.sight(caller);
            all.narrowed_subscriptions.retain(|narrowed| {
                let filter = narrowed.resource.strip_prefix(FILTER_PREFIX);
                filter.is_some_and(|filter| sight.shows_filter(filter))
            });
            for list in [&mut all.failed_logins, &mut all.narrowed_subscriptions] {
                list.sort_by_key(|entry| Reverse(entry.time_ms));
            }
            (all, inquiry.unreachable)
        })
    }
}
