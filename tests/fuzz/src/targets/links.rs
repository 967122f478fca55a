//! What the remote of a link sends.
//!
//! The packets must be the same however the bytes are split, and a PUBLISH above the limit must not
//! be held.

use super::{Target, security::target};

pub(super) const MQTT_REMOTE: Target = Target {
    // Each packet of two bytes is kept decoded, in four passes.
    bytes_factor: 4096,
    ..target(
        "link-mqtt",
        |input, trace| trace.note(&mainstem_links::fuzz_mqtt(input)),
        mqtt_answers,
    )
};

fn mqtt_answers() -> Vec<Vec<u8>> {
    let large = [&b"\x32\x50\x00\x01t\x00\x09"[..], &[0; 75], b"\xd0\x00"].concat();
    let seeds: [&[u8]; 5] = [
        b"\x20\x02\x01\x00\x90\x03\x00\x01\x01\x32\x06\x00\x01t\x00\x02x\x40\x02\x00\x01\xb0\x02\x00\x02",
        b"\x20\x0d\x00\x00\x0a\x21\x00\x14\x24\x01\x27\x00\x00\x10\x00\x90\x04\x00\x01\x00\x87",
        b"\x34\x10\x00\x01t\x00\x02\x09\x26\x00\x01a\x00\x01b\x01\x01x\x62\x02\x00\x02\xd0\x00",
        b"\x50\x03\x00\x01\x95\x70\x03\x00\x01\x92\xb0\x04\x00\x02\x00\x11\xe0\x06\x8e\x04\x1f\x00\x01x",
        &large,
    ];
    seeds.map(Vec::from).into()
}
