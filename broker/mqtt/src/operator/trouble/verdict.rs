//! Turns the evidence on a device into a verdict of one sentence. This module does no I/O.

use std::collections::BTreeSet;

use mainstem_admin_types::mqtt::{ConnectionEnd, DeviceState, DeviceVerdict, Grant, SentPackets};

use super::{evidence::Evidence, reasons};
use crate::incidents::{
    EARLY_LOSS_MS, RECENT_MS, TAKEN_OVER, THROTTLED_MS, is_loss, keeps_failing,
};

/// The number of disconnects within [`RECENT_MS`] from which a device is flapping.
const FLAPS_MIN: usize = 5;
/// The number of takeovers within [`RECENT_MS`] from which a client id counts as shared. A device
/// that replaces its own broken connection causes a single takeover.
const TAKEOVERS_MIN: usize = 3;
/// The number of early losses in a row from which a verdict says what the node had sent.
const EARLY_LOSSES_MIN: usize = 3;
/// The time offline after which a device that was flapping is judged by its last disconnect.
const GONE_MS: i64 = 60_000;

/// Returns the first verdict that applies. The order puts causes before their effects.
pub(super) fn decide(evidence: &Evidence, now_ms: i64) -> DeviceVerdict {
    rejected(evidence, now_ms)
        .or_else(|| failing(evidence, now_ms))
        .or_else(|| unstable(evidence, now_ms))
        .or_else(|| throttled(evidence, now_ms))
        .or_else(|| withheld(evidence))
        .or_else(|| online(evidence, now_ms))
        .unwrap_or_else(|| offline(evidence, now_ms))
}

/// Formats a span of time in its largest unit, rounded down.
pub(super) fn span(ms: i64) -> String {
    match ms.max(0) / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ ..7_200 => format!("{} min", seconds / 60),
        seconds @ ..172_800 => format!("{} h", seconds / 3_600),
        seconds => format!("{} days", seconds / 86_400),
    }
}

fn verdict(state: DeviceState, at_ms: i64, text: String) -> DeviceVerdict {
    let at_ms = Some(at_ms);
    DeviceVerdict { state, at_ms, text }
}

fn rejected(evidence: &Evidence, now_ms: i64) -> Option<DeviceVerdict> {
    let rejection = evidence.rejection.as_ref()?;
    let left_ms = evidence.ends.first().map(|end| end.at_ms);
    // Anyone can claim a client id, so a rejection says nothing about a device that was connected.
    if evidence.connected_at_ms.is_some() || left_ms > Some(rejection.at_ms) {
        return None;
    }
    let user = rejection
        .user
        .as_ref()
        .map(|name| format!(" as user \"{name}\""));
    let text = format!(
        "Rejected at login {} ago, from {}{}: {}.",
        span(now_ms - rejection.at_ms),
        rejection.host,
        user.unwrap_or_default(),
        reasons::of_rejection(&rejection.reason),
    );
    Some(verdict(DeviceState::Rejected, rejection.at_ms, text))
}

fn unstable(evidence: &Evidence, now_ms: i64) -> Option<DeviceVerdict> {
    let last = evidence.ends.first()?;
    if evidence.connected_at_ms.is_none() && now_ms - last.at_ms > GONE_MS {
        return None;
    }

    let window = span(RECENT_MS);
    let recent = evidence
        .ends
        .iter()
        .filter(|end| now_ms - end.at_ms <= RECENT_MS);

    let takeovers: Vec<_> = recent
        .clone()
        .filter(|end| end.reason == TAKEN_OVER)
        .collect();
    if takeovers.len() >= TAKEOVERS_MIN {
        let hosts: BTreeSet<_> = takeovers.iter().filter_map(|end| end.host).collect();
        let hosts: Vec<_> = hosts.iter().map(ToString::to_string).collect();
        let text = format!(
            "Probably shares its id with another client: connections from {} took the id from each \
             other at least {} times in {window}.",
            hosts.join(" and "),
            takeovers.len(),
        );
        return Some(verdict(DeviceState::SharedId, last.at_ms, text));
    }

    let count = recent.count();
    (count >= FLAPS_MIN).then(|| {
        let reason = reasons::of_disconnect(&last.reason);
        let early = early_losses(evidence).unwrap_or_default();
        let text = format!(
            "Flapping: at least {count} disconnects in {window}, the last because {reason}{early}."
        );
        verdict(DeviceState::Flapping, last.at_ms, text)
    })
}

/// Returns a clause on what the node had sent last, if the device's connections keep ending early.
/// A device that cannot take that data just closes its connection, so nothing else shows the cause.
fn early_losses(evidence: &Evidence) -> Option<String> {
    let early_loss = |end: &ConnectionEnd| {
        evidence
            .early_losses
            .iter()
            .find(|loss| loss.at_ms == end.at_ms)
    };
    let in_a_row: Vec<_> = evidence.ends.iter().map_while(early_loss).collect();
    if in_a_row.len() < EARLY_LOSSES_MIN {
        return None;
    }

    Some(format!(
        "; its connections keep ending within {}, the last after the node had sent {}",
        span(EARLY_LOSS_MS),
        describe_sent(in_a_row.first()?.sent),
    ))
}

fn describe_sent(sent: SentPackets) -> String {
    const TICKETS: &str = "the session tickets of the TLS 1.3 handshake";

    let packets = match sent.count {
        0 if sent.has_unanswered_tickets => return format!("only {TICKETS}"),
        0 => "no packet".to_owned(),
        1 => "only the CONNACK".to_owned(),
        count => format!(
            "{count} packets, the largest of {} bytes",
            sent.largest_bytes
        ),
    };
    if sent.has_unanswered_tickets {
        format!("{TICKETS} and then {packets}")
    } else {
        packets
    }
}

fn failing(evidence: &Evidence, now_ms: i64) -> Option<DeviceVerdict> {
    let failure = evidence.failure.as_ref()?;
    let lead = match (evidence.connected_at_ms, evidence.ends.first()) {
        (Some(_), _) => "Online, but its publishes fail".to_owned(),
        (None, Some(last)) if keeps_failing(&last.reason) && last.at_ms <= failure.at_ms => {
            let age = span(now_ms - last.at_ms);
            format!("Offline for {age}, and its last connection's publishes failed")
        }
        (None, _) => return None,
    };
    let topic = match failure.topic.as_str() {
        "" => String::new(),
        topic => format!(", to \"{topic}\","),
    };
    let text = format!("{lead}, the last{topic} because {}.", failure.cause);
    Some(verdict(DeviceState::Failing, failure.at_ms, text))
}

fn throttled(evidence: &Evidence, now_ms: i64) -> Option<DeviceVerdict> {
    let pause = evidence.pause.as_ref()?;
    (now_ms - pause.at_ms <= THROTTLED_MS).then(|| {
        let quota = &pause.quota;
        let text = format!(
            "Online, but throttled: the quota {quota} is exceeded, so its messages are delayed."
        );
        verdict(DeviceState::Throttled, pause.at_ms, text)
    })
}

fn withheld(evidence: &Evidence) -> Option<DeviceVerdict> {
    let subscription = evidence.withheld.as_ref()?;
    let name = match subscription.filter.as_str() {
        "" => "one of its subscriptions".to_owned(),
        filter => format!("its subscription \"{filter}\""),
    };
    let effect = match (subscription.grant, subscription.narrowed_to.as_slice()) {
        (Grant::Denied, _) => format!("every topic of {name}"),
        (Grant::PartlyDenied, _) => format!("the topics of {name} that a Deny rule covers"),
        (_, []) => format!("some topics of {name}"),
        (_, allowed) => format!(
            "every topic of {name} except \"{}\"",
            allowed.join("\", \"")
        ),
    };
    let cause = if evidence.is_mounted {
        "its mount point or the ACLs"
    } else {
        "the ACLs"
    };

    let text = format!("Online, but {cause} withhold {effect}.");
    Some(verdict(
        DeviceState::Withheld,
        evidence.connected_at_ms?,
        text,
    ))
}

fn online(evidence: &Evidence, now_ms: i64) -> Option<DeviceVerdict> {
    let since_ms = evidence.connected_at_ms?;
    let text = format!("Online for {}.", span(now_ms - since_ms));
    Some(verdict(DeviceState::Online, since_ms, text))
}

fn offline(evidence: &Evidence, now_ms: i64) -> DeviceVerdict {
    let Some(last) = evidence.ends.first() else {
        return DeviceVerdict {
            state: DeviceState::Offline,
            at_ms: evidence.offline_since_ms,
            text: "Offline, and no node remembers why.".to_owned(),
        };
    };

    let age = span(now_ms - last.at_ms);
    let reason = reasons::of_disconnect(&last.reason);
    if is_loss(&last.reason) {
        let early = early_losses(evidence).unwrap_or_default();
        verdict(
            DeviceState::Lost,
            last.at_ms,
            format!("Lost {age} ago: {reason}{early}."),
        )
    } else {
        verdict(
            DeviceState::Offline,
            last.at_ms,
            format!("Offline for {age}: {reason}."),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::incidents::{EarlyLoss, FailedPublish, QuotaPause};

    #[test]
    fn an_offline_device_is_failing_only_if_its_last_connection_was() {
        for (at_ms, reason, expected) in [
            (5, "client", DeviceState::Failing),
            (5, "payload_format", DeviceState::Failing),
            (6, "client", DeviceState::Offline),
            (5, "banned", DeviceState::Offline),
            (5, "keep_alive", DeviceState::Lost),
        ] {
            let evidence = Evidence {
                ends: vec![ConnectionEnd {
                    at_ms,
                    node: 1,
                    reason: reason.to_owned(),
                    host: None,
                }],
                failure: Some(FailedPublish {
                    at_ms: 5,
                    topic: String::new(),
                    cause: "".into(),
                }),
                ..Evidence::default()
            };
            assert_eq!(decide(&evidence, 10).state, expected, "{at_ms} {reason}");
        }
    }

    /// Returns one node's evidence of a loss at `at_ms`, which is early if `count` is given.
    fn loss_at(at_ms: i64, count: Option<u32>) -> Evidence {
        let early_loss = count.map(|count| EarlyLoss {
            at_ms,
            sent: SentPackets {
                count,
                largest_bytes: 300,
                has_unanswered_tickets: false,
            },
        });
        let evidence = Evidence {
            ends: vec![ConnectionEnd {
                at_ms,
                node: 1,
                reason: "connection_lost".to_owned(),
                host: None,
            }],
            early_losses: early_loss.into_iter().collect(),
            ..Evidence::default()
        };

        let json = serde_json::to_string(&evidence).expect("JSON");
        serde_json::from_str(&json).expect("evidence")
    }

    #[test]
    fn early_losses_count_only_in_a_row_but_at_any_node() {
        let text = |counts: &[Option<u32>]| {
            let nodes = (0..)
                .zip(counts)
                .map(|(at_ms, count)| loss_at(at_ms, *count));
            decide(&Evidence::combine(nodes.collect()), 10).text
        };

        let explained = text(&[None, Some(2), Some(2), Some(13)]);
        assert!(explained.ends_with("had sent 13 packets, the largest of 300 bytes."));
        assert!(text(&[Some(2), None, Some(2), Some(2)]).ends_with("DISCONNECT."));
        assert!(text(&[Some(2), Some(2), Some(2), None]).ends_with("DISCONNECT."));
    }

    #[test]
    fn flapping_and_throttling_end_with_time() {
        let end = ConnectionEnd {
            at_ms: 0,
            node: 1,
            reason: "keep_alive".to_owned(),
            host: None,
        };
        let mut evidence = Evidence {
            ends: vec![end; FLAPS_MIN],
            ..Evidence::default()
        };
        assert_eq!(decide(&evidence, GONE_MS).state, DeviceState::Flapping);
        assert_eq!(decide(&evidence, GONE_MS + 1).state, DeviceState::Lost);
        evidence.connected_at_ms = Some(1);
        evidence.pause = Some(QuotaPause {
            at_ms: RECENT_MS,
            quota: "mqtt_message_rate".to_owned(),
        });
        assert_eq!(decide(&evidence, RECENT_MS).state, DeviceState::Flapping);
        assert_eq!(
            decide(&evidence, RECENT_MS + 1).state,
            DeviceState::Throttled
        );
        assert_eq!(decide(&evidence, 2 * RECENT_MS).state, DeviceState::Online);
    }
}
