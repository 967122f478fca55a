//! Sparkplug B payloads, as births, data and deaths.

use mainstem_sparkplug::{Birth, Receipt, Tables, Topic, to_json};

use super::{Target, security::target};
use crate::Trace;

/// Deflate expands a payload up to a thousand times, and each input is decoded several times.
pub(super) const PAYLOAD: Target = Target {
    bytes_free: 16 << 20,
    bytes_factor: 16 << 10,
    ..target("sparkplug", payload, seeds)
};

/// Encodes a short field that has a length.
fn field(tag: &[u8], content: &[u8]) -> Vec<u8> {
    [tag, &[content.len() as u8], content].concat()
}

fn metric(datatype: u8, value: &[u8]) -> Vec<u8> {
    field(
        b"\x12",
        &[b"\x0a\x01m\x10\x01\x20", &[datatype][..], value].concat(),
    )
}

fn seeds() -> Vec<Vec<u8>> {
    let number = metric(3, b"\x50\x07\x4a\x0d\x0a\x07Quality\x12\x02\x18\x00");
    let mut seeds = vec![
        metric(9, b"\x65\0\0\xc0\x7f"),
        metric(12, b"\x7a\x02on"),
        metric(
            16,
            &field(b"\x8a\x01", b"\x12\x01c\x18\x03\x22\x04\x0a\x02\x08\x01"),
        ),
        metric(19, &field(b"\x92\x01", &number)),
        b"\x08\x01\x18\x02\x12\x0b\x0a\x05bdSeq\x20\x08\x58\x01\x12\x04\x10\x09\x50\x01".to_vec(),
        [
            field(b"\x22", b"SPBV1.0_COMPRESSED"),
            field(b"\x2a", b"\x78\x9c\x03\0\0\0\0\x01"),
        ]
        .concat(),
        number,
    ];
    seeds.extend((22..35).map(|array| metric(array, &field(b"\x82\x01", b"\x03\0\0\0abc\0"))));
    seeds
}

fn payload(input: &[u8], trace: &mut Trace) {
    let birth = Birth::parse(input).ok();
    trace.note(&format!("{:?}", to_json(input, birth.as_ref()).map(drop)));
    let mut tables = Tables::default();
    let mut loaded = Tables::default();
    for name in [
        "spBv1.0/g/NBIRTH/n",
        "spBv1.0/g/NDEATH/n",
        "spBv1.0/g/NDATA/n",
    ] {
        let topic = Topic::parse(name).expect("a Sparkplug topic");
        let decoded = tables.apply(&topic, input, Receipt::default(), |_| true);
        let again = loaded.apply(&topic, input, Receipt::default(), |_| true);
        assert_eq!(decoded, again, "stored tables decode differently");
        for (key, stored) in tables.take_changes() {
            loaded.load(&key, stored.as_deref());
        }
        let decoded = decoded.unwrap_or_default();
        trace.note(&format!("{name} {:?}", decoded.skipped.first()));
        trace.note_size(
            name,
            decoded
                .readings
                .iter()
                .map(|reading| reading.to_json().len())
                .sum(),
        );
    }
}
