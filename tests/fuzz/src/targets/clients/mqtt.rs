//! MQTT packets of versions 3.1, 3.1.1 and 5.

use mainstem_tests::mqtt::{self, varint};

use super::{BYTES_FACTOR, BYTES_FREE, MQTT, PASSWORD, SEPARATOR, repair_each, with_server};
use crate::Target;

/// Properties of version 5. CONNECT: session expiry, receive maximum, maximum packet size, topic alias
/// maximum, and both requests for information.
const CONNECT: &[u8] = b"\x11\0\0\0\x01\x21\0\x0a\x27\0\0\x10\0\x22\0\x04\x17\x01\x19\x01";
/// Payload format, message expiry, content type, response topic, correlation data and a user property.
const MESSAGE: &[u8] = b"\x01\x01\x02\0\0\0\x01\x03\0\x01c\x08\0\x01r\x09\0\x01d\x26\0\x01k\0\x01v";
const WILL_DELAY: &[u8] = b"\x18\0\0\0\x01";
const TOPIC_ALIAS: &[u8] = b"\x23\0\x01";
const SUBSCRIPTION_ID: &[u8] = b"\x0b\x07";
const REASON_STRING: &[u8] = b"\x1f\0\x03why";
const SCRAM: &[u8] = b"\x15\0\x0dSCRAM-SHA-256";

pub(in crate::targets) const PACKETS: Target = Target {
    name: "mqtt-packets",
    run: |input, trace| with_server(async |server| server.feed(MQTT, 1, input, trace).await),
    seeds,
    repair: |input| repair_each(input, repair),
    bytes_free: BYTES_FREE,
    bytes_factor: BYTES_FACTOR,
    short: 100,
};

/// Encodes the packets of a protocol level: 3, 4 or 5.
#[derive(Clone, Copy)]
pub(super) struct Level(pub(super) u8);

fn packet(first: u8, parts: &[&[u8]]) -> Vec<u8> {
    mqtt::packet(first, &parts.concat())
}

fn string(text: &str) -> Vec<u8> {
    mqtt::string(text.as_bytes())
}

// === impl Level ===

impl Level {
    fn properties(self, parts: &[&[u8]]) -> Vec<u8> {
        let all = parts.concat();
        match self.0 {
            5 => [varint(all.len()), all].concat(),
            _ => Vec::new(),
        }
    }

    /// `payload` has the client id, and what the `flags` announce.
    fn connect(self, flags: u8, properties: &[&[u8]], payload: &[Vec<u8>]) -> Vec<u8> {
        let name = string(if self.0 == 3 { "MQIsdp" } else { "MQTT" });
        let (header, properties) = ([self.0, flags, 0, 60], self.properties(properties));
        packet(0x10, &[&name, &header, &properties, &payload.concat()])
    }

    fn subscribe(self, filter: &str, options: u8) -> Vec<u8> {
        let properties = self.properties(&[SUBSCRIPTION_ID]);
        packet(0x82, &[&[0, 9], &properties, &string(filter), &[options]])
    }

    /// Its packet id is its QoS.
    pub(super) fn publish(self, flags: u8, topic: &str, payload: &[u8]) -> Vec<u8> {
        let id = [0, flags >> 1 & 3];
        let id = if id[1] == 0 { &[][..] } else { &id };
        let properties = self.properties(&[MESSAGE, TOPIC_ALIAS]);
        packet(0x30 | flags, &[&string(topic), id, &properties, payload])
    }

    /// The reason code 0 and a reason string.
    fn reason(self) -> Vec<u8> {
        match self.0 {
            5 => [vec![0], self.properties(&[REASON_STRING])].concat(),
            _ => Vec::new(),
        }
    }

    /// A persistent session with a will, which receives its own messages and acknowledges them.
    pub(super) fn session(self) -> Vec<Vec<u8>> {
        let will = self.properties(&[WILL_DELAY, MESSAGE]);
        let payload = [string("client"), will, string("a/will"), string("gone")];
        let ack = |first, id| packet(first, &[&[0, id], &self.reason()]);
        vec![
            self.connect(0x2c, &[CONNECT], &payload),
            self.subscribe("a/#", 2),
            self.publish(0x02, "a/b", b"once or more"),
            ack(0x40, 1),
            self.publish(0x04, "a/c", b"once"),
            ack(0x62, 2),
            ack(0x50, 2),
            ack(0x70, 2),
            self.publish(0x00, if self.0 == 5 { "" } else { "a/c" }, b"at most once"),
            packet(0xc0, &[]),
            packet(0xa2, &[&[0, 9], &self.properties(&[]), &string("a/#")]),
            packet(0xe0, &[&self.reason()]),
        ]
    }

    /// A clean session with a password, retained messages and a shared subscription.
    fn login(self) -> Vec<Vec<u8>> {
        let payload = ["user", "admin", PASSWORD].map(string);
        vec![
            self.connect(0xc2, &[], &payload),
            self.publish(0x03, "a/b", b"retained"),
            self.subscribe("+/b", if self.0 == 5 { 0x1d } else { 1 }),
            self.subscribe("$share/group/a/+", 1),
            self.subscribe("$SYS/#", 0),
            self.publish(0x0b, "a/b", b""),
        ]
    }
}

/// A client that receives `payload` from itself.
pub(super) fn canary(payload: &str) -> [Vec<u8>; 3] {
    [
        Level(4).connect(0x02, &[], &[string("canary")]),
        Level(4).subscribe("canary/1", 1),
        Level(4).publish(0x02, "canary/1", payload.as_bytes()),
    ]
}

fn seeds() -> Vec<Vec<u8>> {
    let levels = [3, 4, 5].map(Level).into_iter();
    let mut seeds: Vec<_> = levels.flat_map(|it| [it.session(), it.login()]).collect();
    // The proof is wrong, since the nonce of the node is missing.
    let (first, last) = (
        string("n,,n=admin,r=nonce"),
        string("c=biws,r=nonce,p=AAAA"),
    );
    seeds.push(vec![
        Level(5).connect(0x02, &[SCRAM, b"\x16", &first], &[string("scram")]),
        packet(
            0xf0,
            &[&[0x18], &Level(5).properties(&[SCRAM, b"\x16", &last])],
        ),
    ]);
    seeds.iter().map(|seed| seed.join(SEPARATOR)).collect()
}

/// Makes the remaining length of a packet right.
fn repair(packet: &mut [u8]) {
    for width in 1..packet.len().min(4) {
        let length = varint(packet.len() - 1 - width);
        if length.len() == width {
            return packet[1..=width].copy_from_slice(&length);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seeds_are_valid_and_have_every_packet_type_of_a_client() {
        let mut counted = Vec::new();
        for seed in seeds() {
            with_server(async |server| {
                server.send_each(MQTT, 1, &seed).await;
                counted.extend(server.counted());
            });
        }
        let labels = |name| counted.iter().filter_map(move |it| it.strip_prefix(name));
        let types: std::collections::BTreeSet<_> = labels("mqtt_packets_received_total ").collect();
        assert_eq!(types.len(), 11, "{types:?}");
        assert_eq!(labels("mqtt_rejected_total ").next(), None);
        let mut reasons: Vec<_> = labels("mqtt_disconnects_total ").collect();
        reasons.retain(|reason| !["client", "connection_lost"].contains(reason));
        assert_eq!(reasons, ["user_name"], "only the SCRAM proof is rejected");
    }
}
