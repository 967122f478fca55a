//! Reports the link's state to a Mainstem remote, which lists the link among its sites.
//!
//! A report is a PUBLISH at QoS 0, so it takes no place in the window, and passes the messages that
//! wait in the outbox. A lost report is replaced by the next one.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mainstem_admin_types::{
    links::State,
    mqtt::{
        SITE_REPORT_BYTES_MAX, SITE_REPORT_INTERVAL, SITE_REPORT_TOPIC, SiteHealth, SiteLinkState,
        SiteReport, SiteSetAside, SiteState,
    },
    topic_text::redact,
};
use mainstem_mqtt::codec::{Peer, PublishOut, QoS};

use crate::{restores, running::Running};

/// The interval at which the link looks for a change of its state, which it reports at once.
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
/// The most faults, and the most set-aside topics, in one report.
const ITEMS_MAX: usize = 3;
/// The size to which each text of a report is cut.
const TEXT_BYTES_MAX: usize = 400;
/// An upper bound on the bytes that a PUBLISH adds to a report.
const PACKET_OVERHEAD_BYTES: usize = 32;

/// Decides when one connection sends a report.
#[derive(Default)]
pub(super) struct Reporter {
    checked_at: Option<Duration>,
    /// The time of the last report, and the state that it has shown.
    sent: Option<(Duration, SiteState)>,
}

impl Reporter {
    /// Returns the time for the next call of [`Reporter::check`].
    pub(super) fn due_at(&self) -> Duration {
        self.checked_at
            .map_or(Duration::ZERO, |at| at + CHECK_INTERVAL)
    }

    /// Appends a report to `out`, if the state has changed or the last report is old.
    pub(super) fn check(&mut self, link: &Running, peer: &Peer, now: Duration, out: &mut BytesMut) {
        if now < self.due_at() {
            return;
        }
        self.checked_at = Some(now);

        let report = report_of(link);
        let state = report.state();
        if let Some((sent_at, sent_state)) = self.sent
            && state == sent_state
            && now < sent_at + SITE_REPORT_INTERVAL
        {
            return;
        }
        self.sent = Some((now, state));

        let packet_bytes_max = usize::try_from(peer.packet_bytes_max).unwrap_or(usize::MAX);
        let bytes_max = SITE_REPORT_BYTES_MAX
            .saturating_sub(link.remote.client_id.len())
            .min(packet_bytes_max.saturating_sub(PACKET_OVERHEAD_BYTES));
        let Some(payload) = encode_within(report, bytes_max) else {
            tracing::debug!(link = %link.name, bytes_max, "link report is too large for the remote");
            return;
        };

        let publish = PublishOut {
            dup: false,
            qos: QoS::AtMostOnce,
            retain: false,
            topic: SITE_REPORT_TOPIC,
            topic_alias: None,
            packet_id: None,
            expiry_secs: None,
            subscription_ids: &[],
            properties: &[],
            payload: &payload,
        };
        // Only a packet that is too large fails, and this one has been made to fit.
        let _ = publish.encode(peer, out);
    }
}

fn report_of(link: &Running) -> SiteReport {
    let status = link.status();
    let link_state = match status.state {
        State::Blocked => SiteLinkState::Blocked,
        // A link whose connections keep failing is still `Connecting` when it reports.
        _ if status.stalled_seconds.is_some() => SiteLinkState::Stalled,
        _ => SiteLinkState::Connected,
    };
    let set_aside_topics = status
        .set_aside_topics
        .into_iter()
        .take(ITEMS_MAX)
        .map(|held| SiteSetAside {
            topic: shortened(held.topic),
            messages: held.messages,
            reason: shortened(held.reason),
        })
        .collect();

    let (health, faults) = health_of(link);
    SiteReport {
        link: link.name.clone(),
        link_state,
        version: env!("CARGO_PKG_VERSION").to_owned(),
        health,
        lag_records: status.lag_records,
        lag_seconds: status.lag_seconds,
        set_aside: status.set_aside.unwrap_or(0),
        skipped: status.skipped,
        last_error: status.last_error.map(shortened),
        set_aside_topics,
        faults: faults.into_iter().take(ITEMS_MAX).map(shortened).collect(),
        is_resending: link.feeds.is_resending(&link.outbox.sent()),
        bookmark: restores::bookmark(link),
    }
}

/// Returns the health of the link's node, with the reasons. The remote may belong to someone else, so
/// those name only topics that the link sends from.
fn health_of(link: &Running) -> (SiteHealth, Vec<String>) {
    let node = &link.selection.node;
    let not_ready = node.readiness();
    if !not_ready.is_empty() {
        return (SiteHealth::Impaired, not_ready);
    }

    let mut faults = node.faults();
    faults.extend((link.backup_fault)());
    if faults.is_empty() {
        return (SiteHealth::Healthy, Vec::new());
    }

    let image = node.image();
    let is_visible = |name: &str| {
        let topic = image.topic(name);
        topic.is_some_and(|topic| link.selection.reads(&image, topic))
    };
    let shown = faults
        .iter()
        .take(ITEMS_MAX)
        .map(|fault| redact(&fault.to_string(), &faults, "a fault", is_visible));
    (SiteHealth::Degraded, shown.collect())
}

fn shortened(mut text: String) -> String {
    if text.len() > TEXT_BYTES_MAX {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        text.push('…');
    }
    text
}

/// Encodes a report, and leaves out as many of its texts as `bytes_max` requires. Returns `None` if
/// the figures alone are too large.
fn encode_within(mut report: SiteReport, bytes_max: usize) -> Option<Bytes> {
    loop {
        let json = serde_json::to_vec(&report).ok()?;
        if json.len() <= bytes_max {
            return Some(json.into());
        }

        if report.faults.len() > report.set_aside_topics.len() {
            report.faults.pop();
        } else if report.set_aside_topics.pop().is_none() && report.last_error.take().is_none() {
            report.bookmark.take()?;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn a_report_gives_up_texts_until_it_fits_and_keeps_its_figures() {
        let text = shortened("é\u{1}".repeat(1000));
        let held = SiteSetAside {
            topic: text.clone(),
            messages: 2,
            reason: text.clone(),
        };
        let report = SiteReport {
            link: "centre".to_owned(),
            link_state: SiteLinkState::Connected,
            version: "1.0.0".to_owned(),
            health: SiteHealth::Degraded,
            lag_records: Some(7),
            lag_seconds: Some(3),
            set_aside: 6,
            skipped: BTreeMap::new(),
            last_error: Some(text.clone()),
            set_aside_topics: vec![held; ITEMS_MAX],
            faults: vec![text; ITEMS_MAX],
            is_resending: false,
            bookmark: Some("7,a:1".to_owned()),
        };

        for (bytes_max, has_error) in [(SITE_REPORT_BYTES_MAX, true), (300, false)] {
            let json = encode_within(report.clone(), bytes_max).expect("the figures fit");
            assert!(json.len() <= bytes_max);
            let sent: SiteReport = serde_json::from_slice(&json).expect("valid JSON");
            assert_eq!((sent.lag_records, sent.set_aside), (Some(7), 6));
            assert_eq!(sent.last_error.is_some(), has_error);
        }
        assert_eq!(encode_within(report, 50), None);
    }
}
