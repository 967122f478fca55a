//! Encodes one PUBLISH for one client.
//!
//! The receivers of a message share its encoded properties, and a large payload.

use mainstem_broker::{Delivery, Image, MountPoint, has_control_character};
use mainstem_env::Env;

use super::{aliases::Aliases, convert, mount, output::Output};
use crate::{
    codec::{EncodeError, Peer, PublishOut},
    link,
    machine::SendPublish,
};

/// The reason that a message is not sent. The message still counts as delivered.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Unsent {
    Expired,
    /// The packet exceeds the client's maximum size (3.1.2.11.4) or the protocol's.
    TooLarge,
    /// The topic has a control character, which data stored by a released version may contain.
    ControlCharacter,
    /// The topic is outside the client's mount point (I-MQTT-17).
    MountPoint,
}

// === impl Unsent ===

impl Unsent {
    /// The label of the metric.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::TooLarge => "too_large",
            Self::ControlCharacter => "control_character",
            Self::MountPoint => "mount_point",
        }
    }
}

/// Appends the PUBLISH to `output`. A link gets the message with a stamp, which needs the image.
///
/// A message that an earlier connection has sent is resent even if it has expired, because the
/// client may have it and wait for the rest of the exchange.
pub(crate) fn write(
    send: &SendPublish<Delivery>,
    peer: &Peer,
    mount_point: Option<&MountPoint>,
    aliases: Option<&mut Aliases>,
    image_for_link: Option<&Image>,
    env: &Env,
    output: &mut Output,
) -> Result<(), Unsent> {
    let message = &*send.delivery.message;
    let expiry_secs = message
        .deadline_ms
        .and_then(|_| message.seconds_left(&env.timeline()));
    if expiry_secs == Some(0) && !send.resumed {
        return Err(Unsent::Expired);
    }
    if has_control_character(message.topic.as_bytes()) {
        return Err(Unsent::ControlCharacter);
    }

    let mut topic = message.topic.as_str();
    let mut own_properties = None;
    if let Some(mount_point) = mount_point {
        topic = mount_point.strip(topic).ok_or(Unsent::MountPoint)?;
        own_properties = mount::own_properties(mount_point, message);
    }
    if let Some(image) = image_for_link {
        let restarts = send.delivery.restarts_since_stored(image);
        let stamp = link::Stamp::by_clock(message, restarts, &env.timeline(), env.uptime());
        let plain = own_properties.unwrap_or_else(|| convert::properties_down(&message.properties));
        own_properties = Some(link::stamped(&plain, stamp));
    }

    let encode = || convert::properties_down(&message.properties).raw().clone();
    let publish = PublishOut {
        dup: send.dup,
        qos: send.qos,
        retain: send.delivery.retain,
        topic,
        topic_alias: None,
        packet_id: send.packet_id,
        expiry_secs,
        subscription_ids: send.delivery.subscription_ids.as_slice(),
        properties: match &own_properties {
            _ if !peer.version.is_v5() => &[],
            Some(own) => own.raw(),
            None => message.encoded_properties(encode),
        },
        payload: &message.payload,
    };

    if !aliases.is_some_and(|aliases| aliases.encode_head(&publish, peer, output.tail())) {
        let encoded = publish.encode_head(peer, output.tail());
        encoded.map_err(|_: EncodeError| Unsent::TooLarge)?;
    }
    output.put_payload(&message.payload, send.delivery.payload_charge());
    output.end_packet();
    Ok(())
}
