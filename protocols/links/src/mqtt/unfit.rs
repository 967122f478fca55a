//! Handles the inbound messages that this cluster rejects.
//!
//! Such a message is set aside, or else blocks the link: the link closes the connection without an
//! acknowledgement, so the remote's session keeps the message. A QoS 0 message is skipped instead,
//! because the remote would not resend it. By default, so is a message that is too large or invalid.

use mainstem_broker::{Publish, PublishError, QoS, Rejection};
use mainstem_mqtt::codec;
use mainstem_record::{PartitionId, PartitionIndex};

use super::{
    conflicts,
    frames::Flaw,
    inbound::{self, Arrival, Content, name_of},
    two_way::Contests,
};
use crate::{
    failure::{Failure, plain},
    metrics::Skip,
    outbox::FOLLOWS_REJECTED,
    running::Running,
    set_aside::{
        Inbound, InboundBody, InboundMessage, InboundWriter, NotSetAside, RejectedAgain,
        StoredAgain,
    },
    spec::OnReject,
};

/// The reason for which this cluster does not take a message.
pub(super) enum Unfit {
    Undecoded(Flaw),
    /// The decoded message has this many bytes, and exceeds `mqtt.max.packet.size`.
    Packet(usize),
    /// The local topic is invalid or reserved.
    TopicName,
    Rejected(Rejection),
    /// The message is a part of a flood, for which the disk has no room.
    Flood,
}

impl Unfit {
    fn of_size(link: &Running, packet_bytes: usize) -> Option<Self> {
        let limit = link.selection.node.config().mqtt.packet_bytes_max;
        (packet_bytes > limit).then_some(Self::Packet(packet_bytes))
    }

    fn reason(&self) -> String {
        let cause = match self {
            Self::Undecoded(Flaw::TooLarge { packet_bytes }) | Self::Packet(packet_bytes) => {
                format!("its {packet_bytes} bytes exceed mqtt.max.packet.size")
            }
            Self::Undecoded(Flaw::Malformed { error, .. }) => error.to_string(),
            Self::TopicName => "the topic name is invalid or reserved".to_owned(),
            Self::Rejected(rejection) => rejection.to_string(),
            Self::Flood => "the disk is nearly full, and its topic is too fast".to_owned(),
        };
        format!("this cluster rejected it: {cause}")
    }

    /// Returns `None` if the message itself is sound, and so may pass later.
    fn flaw(&self) -> Option<Skip> {
        match self {
            Self::Undecoded(Flaw::TooLarge { .. })
            | Self::Packet(_)
            | Self::Rejected(Rejection::TooLarge) => Some(Skip::TooLarge),
            Self::Rejected(Rejection::NotAuthorized | Rejection::Quota) | Self::Flood => None,
            Self::Undecoded(Flaw::Malformed { .. }) | Self::TopicName | Self::Rejected(_) => {
                Some(Skip::Invalid)
            }
        }
    }

    fn again(&self) -> RejectedAgain {
        RejectedAgain {
            reason: self.reason(),
            flaw: self.flaw(),
        }
    }
}

/// Records that the broker has rejected a message. A denial by the ACLs blocks a link that has
/// `--on-reject`.
pub(super) fn reject(
    link: &Running,
    arrival: &mut Arrival,
    rejection: Rejection,
) -> Result<(), Failure> {
    let Content::Message(Publish { topic, qos, .. }) = &arrival.content else {
        return Ok(());
    };
    if rejection != Rejection::NotAuthorized || link.on_reject() == OnReject::Continue {
        arrival.unfit = Some(Box::new(Unfit::Rejected(rejection)));
        return Ok(());
    }

    let why = if *qos == QoS::AtMostOnce {
        Skip::NotAuthorized
    } else if link.take_skip(&name_of(topic)) {
        Skip::Operator
    } else {
        let user = &link.caller.principal;
        let reason =
            plain!("the local {user} cannot publish to {topic}: ").then(rejection.to_string());
        return Err(Failure::blocked_at(name_of(topic), reason).naming(topic));
    };
    arrival.content = Content::Skipped(why, topic.clone());
    Ok(())
}

/// Hands a message to `set_aside` if the message is rejected, or follows a held message of its topic.
/// The error is the reason for which the message can be neither stored nor set aside.
pub(super) fn divert(
    link: &Running,
    set_aside: &mut InboundWriter<'_>,
    arrival: &mut Arrival,
) -> Result<(), String> {
    arrival.is_set_aside = false;
    let Content::Message(publish) = &arrival.content else {
        return Ok(());
    };
    if arrival.unfit.is_none() {
        arrival.unfit = Unfit::of_size(link, arrival.receipt.bytes).map(Box::new);
    }

    let reason = match &arrival.unfit {
        Some(unfit) => unfit.reason(),
        None if set_aside.holds(&publish.topic) => FOLLOWS_REJECTED.to_owned(),
        None => return Ok(()),
    };
    let on_reject = link.on_reject();
    let flaw = arrival.unfit.as_deref().and_then(Unfit::flaw);
    let is_unfit = flaw.is_some() && on_reject == OnReject::Continue;
    if publish.qos == QoS::AtMostOnce && on_reject == OnReject::Continue {
        let bytes = set_aside.pending_held_bytes() + arrival.receipt.bytes;
        if is_unfit || !link.set_aside.has_room_for_qos_0(bytes) {
            return Err(reason);
        }
    }

    let body = match arrival.unfit.as_deref() {
        Some(Unfit::Undecoded(Flaw::TooLarge { .. })) if on_reject == OnReject::Block => {
            return Err(reason);
        }
        Some(Unfit::Undecoded(Flaw::TooLarge { .. })) => {
            return Err(NotSetAside::TooLarge.explain(&reason));
        }
        Some(Unfit::Undecoded(Flaw::Malformed { body, .. })) => {
            InboundBody::Malformed(body.clone())
        }
        _ => InboundBody::Message(InboundMessage {
            publish: Publish {
                retain: publish.retain || arrival.has_lost_retain,
                ..publish.clone()
            },
            packet_bytes: arrival.receipt.bytes,
            arrived_ms: link.remote.env.wall_ms(),
            is_outdated: arrival.has_lost_retain || arrival.restore.is_some(),
        }),
    };

    let inbound = Inbound {
        order_key: publish.topic.clone(),
        body,
        is_unfit,
    };
    set_aside
        .push(link, inbound, &reason)
        .map_err(|obstacle| obstacle.explain(&reason))?;
    arrival.is_set_aside = true;
    Ok(())
}

/// Blocks the link at a message. Marks the message as skipped instead if it has QoS 0, if an operator
/// has skipped it, or by default if it is too large or invalid.
pub(super) fn block(link: &Running, arrival: &mut Arrival, reason: &str) -> Result<(), Failure> {
    let Content::Message(Publish { topic, qos, .. }) = &arrival.content else {
        return Ok(());
    };

    let name = name_of(topic);
    let unfit = arrival.unfit.as_deref();
    let cause = match unfit {
        Some(unfit) => Some(unfit.reason()),
        None => link.set_aside.inbound.reason_to_hold(topic),
    };
    let is_denied = cause == Some(Unfit::Rejected(Rejection::NotAuthorized).reason());

    let why = match (qos, unfit.and_then(Unfit::flaw)) {
        (QoS::AtMostOnce, _) if is_denied => Skip::NotAuthorized,
        (QoS::AtMostOnce, flaw) => flaw.unwrap_or(Skip::TooLarge),
        (_, Some(flaw)) if link.on_reject() == OnReject::Continue => flaw,
        _ if link.take_skip(&name) => Skip::Operator,
        _ => {
            let reason = plain!("{name} is blocked; ").then(reason.to_string());
            return Err(Failure::blocked_at(name, reason).naming(topic));
        }
    };
    arrival.content = Content::Skipped(why, topic.clone());
    Ok(())
}

/// Marks an unfit message as resent before its retry, unless it is retained and its topic has got no
/// later value. `is_last` is true if no later message of the topic is unfit.
pub(crate) async fn keep_newer_value(
    link: &Running,
    message: &mut InboundMessage,
    is_last: bool,
) -> Result<(), Failure> {
    let publish = &mut message.publish;
    let is_newest = publish.retain
        && is_last
        && !has_value_since(link, &publish.topic, message.arrived_ms).await?;
    if !is_newest {
        publish.retain = false;
        publish.properties.mark_resent();
    }
    Ok(())
}

/// Whether the retained message of a local topic may have been stored or deleted at `since_ms` or later.
async fn has_value_since(link: &Running, topic: &str, since_ms: i64) -> Result<bool, Failure> {
    let mqtt = link.broker.mqtt();
    let view = mqtt.link_view(link.caller.clone(), vec![topic.into()]);
    let Some(stored_in) = view.kafka_topic_of(&link.broker.image(), topic) else {
        return Ok(false);
    };

    let partitions = (0..)
        .take(stored_in.partitions.len())
        .map(|index| PartitionId {
            topic: stored_in.id,
            index: PartitionIndex(index),
        })
        .collect();
    if !view.knows_retained(partitions).await {
        return Err(Failure::retry("the retained messages are not known yet"));
    }

    let latest = view.latest_retained(topic).await;
    let latest = latest.map_err(|error| Failure::retry(error.to_string()))?;
    Ok(match latest {
        Some((value, _)) => {
            value.message.payload.is_empty() || value.message.timestamp_ms >= since_ms
        }
        // A node may not know the deletions from before its start.
        None => since_ms < link.began_ms,
    })
}

/// Stores set-aside messages in order, until this cluster rejects one.
pub(crate) async fn store_again(
    link: &Running,
    bodies: &[&InboundBody],
) -> Result<StoredAgain, Failure> {
    let failed = |error: PublishError| Failure::retry(error.to_string());
    let contests = Contests::default();
    let mut arrivals = Vec::new();
    let mut rejection = None;
    for body in bodies {
        match arrive_again(link, &contests, body) {
            Ok(arrival) => arrivals.push(arrival),
            Err(again) => {
                rejection = Some(again);
                break;
            }
        }
    }

    let mut two_way = link.conflicts.lock().await;
    let resolved = conflicts::resolve(link, &contests, &mut two_way, &mut arrivals).await;
    if resolved.map_err(failed)? {
        Box::pin(link.save()).await?;
    }

    let guard = link.admit_appends().await?;
    let (count, error) = inbound::append(link, &guard, &arrivals).await;
    for arrival in &arrivals[..count] {
        arrival.count(link);
    }

    let rejection = match error {
        None => rejection,
        Some(PublishError::Rejected(why)) => Some(Unfit::Rejected(why).again()),
        Some(error) if error.is_no_space() && link.on_reject() == OnReject::Continue => {
            Some(Unfit::Flood.again())
        }
        Some(error) if count == 0 => return Err(failed(error)),
        Some(_) => None,
    };
    Ok(StoredAgain { count, rejection })
}

/// Turns a set-aside message into an arrival. The error is the reason for which the message is
/// still unfit.
fn arrive_again(
    link: &Running,
    contests: &Contests,
    body: &InboundBody,
) -> Result<Arrival, RejectedAgain> {
    let InboundBody::Message(message) = body else {
        return Err(RejectedAgain {
            reason: "it is not a valid MQTT message".to_owned(),
            flaw: Some(Skip::Invalid),
        });
    };
    let arrival_of = |content| Arrival::new(codec::QoS::AtLeastOnce, None, content, 0);

    let mut publish = message.publish.clone();
    if let Some(expiry_s) = &mut publish.properties.expiry_s {
        let waited_ms = link.remote.env.timeline().age_ms(message.arrived_ms);
        let waited_s = u32::try_from(waited_ms.max(0) / 1000).unwrap_or(u32::MAX);
        *expiry_s = expiry_s.saturating_sub(waited_s);
        if *expiry_s == 0 {
            return Ok(arrival_of(Content::Skipped(Skip::Expired, publish.topic)));
        }
    }
    if let Some(unfit) = Unfit::of_size(link, message.packet_bytes) {
        return Err(unfit.again());
    }

    let selection = &link.selection;
    let is_contested = selection.sends(&publish.topic) && selection.is_retaining(&publish);
    let contest = is_contested.then(|| contests.begin(&publish.topic));
    let crossed_from_ms = if message.is_outdated {
        i64::MIN
    } else {
        message.arrived_ms
    };
    Ok(Arrival {
        contest,
        crossed_from_ms: Some(crossed_from_ms),
        ..arrival_of(Content::Message(publish))
    })
}
