//! Makes the subscriptions of the remote's session match `--in`. A denied filter is requested again
//! later, and `--out` continues meanwhile.

use std::{collections::BTreeMap, time::Duration};

use bytes::BytesMut;
use mainstem_mqtt::codec::{
    PacketId, Properties, RetainHandling, SubAck, Subscribe, SubscribeOptions, Subscription,
    TopicFilter, Unsubscribe, Utf8Str, client,
};

use super::{
    flights::FIRST_SETUP_ID,
    login::{Terms, explain, lost, malformed, qos, version},
};
use crate::{
    LinkSpec, checkpoint::QOS_UNKNOWN, failure::Failure, running::Running, spec::prefixed,
};

/// The most filters in one packet. AWS IoT closes the connection at more.
const FILTERS_MAX: usize = 8;
/// The time that a remote that sends no messages has for a SUBACK or an UNSUBACK.
const ANSWER_WAIT: Duration = Duration::from_secs(30);
/// The pause before a denied filter is asked for again.
const DENIED_PAUSE: Duration = Duration::from_secs(30);
/// The number of consecutive closes at a SUBSCRIBE that counts as a denial.
const CLOSES_MAX: u32 = 3;

/// A filter at the remote, with the filter's Retain Handling option.
pub(super) type Filter = (String, RetainHandling);

/// The SUBSCRIBEs that are not answered, by packet id.
#[derive(Default)]
pub(super) struct Requests(BTreeMap<u16, Vec<Filter>>);

pub(super) struct Subscriptions<'a> {
    link: &'a Running,
    requests: Requests,
    /// The number of unanswered UNSUBSCRIBEs.
    unsubscribing: usize,
    denied: Vec<Filter>,
    /// A time, and the filters that are requested only then, so that the session's queued messages
    /// arrive first.
    postponed: Option<(Duration, Vec<Filter>)>,
    /// The deadline of the answers, or else the time to ask for the denied filters again.
    due_at: Option<Duration>,
    /// The connections in a row that the remote has closed at a SUBSCRIBE.
    closes: &'a mut u32,
}

/// Returns the QoS of each filter of `--in`, with the remote's prefix.
pub(super) fn wanted(spec: &LinkSpec) -> BTreeMap<String, u8> {
    prefixed(&spec.remote_prefix, &spec.inbound)
        .into_iter()
        .map(|filter| (filter, qos(spec).bits()))
        .collect()
}

fn topic_filter(filter: &str) -> Result<TopicFilter, Failure> {
    let text = Utf8Str::copy_from(filter).map_err(Failure::blocked_by)?;
    TopicFilter::parse(text).map_err(Failure::blocked_by)
}

/// The packet ids for subscriptions. The preceding id belongs to the state topic.
fn packet_ids() -> impl DoubleEndedIterator<Item = PacketId> {
    (FIRST_SETUP_ID + 1..=u16::MAX).filter_map(PacketId::new)
}

// === impl Requests ===

impl Requests {
    /// Appends the SUBSCRIBEs for `filters` to `out`.
    pub(super) fn send(
        spec: &LinkSpec,
        filters: &[Filter],
        out: &mut BytesMut,
    ) -> Result<Self, Failure> {
        let is_v5 = version(spec).is_v5();
        let mut requests = Self::default();
        for (packet_id, part) in packet_ids().zip(filters.chunks(FILTERS_MAX)) {
            let subscriptions = part.iter().map(|(filter, retained)| {
                let options = SubscribeOptions {
                    qos: qos(spec),
                    no_local: is_v5,
                    retain_as_published: is_v5,
                    retain_handling: if is_v5 {
                        *retained
                    } else {
                        RetainHandling::Send
                    },
                };
                topic_filter(filter).map(|filter| Subscription { filter, options })
            });
            let subscribe = Subscribe {
                packet_id,
                properties: Properties::EMPTY,
                subscriptions: subscriptions.collect::<Result<_, _>>()?,
            };
            client::encode_subscribe(&subscribe, version(spec), out)
                .map_err(Failure::blocked_by)?;
            requests.0.insert(packet_id.get(), part.to_vec());
        }
        Ok(requests)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the filters that a SUBACK denies, each with the failure to show.
    pub(super) fn answer(&mut self, suback: &SubAck) -> Result<Vec<(Filter, Failure)>, Failure> {
        let filters = self
            .0
            .remove(&suback.packet_id.get())
            .filter(|filters| filters.len() == suback.reasons.len())
            .ok_or_else(|| malformed("SUBACK does not answer each filter"))?;

        let denied = filters
            .into_iter()
            .zip(&suback.reasons)
            .filter(|(_, reason)| reason.is_error())
            .map(|(filter, reason)| {
                let why = explain(*reason, &suback.properties);
                let text = format!(
                    "the remote rejected the subscription to {}: {why}",
                    filter.0
                );
                (filter, Failure::blocked(text))
            });
        Ok(denied.collect())
    }
}

// === impl Subscriptions ===

impl<'a> Subscriptions<'a> {
    pub(super) fn new(link: &'a Running, closes: &'a mut u32) -> Self {
        Self {
            link,
            requests: Requests::default(),
            unsubscribing: 0,
            denied: Vec::new(),
            postponed: None,
            due_at: None,
            closes,
        }
    }

    /// Appends to `out` the SUBSCRIBEs and UNSUBSCRIBEs that a new connection needs.
    pub(super) fn begin(&mut self, terms: &Terms, out: &mut BytesMut) -> Result<(), Failure> {
        let link = self.link;
        let version = terms.peer.version;
        let wanted = wanted(&link.remote.spec);
        let mut known = link.subscribed();
        let had_session = known.values().any(|qos| *qos != QOS_UNKNOWN);
        let expects_session = had_session && !link.remote.spec.clean_session;
        if !terms.session_present && expects_session && !wanted.is_empty() {
            link.counters.lost_sessions.inc();
            tracing::warn!(
                link = %link.name,
                "the remote has lost the link's session, and the messages that it had for it"
            );
        }
        known.retain(|_, _| terms.session_present);
        link.set_subscribed(known.clone());

        let mut missing = Vec::new();
        for (filter, qos) in &wanted {
            // Each SUBSCRIBE of 3.1.1 brings the retained messages again.
            let retained = match known.get(filter) {
                Some(old) if old == qos && !version.is_v5() => continue,
                // The connection test may have subscribed without requesting the retained messages.
                None | Some(&QOS_UNKNOWN) => RetainHandling::Send,
                Some(_) => RetainHandling::SendIfNew,
            };
            missing.push((filter.clone(), retained));
        }

        let live_until = link.feeds.refill.live_until();
        if *self.closes >= CLOSES_MAX && !missing.is_empty() && !link.remote.spec.out.is_empty() {
            let text = "the remote closes the connection at the subscriptions of --in";
            link.note_denial(Some(Failure::blocked(text)));
            self.denied = missing;
        } else if link.remote.env.now() < live_until {
            self.postponed = Some((live_until, missing));
        } else {
            self.requests = Requests::send(&link.remote.spec, &missing, out)?;
        }

        known.retain(|filter, _| !wanted.contains_key(filter));
        let gone = known
            .keys()
            .map(|filter| topic_filter(filter))
            .collect::<Result<Vec<_>, _>>()?;
        for (packet_id, filters) in packet_ids().rev().zip(gone.chunks(FILTERS_MAX)) {
            let unsubscribe = Unsubscribe {
                packet_id,
                properties: Properties::EMPTY,
                filters: filters.to_vec(),
            };
            client::encode_unsubscribe(&unsubscribe, version, out).map_err(lost)?;
            self.unsubscribing += 1;
        }

        self.note_change();
        Ok(())
    }

    /// Whether the remote has answered all requests.
    pub(super) fn is_settled(&self) -> bool {
        self.requests.is_empty() && self.unsubscribing == 0
    }

    fn note_change(&mut self) {
        let now = self.link.remote.env.now();
        if !self.is_settled() {
            self.due_at = Some(now + ANSWER_WAIT);
            return;
        }
        let mut granted = wanted(&self.link.remote.spec);
        let postponed = self.postponed.iter().flat_map(|(_, filters)| filters);
        for (filter, _) in self.denied.iter().chain(postponed) {
            granted.insert(filter.clone(), QOS_UNKNOWN);
        }
        self.link.set_subscribed(granted);
        self.due_at = (!self.denied.is_empty()).then_some(now + DENIED_PAUSE);
        if self.denied.is_empty() && self.postponed.is_none() {
            *self.closes = 0;
            self.link.note_subscribed();
        }
    }

    pub(super) fn subscribed(&mut self, suback: &SubAck) -> Result<(), Failure> {
        for (filter, denial) in self.requests.answer(suback)? {
            if self.denied.is_empty() {
                self.link.note_denial(Some(denial));
            }
            self.denied.push(filter);
        }
        self.note_change();
        Ok(())
    }

    pub(super) fn unsubscribed(&mut self) -> Result<(), Failure> {
        let left = self.unsubscribing.checked_sub(1);
        self.unsubscribing = left.ok_or_else(|| malformed("it answered what was not asked"))?;
        self.note_change();
        Ok(())
    }

    /// Whether a granted filter matches a remote topic.
    pub(super) fn covers(&self, wanted: &[String], topic: &str) -> bool {
        let is_denied = |filter| self.denied.iter().any(|(denied, _)| denied == filter);
        let matches = |filter: &&String| mainstem_broker_mapping::topic::matches(filter, topic);
        wanted
            .iter()
            .filter(matches)
            .any(|filter| !is_denied(filter))
    }

    /// Extends the deadline, because the answers may follow messages that are arriving or that the
    /// link cannot read yet.
    pub(super) fn note_progress(&mut self) {
        if !self.is_settled() {
            self.note_change();
        }
    }

    /// Counts a close by the remote if a SUBSCRIBE is unanswered.
    pub(super) fn note_close(&mut self) {
        *self.closes += u32::from(!self.requests.is_empty());
    }

    pub(super) fn due_at(&self) -> Option<Duration> {
        let postponed = self.postponed.as_ref().map(|(until, _)| *until);
        self.due_at.into_iter().chain(postponed).min()
    }

    /// Requests the postponed and denied filters that are due. Fails if an answer is overdue.
    pub(super) fn wake(&mut self, now: Duration, out: &mut BytesMut) -> Result<(), Failure> {
        if let Some((_, filters)) = self.postponed.take_if(|(until, _)| *until <= now) {
            self.requests = Requests::send(&self.link.remote.spec, &filters, out)?;
            self.note_change();
        }
        if self.due_at.is_none_or(|at| now < at) {
            return Ok(());
        }
        if !self.is_settled() {
            *self.closes += u32::from(!self.requests.is_empty());
            return Err(lost("the remote did not answer SUBSCRIBE or UNSUBSCRIBE"));
        }
        let denied = std::mem::take(&mut self.denied);
        self.requests = Requests::send(&self.link.remote.spec, &denied, out)?;
        self.note_change();
        Ok(())
    }
}
