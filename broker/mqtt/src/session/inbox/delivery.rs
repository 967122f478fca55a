//! A delivery: one message for one session, with the record and the subscription that the message
//! comes from.

use std::{num::NonZeroU64, sync::Arc};

use mainstem_broker_follower::Record;
use mainstem_broker_mapping::{Message, QoS};
use mainstem_metadata::Image;
use mainstem_record::{Offset, PartitionId};

use super::payloads::PayloadCharge;
use crate::{session::records::Options, share::member::Member, types::SubscriptionIds};

/// Identifies a delivery to a session: the partition and offset of the record, and the kind of
/// subscription that produced the delivery.
#[derive(Debug, Clone)]
pub(crate) struct Token {
    pub(crate) origin: Origin,
    pub(crate) partition: PartitionId,
    pub(crate) offset: Offset,
}

/// The source of a message that is delivered to a session: a plain subscription, a `$replay`
/// subscription, the retained messages or a shared subscription.
#[derive(Debug, Clone)]
pub(crate) enum Origin {
    /// The delivery was read from the log for the session's plain subscriptions, which are neither
    /// shared nor replays.
    OwnFollower,
    /// The delivery was read from the log for the `$replay` subscription with this number.
    Replay(u64),
    /// The delivery is a retained message. The id names the QoS 2 subscription's stored cursor that
    /// sending the message advances, if there is one.
    Retained(Option<WalkId>),
    /// The delivery was assigned by a shared subscription, through this membership.
    Shared(Arc<Member>),
}

/// The id of a QoS 2 subscription's stored cursor over its retained messages, unique within a
/// session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct WalkId(pub(crate) NonZeroU64);

// === impl Token ===

impl Token {
    /// Whether the delivery was read from the log for a plain or `$replay` subscription, so that
    /// the session can read the message again by offset.
    pub(crate) fn is_from_own_follower(&self) -> bool {
        matches!(self.origin, Origin::OwnFollower | Origin::Replay(_))
    }

    pub(crate) fn is_retained(&self) -> bool {
        matches!(self.origin, Origin::Retained(_))
    }

    /// Returns the number of the `$replay` subscription that produced this delivery, or `None` for
    /// a delivery from any other source.
    pub(crate) fn replay(&self) -> Option<u64> {
        match self.origin {
            Origin::Replay(number) => Some(number),
            _ => None,
        }
    }

    pub(crate) fn is_same(&self, other: &Self) -> bool {
        self.offset == other.offset
            && self.partition == other.partition
            && std::mem::discriminant(&self.origin) == std::mem::discriminant(&other.origin)
            && self.replay() == other.replay()
    }
}

// === impl Delivery ===

impl Delivery {
    /// Creates the delivery of `message` for a subscription with `options`.
    pub(crate) fn new(message: Arc<Message>, options: &Options, token: Token) -> Self {
        let mut delivery = Self {
            qos: options.qos.min(message.qos),
            retain: options.retain_as_published && message.retain,
            subscription_ids: SubscriptionIds::None,
            duplicate: false,
            charge: None,
            message,
            token,
        };
        delivery.subscription_ids.add(options.subscription_id);
        delivery
    }

    /// Returns the node's charge for the payload, if other clients may share it. The holder of such
    /// a payload keeps the charge with it, and does not charge the payload again.
    pub fn payload_charge(&self) -> Option<&PayloadCharge> {
        self.charge.as_ref()
    }

    /// Returns how often the broker that stored the record has restarted since. That is `u64::MAX` if
    /// the broker is gone, or the record is older than the partition's segments.
    pub fn restarts_since_stored(&self, image: &Image) -> u64 {
        let Some(partition) = image.partition(self.token.partition) else {
            return 0;
        };

        let segments = &partition.segments;
        let found = segments.binary_search_by(|segment| segment.base.cmp(&self.token.offset));
        let place = found.map_or_else(|next| next.checked_sub(1), Some);
        let Some(segment) = place.and_then(|place| segments.get(place)) else {
            return u64::MAX;
        };

        image.member(segment.leader).map_or(u64::MAX, |now| {
            now.incarnation
                .0
                .saturating_sub(segment.leader_incarnation.0)
        })
    }
}

impl Record for Delivery {
    #[inline]
    fn offset(&self) -> Offset {
        self.token.offset
    }

    #[inline]
    fn is_at_most_once(&self) -> bool {
        self.qos == QoS::AtMostOnce
    }
}

/// An MQTT message that is to be sent to one session, with the QoS, flags and subscription
/// identifiers for that session.
#[derive(Debug, Clone)]
pub struct Delivery {
    /// The MQTT message to send to the client, which is shared with all other subscribers that get
    /// the same record.
    pub message: Arc<Message>,
    /// The QoS with which this subscriber is sent the message: the lower of the publish's QoS and
    /// the subscription's.
    pub qos: QoS,
    /// The RETAIN flag to set in the PUBLISH to this subscriber.
    pub retain: bool,
    /// The MQTT 5 Subscription Identifiers of this session's subscriptions that matched the
    /// message, to send in the PUBLISH.
    pub subscription_ids: SubscriptionIds,
    /// The partition and offset of the delivered record, and the kind of subscription that produced
    /// the delivery.
    pub(crate) token: Token,
    /// True if the message may have been sent before, so that DUP must be set.
    pub duplicate: bool,
    pub(crate) charge: Option<PayloadCharge>,
}
