//! The few packets of MQTT 3.1.1 that the devices exchange with the node.

const CONNECT: u8 = 0x10;
const CONNACK: u8 = 0x20;
const PUBLISH_QOS_1: u8 = 0x32;
const PUBACK: u8 = 0x40;
const SUBSCRIBE: u8 = 0x82;
const SUBACK: u8 = 0x90;

/// The protocol's name and level.
const PROTOCOL: &[u8] = b"\0\x04MQTT\x04";
/// The flags of a CONNECT with a persistent session and a will at QoS 1.
const CONNECT_FLAGS: u8 = 0x0c;
/// The keep alive is longer than any pause in a run, so the devices send no PINGREQ.
const KEEP_ALIVE_S: u16 = 1200;
/// The largest Remaining Length that fits in one byte.
const SHORT_BYTES_MAX: usize = 127;

/// A packet from the node.
pub(crate) enum Packet<'a> {
    Accepted {
        has_session: bool,
    },
    Subscribed,
    PublishAcknowledged,
    Publish {
        id: u16,
        payload: &'a [u8],
    },
    /// A rejection, or a packet that no device expects.
    Unexpected(&'a [u8]),
}

pub(crate) fn connect(client_id: &str, will_topic: &str) -> Vec<u8> {
    let parts = [
        PROTOCOL,
        &[CONNECT_FLAGS],
        &KEEP_ALIVE_S.to_be_bytes(),
        &string(client_id),
        &string(will_topic),
        &string("offline"),
    ];
    frame(CONNECT, &parts)
}

/// Returns a SUBSCRIBE at QoS 1.
pub(crate) fn subscribe(filter: &str) -> Vec<u8> {
    frame(SUBSCRIBE, &[&1u16.to_be_bytes(), &string(filter), &[1]])
}

/// Returns a PUBLISH at QoS 1.
pub(crate) fn publish(topic: &str, id: u16, payload: &[u8]) -> Vec<u8> {
    frame(PUBLISH_QOS_1, &[&string(topic), &id.to_be_bytes(), payload])
}

pub(crate) fn acknowledge(id: u16) -> Vec<u8> {
    frame(PUBACK, &[&id.to_be_bytes()])
}

/// Returns the first packet of `bytes` and the rest, or `None` if that packet is incomplete.
pub(crate) fn split(bytes: &[u8]) -> Option<(Packet<'_>, &[u8])> {
    let length = usize::from(*bytes.get(1)?);
    if length > SHORT_BYTES_MAX {
        return Some((Packet::Unexpected(bytes), &[]));
    }

    let (whole, rest) = bytes.split_at_checked(2 + length)?;
    Some((decode(whole).unwrap_or(Packet::Unexpected(whole)), rest))
}

fn decode(whole: &[u8]) -> Option<Packet<'_>> {
    match whole {
        [CONNACK, _, flags, 0] => Some(Packet::Accepted {
            has_session: *flags == 1,
        }),
        [SUBACK, _, _, _, 1] => Some(Packet::Subscribed),
        [PUBACK, _, _, _] => Some(Packet::PublishAcknowledged),
        [PUBLISH_QOS_1, _, 0, topic_bytes, rest @ ..] => {
            let (id, payload) = rest.get(usize::from(*topic_bytes)..)?.split_first_chunk()?;
            let id = u16::from_be_bytes(*id);
            Some(Packet::Publish { id, payload })
        }
        _ => None,
    }
}

fn string(text: &str) -> Vec<u8> {
    [&(text.len() as u16).to_be_bytes(), text.as_bytes()].concat()
}

fn frame(kind: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    assert!(
        body.len() <= SHORT_BYTES_MAX,
        "the devices' packets are short"
    );
    [&[kind, body.len() as u8], body.as_slice()].concat()
}
