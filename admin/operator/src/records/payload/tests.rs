use serde_json::json;

use super::*;

fn read(bytes: &[u8], encoding: Encoding) -> Option<Value> {
    decode(bytes, encoding).map(|(_, value)| value)
}

#[test]
fn cbor_is_read_as_rfc_8949_shows_it() {
    let cases: [(&[u8], Value); 9] = [
        (b"\x1b\xff\xff\xff\xff\xff\xff\xff\xff", json!(u64::MAX)),
        (b"\x39\x03\xe7", json!(-1000)),
        (b"\xf9\xc4\x00", json!(-4.0)),
        (b"\xf9\x7e\x00", Value::Null),
        (b"\xfa\x47\xc3\x50\x00", json!(100_000.0)),
        (b"\xc1\x1a\x51\x4b\x67\xb0", json!(1_363_896_240)),
        (b"\x7f\x65strea\x64ming\xff", json!("streaming")),
        (b"\xa1\x01\x42\x01\x02", json!({ "1": "AQI=" })),
        (b"\xbf\x61b\x9f\x02\xf5\xff\xff", json!({ "b": [2, true] })),
    ];
    for (bytes, value) in cases {
        assert_eq!(read(bytes, Encoding::Cbor), Some(value), "{bytes:x?}");
    }
}

#[test]
fn messagepack_is_read() {
    let cases: [(&[u8], Value); 6] = [
        (b"\xff", json!(-1)),
        (b"\xd1\xfc\x18", json!(-1000)),
        (b"\xca\x41\xaa\x66\x66", json!(21.3)),
        (b"\xdc\x00\x02\xc0\xcd\x01\x00", json!([null, 256])),
        (b"\xde\x00\x01\xd9\x01k\xc3", json!({ "k": true })),
        (b"\xd5\x07\x01\x02", json!({ "type": 7, "base64": "AQI=" })),
    ];
    for (bytes, value) in cases {
        assert_eq!(read(bytes, Encoding::Msgpack), Some(value), "{bytes:x?}");
    }
}

#[test]
fn only_json_and_whole_containers_are_detected() {
    let found = |bytes: &[u8]| decode(bytes, Encoding::Auto).map(|(encoding, _)| encoding);
    assert_eq!(found(b"21.5"), Some(Encoding::Json));
    assert_eq!(found(b"\xa1\x61t\x01"), Some(Encoding::Cbor));
    assert_eq!(found(b"\x82\x01\x02"), Some(Encoding::Cbor));
    assert_eq!(found(b"\x81\xa1t\x01"), Some(Encoding::Msgpack));
    let others: [&[u8]; 4] = [b"", b"on", b"\x01", b"\xa1\x61t\x01\x00"];
    assert_eq!(others.map(found), [None; 4]);
}

#[test]
fn bytes_that_fit_two_encodings_are_decoded_only_if_one_is_named() {
    let bytes = b"\x82\x18\x64\x61a";
    assert_eq!(read(bytes, Encoding::Auto), None);
    assert_eq!(read(bytes, Encoding::Cbor), Some(json!([100, "a"])));
}

#[test]
fn a_map_with_a_repeated_key_is_invalid() {
    // As MessagePack, this array has the key 24 twice.
    let bytes = b"\x82\x18\x64\x18\x65";
    assert_eq!(read(bytes, Encoding::Msgpack), None);
    assert_eq!(read(bytes, Encoding::Auto), Some(json!([100, 101])));
}

#[test]
fn depth_size_and_claimed_lengths_are_bounded() {
    for (encoding, opening) in [(Encoding::Cbor, 0x81), (Encoding::Msgpack, 0x91)] {
        let nested = |depth| read(&[vec![opening; depth], vec![0]].concat(), encoding);
        assert!(nested(DEPTH_MAX).is_some());
        assert_eq!(nested(DEPTH_MAX + 1), None);
    }
    let endless: [(&[u8], Encoding); 6] = [
        (b"\x9b\xff\xff\xff\xff\xff\xff\xff\xff", Encoding::Cbor),
        (b"\x5b\xff\xff\xff\xff\xff\xff\xff\xff", Encoding::Cbor),
        (b"\xa1\xa1\x01\x01\x01", Encoding::Cbor),
        (&[0xc1; 10_000], Encoding::Cbor),
        (b"\xdf\xff\xff\xff\xff", Encoding::Msgpack),
        (&[b'['; 10_000], Encoding::Json),
    ];
    for (bytes, encoding) in endless {
        assert_eq!(read(bytes, encoding), None);
    }
    let large = json!("x".repeat(BYTES_MAX)).to_string();
    assert_eq!(read(large.as_bytes(), Encoding::Auto), None);
}

#[test]
fn items_are_bounded_across_containers() {
    let cases = [
        (Encoding::Cbor, 0x99, 0xa1),
        (Encoding::Msgpack, 0xdc, 0x81),
    ];
    for (encoding, array, map) in cases {
        // The array is one item, and each of its maps is three.
        let maps = |count: usize| {
            let mut bytes = vec![array];
            bytes.extend(u16::try_from(count).expect("a short array").to_be_bytes());
            bytes.extend([map, 0, 0].repeat(count));
            read(&bytes, encoding)
        };
        let most = (ITEMS_MAX - 1) / 3;
        assert!(maps(most).is_some());
        assert!(maps(most + 1).is_none());
    }
}

#[test]
fn a_path_names_keys_and_indexes() {
    let value = json!({ "cells": [{ "v": 3 }], "a.b": 1 });
    assert_eq!(field(&value, "cells.0.v"), Some(&json!(3)));
    assert_eq!(field(&value, "a.b"), Some(&json!(1)));
    assert_eq!(
        field(&json!({"a": 1, "a.b": [2]}), "a.b.0"),
        Some(&json!(2))
    );
    assert_eq!(field(&value, "."), Some(&value));
    assert_eq!(field(&value, "cells.1.v"), None);
}
