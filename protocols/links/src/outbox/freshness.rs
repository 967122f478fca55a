//! Decides which records are too old to send, by `--max-age`, `--live` and `--live-qos0`.
//!
//! A topic's present retained value is state and not a command, so it is sent at any age.

use std::{collections::BTreeMap, sync::Arc};

use mainstem_broker::Message;
use mainstem_broker_mapping::{QoS, filter, topic};
use mainstem_record::{Offset, PartitionId};
use parking_lot::Mutex;

use super::{Body, Outgoing};
use crate::{LinkSpec, metrics::Skip, refill::NO_OFFSET, selection::Selection, spec::prefixed};

pub(crate) struct Freshness {
    selection: Arc<Selection>,
    age_ms_max: Option<i64>,
    live: Vec<LiveFilter>,
    is_qos_0_live: bool,
    login: Mutex<Login>,
}

/// A filter of `--live`, with the local prefix.
struct LiveFilter {
    filter: String,
    /// The filters of `--out` that are neither live nor wider than this one. Their messages wait.
    exempt: Vec<String>,
}

/// The state of the log at the link's last login.
#[derive(Default)]
struct Login {
    wall_ms: i64,
    /// The committed ends that the link knew. Producers choose their own timestamps, so `wall_ms`
    /// decides only in the other partitions.
    ends: BTreeMap<PartitionId, Offset>,
}

impl Freshness {
    pub(super) fn new(selection: Arc<Selection>, spec: &LinkSpec) -> Self {
        let live = prefixed(&spec.local_prefix, &spec.live);
        let mut waiting = prefixed(&spec.local_prefix, &spec.out);
        waiting.retain(|out| !live.contains(out));
        let live = live.into_iter().map(|filter| {
            let is_exempt =
                |out: &&String| filter::overlaps(out, &filter) && !filter::covers(out, &filter);
            let exempt = waiting.iter().filter(is_exempt).cloned().collect();
            LiveFilter { filter, exempt }
        });
        Self {
            selection,
            age_ms_max: spec.max_age.map(|seconds| i64::from(seconds) * 1000),
            live: live.collect(),
            is_qos_0_live: spec.live_qos0,
            login: Mutex::default(),
        }
    }

    /// Notes that an MQTT link has logged in while its partitions have these `ends`.
    pub(crate) async fn note_login(&self, ends: BTreeMap<PartitionId, Offset>) {
        let partitions = ends.keys().copied().collect();
        let wall_ms = self.selection.node.env().wall_ms();
        *self.login.lock() = Login { wall_ms, ends };

        let may_skip = self.age_ms_max.is_some() || !self.live.is_empty() || self.is_qos_0_live;
        if may_skip && let Some(view) = &self.selection.view {
            // After a failure, some replaced values are sent before their replacements.
            view.knows_retained(partitions).await;
        }
    }

    /// Returns the reason for which a record must not be sent any more, if there is one.
    pub(crate) fn staleness(&self, record: &Outgoing) -> Option<Skip> {
        let too_old = self.is_old(record.timestamp_ms).then_some(Skip::MaxAge);
        let Body::Message(message) = &record.body else {
            return too_old;
        };

        let is_missed = self.is_live(message) && self.precedes_login(record);
        let why = is_missed.then_some(Skip::NotConnected).or(too_old)?;
        let source = &record.source;
        let view = self.selection.view.as_ref()?;
        let is_state = message.retain
            && (source.offset == NO_OFFSET
                || !view.is_replaced(&message.topic, source.partition, source.offset));
        (!is_state).then_some(why)
    }

    /// Returns the reason for which a message would be skipped after a rewind. The link then logs
    /// in again, and sends the message without RETAIN.
    pub(crate) fn staleness_of_resent(&self, message: &Message, timestamp_ms: i64) -> Option<Skip> {
        if self.is_live(message) {
            return Some(Skip::NotConnected);
        }
        self.is_old(timestamp_ms).then_some(Skip::MaxAge)
    }

    fn is_old(&self, timestamp_ms: i64) -> bool {
        let age_ms = || self.selection.node.env().timeline().age_ms(timestamp_ms);
        self.age_ms_max
            .is_some_and(|max| timestamp_ms >= 0 && age_ms() > max)
    }

    fn is_live(&self, message: &Message) -> bool {
        let matches = |filter: &String| topic::matches(filter, &message.topic);
        let mut filters = self.live.iter();
        (self.is_qos_0_live && message.qos == QoS::AtMostOnce)
            || filters.any(|live| matches(&live.filter) && !live.exempt.iter().any(matches))
    }

    fn precedes_login(&self, record: &Outgoing) -> bool {
        let login = self.login.lock();
        match login.ends.get(&record.source.partition) {
            Some(end) => record.source.offset < *end,
            None => record.timestamp_ms < login.wall_ms,
        }
    }
}
