//! The metrics of links. Only the node that runs a link exports that link's samples.

use std::{
    collections::BTreeMap,
    fmt::Display,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use mainstem_admin_types::{
    links::{State, Status},
    topic_text::TopicText,
};
use mainstem_broker_core::gauges::count;
use mainstem_env::metric;
use mainstem_mqtt::link::UNCERTAINTY_PROPERTY;
use parking_lot::Mutex;
use prometheus::{IntCounter, IntCounterVec, IntGaugeVec, Registry};

use crate::failure::plain;

/// The reason for which a record is not copied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Skip {
    /// The record was deleted before the link could read it.
    Retention,
    /// The record cannot be decoded.
    Corrupt,
    /// An inbound QoS 0 message is too large. The remote would not resend it to a blocked link.
    TooLarge,
    /// An inbound MQTT message is outside `--in`, or is invalid and has QoS 0.
    Invalid,
    Expired,
    /// The ACLs of the link's user deny the record.
    NotAuthorized,
    /// An operator has run `link skip`.
    Operator,
    /// The record has passed the link before.
    Loop,
    /// The record is older than `--max-age`.
    MaxAge,
    /// The message is live, and was published before the link's present connection.
    NotConnected,
    /// The record was deleted before the link could read it, and may not have matched its filters.
    MaybeMissed,
}

pub(crate) struct Metrics {
    /// Up, paused, blocked, stalled, the records that are set aside, and the lag in records and in seconds.
    gauges: [IntGaugeVec; 7],
    sent: IntCounterVec,
    received: IntCounterVec,
    skipped: IntCounterVec,
    overtaking: IntCounterVec,
    deleted_topics: IntCounterVec,
    lost_sessions: IntCounterVec,
}

/// The counters of one link.
#[derive(Clone)]
pub(crate) struct Counters {
    link: String,
    pub(crate) sent: IntCounter,
    pub(crate) received: IntCounter,
    skipped: [IntCounter; Skip::LABELS.len()],
    overtaking: IntCounter,
    deleted_topics: IntCounter,
    pub(crate) lost_sessions: IntCounter,
    /// The loss from the last deletion of a topic, for the link's last error.
    deletion: Arc<Mutex<Option<TopicText>>>,
    /// The last report of retained deletions that a remote does not get, for the link's last error.
    missed_deletions: Arc<Mutex<Option<TopicText>>>,
    /// The highest uncertainty of a time that the link has sent, for the link's last error.
    uncertainty_s: Arc<AtomicU64>,
}

impl Skip {
    /// The metric labels, in the order of the variants.
    const LABELS: [&str; 11] = [
        "retention",
        "corrupt",
        "too_large",
        "invalid",
        "expired",
        "not_authorized",
        "operator",
        "loop",
        "max_age",
        "not_connected",
        "maybe_missed",
    ];

    pub(crate) fn label(self) -> &'static str {
        Self::LABELS[self as usize]
    }
}

// === impl Metrics ===

impl Metrics {
    pub(crate) fn new(registry: &Registry) -> prometheus::Result<Self> {
        Ok(Self {
            gauges: [
                metric!(registry, IntGaugeVec "mainstem_link_up" ["link"],
                    "Whether the link is connected."
                )?,
                metric!(registry, IntGaugeVec "mainstem_link_paused" ["link"],
                    "Whether the link is paused."
                )?,
                metric!(registry, IntGaugeVec "mainstem_link_blocked" ["link"],
                    "Whether the link waits for an operator to fix a rejection."
                )?,
                metric!(registry, IntGaugeVec "mainstem_link_stalled" ["link"],
                    "Whether the link has had records for a minute without getting on."
                )?,
                metric!(registry, IntGaugeVec "mainstem_link_set_aside_records" ["link"],
                    "Records that the link has set aside, because the destination has rejected them or \
                     an earlier one."
                )?,
                metric!(registry, IntGaugeVec "mainstem_link_lag_records" ["link"],
                    "Records that the remote has not acknowledged, or that the link has not read."
                )?,
                metric!(registry, IntGaugeVec "mainstem_link_lag_seconds" ["link"],
                    "The age of the first record that the remote has not acknowledged."
                )?,
            ],
            sent: metric!(registry, IntCounterVec "mainstem_link_sent_total" ["link"],
                "Records that the remote has acknowledged."
            )?,
            received: metric!(registry, IntCounterVec "mainstem_link_received_total" ["link"],
                "Records from the remote that are stored here."
            )?,
            skipped: metric!(registry,
                IntCounterVec "mainstem_link_skipped_total" ["link", "reason"],
                "Records that the link has not copied."
            )?,
            overtaking: metric!(registry, IntCounterVec "mainstem_link_overtaking_total" ["link"],
                "MQTT messages that were in flight behind a rejected one, and may have arrived \
                 before it."
            )?,
            lost_sessions: metric!(registry,
                IntCounterVec "mainstem_link_lost_sessions_total" ["link"],
                "Logins at which an MQTT remote had lost the link's session, and any messages \
                 that waited in it."
            )?,
            deleted_topics: metric!(registry,
                IntCounterVec "mainstem_link_deleted_topics_total" ["link"],
                "Topics, here or at the remote, that were deleted while the link read them."
            )?,
        })
    }

    pub(crate) fn counters(&self, link: &str) -> Counters {
        Counters {
            link: link.to_owned(),
            sent: self.sent.with_label_values(&[link]),
            received: self.received.with_label_values(&[link]),
            skipped: Skip::LABELS.map(|reason| self.skipped.with_label_values(&[link, reason])),
            overtaking: self.overtaking.with_label_values(&[link]),
            deleted_topics: self.deleted_topics.with_label_values(&[link]),
            lost_sessions: self.lost_sessions.with_label_values(&[link]),
            deletion: Arc::default(),
            uncertainty_s: Arc::default(),
            missed_deletions: Arc::default(),
        }
    }

    /// Sets the gauges of a link. An unknown figure gets no sample.
    pub(crate) fn show(&self, link: &str, status: &Status) {
        let is = |state| Some(u64::from(status.state == state));
        let values = [
            is(State::Connected).max(is(State::Stalled)),
            is(State::Paused),
            is(State::Blocked),
            Some(u64::from(status.stalled_seconds.is_some())),
            Some(status.set_aside.unwrap_or(0)),
            status.lag_records,
            status.lag_seconds,
        ];
        for (gauge, value) in self.gauges.iter().zip(values) {
            match value {
                Some(value) => gauge.with_label_values(&[link]).set(count(value)),
                None => drop(gauge.remove_label_values(&[link])),
            }
        }
    }

    /// Removes the samples of a link that no longer runs here. Some samples may not exist.
    pub(crate) fn forget(&self, link: &str) {
        for gauge in &self.gauges {
            let _ = gauge.remove_label_values(&[link]);
        }
        for counter in [
            &self.sent,
            &self.received,
            &self.overtaking,
            &self.deleted_topics,
            &self.lost_sessions,
        ] {
            let _ = counter.remove_label_values(&[link]);
        }
        for reason in Skip::LABELS {
            let _ = self.skipped.remove_label_values(&[link, reason]);
        }
    }
}

// === impl Counters ===

impl Counters {
    /// Counts and logs `count` records, of which `record` is the first.
    pub(crate) fn skip(&self, why: Skip, count: u64, record: &dyn Display) {
        self.skipped[why as usize].inc_by(count);
        let reason = why.label();
        tracing::warn!(link = %self.link, reason, count, %record, "link skipped records");
    }

    /// Reports `count` messages that were in flight after `record`, which the remote has rejected.
    pub(crate) fn overtaking(&self, count: u64, record: &dyn Display) {
        self.overtaking.inc_by(count);
        tracing::warn!(link = %self.link, count, %record, "messages may have overtaken a rejected one");
    }

    /// Logs `record` as the first set-aside record of a topic.
    pub(crate) fn set_aside(&self, record: &dyn Display, reason: &str) {
        tracing::warn!(link = %self.link, %record, reason, "link set a rejected message aside");
    }

    /// Logs `record` as the first of a rejected topic that waits in the log, without a copy.
    pub(crate) fn left_in_log(&self, record: &dyn Display, reason: &str) {
        tracing::warn!(link = %self.link, %record, reason, "rejected messages wait in the log, where retention may delete them");
    }

    /// Reports the deletion of a topic that the link reads.
    pub(crate) fn deleted(&self, topic: &dyn Display) {
        self.deleted_topics.inc();
        let topic = topic.to_string();
        tracing::warn!(link = %self.link, topic, "a topic that the link reads was deleted");
    }

    /// Counts the `unsent` records that a deleted topic had when the link last saw the topic's end.
    pub(crate) fn lost_with(&self, topic: TopicText, unsent: u64) {
        let how = match unsent {
            0 => String::new(),
            _ => {
                self.skip(Skip::Retention, unsent, &topic);
                format!(" with at least {unsent} unread offsets")
            }
        };
        let loss = plain!(" was deleted{how}; the link may not have copied all of it");
        *self.deletion.lock() = Some(plain!("the ").then(topic).then(loss));
    }

    /// Reports that the link cannot send all retained deletions that `remote` has missed.
    pub(crate) fn missed_deletions(&self, remote: &str) {
        tracing::warn!(link = %self.link, remote, "link cannot send all retained deletions that its remote has missed");
        let text = plain!(
            "{remote} may retain messages that were deleted while the link was at another address; \
             delete them there"
        );
        *self.missed_deletions.lock() = Some(text);
    }

    /// Reports that the link sends a record whose time may be wrong by `uncertainty_ms`.
    pub(crate) fn uncertain_time(&self, uncertainty_ms: i64, record: &dyn Display) {
        let seconds = uncertainty_ms.unsigned_abs().div_ceil(1000);
        if self.uncertainty_s.fetch_max(seconds, Ordering::Relaxed) < seconds {
            tracing::warn!(link = %self.link, %record, uncertainty_seconds = seconds, "link sends records whose time is uncertain");
        }
    }

    /// The last [`Counters::lost_with`], the last [`Counters::missed_deletions`] and the highest
    /// [`Counters::uncertain_time`], in words.
    pub(crate) fn losses(&self) -> impl Iterator<Item = TopicText> {
        let uncertainty = match self.uncertainty_s.load(Ordering::Relaxed) {
            0 => None,
            seconds => Some(plain!(
                "some records were sent with a time that may be wrong by up to {seconds} s; they have \
                 the header {UNCERTAINTY_PROPERTY}"
            )),
        };
        let texts = [&self.deletion, &self.missed_deletions].map(|text| text.lock().clone());
        texts.into_iter().flatten().chain(uncertainty)
    }

    /// Returns the number of skipped records for each reason that has occurred.
    pub(crate) fn skipped(&self) -> BTreeMap<String, u64> {
        Skip::LABELS
            .iter()
            .zip(&self.skipped)
            .map(|(reason, counter)| ((*reason).to_owned(), counter.get()))
            .filter(|(_, count)| *count > 0)
            .collect()
    }

    /// Returns a count that rises whenever the link copies a record.
    pub(crate) fn progress(&self) -> u64 {
        self.sent.get() + self.received.get()
    }
}
