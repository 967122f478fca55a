//! Encodes one PUBLISH for one client.
//!
//! The receivers of a message share its encoded properties, and a large payload.

use mainstem_broker::{Delivery, has_control_character};
use mainstem_env::Env;

use super::{aliases::Aliases, convert, output::Output};
use crate::{
    codec::{EncodeError, Peer, PublishOut},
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
}

// === impl Unsent ===

impl Unsent {
    /// The label of the metric.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Expired => "expired",
            Self::TooLarge => "too_large",
            Self::ControlCharacter => "control_character",
        }
    }
}

/// Appends the PUBLISH to `output`.
///
/// A message that an earlier connection has sent is resent even if it has expired, because the
/// client may have it and wait for the rest of the exchange.
pub(crate) fn write(
    send: &SendPublish<Delivery>,
    peer: &Peer,
    aliases: Option<&mut Aliases>,
    env: &Env,
    output: &mut Output,
) -> Result<(), Unsent> {
    let message = &*send.delivery.message;
    let expiry_secs = (message.deadline_ms).and_then(|_| message.seconds_left(&env.timeline()));
    if expiry_secs == Some(0) && !send.resumed {
        return Err(Unsent::Expired);
    }
    if has_control_character(message.topic.as_bytes()) {
        return Err(Unsent::ControlCharacter);
    }
    let encode = || convert::properties_down(&message.properties).raw().clone();
    let publish = PublishOut {
        dup: send.dup,
        qos: send.qos,
        retain: send.delivery.retain,
        topic: &message.topic,
        topic_alias: None,
        packet_id: send.packet_id,
        expiry_secs,
        subscription_ids: send.delivery.subscription_ids.as_slice(),
        properties: if peer.version.is_v5() {
            message.encoded_properties(encode)
        } else {
            &[]
        },
        payload: &message.payload,
    };
    if !aliases.is_some_and(|aliases| aliases.encode_head(&publish, peer, output.tail())) {
        let encoded = publish.encode_head(peer, output.tail());
        encoded.map_err(|_: EncodeError| Unsent::TooLarge)?;
    }
    output.put_payload(&message.payload, send.delivery.payload_charge());
    Ok(())
}
