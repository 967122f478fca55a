//! What other brokers and libmosquitto expect: the bridge bit, and no control characters in names.

use super::*;
use crate::codec::connect::claimed_client_id;

/// The edges of each range that libmosquitto treats as a malformed packet.
const REJECTED: [&str; 10] = [
    "\u{1}",
    "\n",
    "\u{1F}",
    "\u{7F}",
    "\u{9F}",
    "\u{FDD0}",
    "\u{FDEF}",
    "\u{FFFE}",
    "\u{FFFF}",
    "\u{10FFFF}",
];

/// Their neighbours.
const ACCEPTED: [&str; 6] = [" ", "~", "\u{A0}", "\u{FDCF}", "\u{FDF0}", "\u{FFFD}"];

#[test]
fn top_bit_of_the_protocol_level_announces_a_bridge() {
    for (plain, version) in [
        (RawConnect::v31(), Version::V31),
        (RawConnect::v311(), Version::V311),
    ] {
        assert!(!plain.decode().unwrap().is_bridge);
        let level = plain.level | 0x80;
        let bridge = RawConnect { level, ..plain }.decode().unwrap();
        assert_eq!((bridge.version, bridge.is_bridge), (version, true));
    }
}

/// The reason code with which `name` is rejected in each place where a client names something.
fn rejections(name: &[u8]) -> [Option<u8>; 7] {
    let name = field(name);
    let id = field(b"id");
    let connect = |flags, rest: &[&[u8]]| {
        let connect = RawConnect {
            flags,
            rest: rest.concat(),
            ..RawConnect::v5()
        };
        connect.decode().err()
    };
    let later = |first, body: &[&[u8]]| decode(&packet(first, &body.concat()), Version::V5).err();
    let response_topic = block(&[&[8][..], &name].concat());
    [
        connect(0x02, &[&name]),
        connect(0x82, &[&id, &name]),
        connect(0x06, &[&id, &[0], &name, &id]),
        later(0x30, &[&name, &[0]]),
        later(0x30, &[&id, &response_topic]),
        later(0x82, &[&[0, 1, 0], &name, &[0]]),
        later(0xA2, &[&[0, 1, 0], &name]),
    ]
    .map(|error| error.map(|error| error.reason.0))
}

#[test]
fn control_characters_are_rejected_in_every_name() {
    let expected = [0x85, 0x86, 0x81, 0x81, 0x82, 0x81, 0x81].map(Some);
    for character in REJECTED {
        let name = format!("a{character}b");
        assert_eq!(rejections(name.as_bytes()), expected, "{name:?}");
    }
    for character in ACCEPTED {
        let name = format!("a{character}b");
        assert_eq!(rejections(name.as_bytes()), [None; 7], "{name:?}");
    }
}

#[test]
fn rejected_connect_still_names_its_client() {
    for base in [RawConnect::v31(), RawConnect::v311(), RawConnect::v5()] {
        let connect = RawConnect {
            flags: 0x22,
            ..base
        };
        assert_eq!(reason(connect.decode()), MALFORMED);
        assert_eq!(claimed_client_id(&connect.body()).unwrap(), &b"id"[..]);
    }
    assert_eq!(claimed_client_id(&Bytes::from_static(b"\0\x04MQTT")), None);
}
