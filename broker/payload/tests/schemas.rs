//! The crate through its public API. `tests/clients/interop/test_decoding.py` compares it with
//! other codecs.

use mainstem_payload::{
    Fit, Form, Format, Schema, Source, SourceFile, decode_by_numbers, framed_id, prefix_len,
    wire::{self, Wire},
};
use serde_json::{Value, json};

const READING: &str = r#"syntax = "proto3"; package plant.v1;
import "1"; import "google/protobuf/timestamp.proto"; option java_package = "a;b"; /* } */
message Reading {
  float celsius = 1 [(nanopb).max_size = 4]; sint64 delta = 2; repeated int32 cells = 3;
  map<int32, string> names = 4; common.Mode mode = 5; optional bool on = 6;
  oneof place { string room = 7; Spot spot = 8; } google.protobuf.Timestamp at = 9;
  message Spot { uint64 x = 1; bytes y = 2; } reserved 20 to max; reserved "old";
}
service Plant { rpc Get(Reading) returns (Reading) {} }"#;
const COMMON: &str = "syntax = 'proto3'; package plant.common; enum Mode { OFF = 0; ON = 1; }";

/// Creates a source whose files are named by their positions.
fn source(format: Format, texts: &[&str]) -> Source {
    let files = texts.iter().enumerate().map(|(index, text)| SourceFile {
        name: index.to_string(),
        text: (*text).to_owned(),
    });
    Source {
        format,
        files: files.collect(),
        message: None,
    }
}

fn compile(format: Format, texts: &[&str]) -> Schema {
    Schema::compile(&source(format, texts)).expect("a valid schema")
}

#[track_caller]
fn assert_fails<T: std::fmt::Debug>(result: Result<T, impl ToString>, expected: &str) {
    let error = result.expect_err(expected).to_string();
    assert!(error.contains(expected) && error.len() <= 500, "{error}");
}

#[test]
fn protobuf_survives_a_round_trip() {
    let schema = compile(Format::Protobuf, &[READING, COMMON]);
    let value = json!({"celsius": 21.3, "delta": i64::MIN, "cells": [-1, 2], "names": {"-4": "a"},
        "mode": "ON", "on": false, "spot": {"x": u64::MAX, "y": "AP8="}, "at": {"seconds": 5, "nanos": 0}});
    assert_eq!(schema.decode(&schema.encode(&value).unwrap()), Ok(value));
    assert_eq!(
        schema.encode(&json!({"cells": [3, 270]})).unwrap(),
        b"\x1a\x03\x03\x8e\x02"
    );
    assert_fails(
        schema.encode(&json!({"spot": {"z": 1}})),
        "spot.z: the schema has no such field",
    );
    assert_fails(schema.encode(&json!({"spot": {}, "room": ""})), "oneof");
    assert_fails(
        schema.encode(&json!({"cells": [1_u64 << 31]})),
        "out of range",
    );
}

#[test]
fn protobuf_shows_zeros_merges_messages_and_keeps_unknown_fields() {
    let schema = compile(Format::Protobuf, &[READING, COMMON]);
    let payload = b"\x3a\x01a\x42\x02\x08\x01\x42\x03\x12\x01\xff\x18\x01\x1a\x01\x02\x78\x07";
    assert_eq!(schema.check(payload), Ok(Fit::UnknownFields));
    let expected = json!({"celsius": 0.0, "delta": 0, "cells": [1, 2], "names": {}, "mode": "OFF",
        "spot": {"x": 1, "y": "/w=="}, "15": 7});
    assert_eq!(schema.decode(payload), Ok(expected));
    assert_fails(schema.check(b"\x08\x01"), "celsius: the wire type");
    assert_fails(
        schema.check(b"\x3a\x01\xff"),
        "room: the string is not UTF-8",
    );
    assert_fails(schema.check(b"\x3a\x05a"), "ends inside");
    let strict = compile(Format::Protobuf, &["message M { required int32 a = 1; }"]);
    assert_fails(strict.check(b"\x10\x01"), "a: the field is required");
}

#[test]
fn a_prefix_names_the_message() {
    let mut source = source(Format::Protobuf, &[READING, COMMON]);
    let first = Schema::compile(&source).unwrap();
    assert_eq!(first.prefix(258), [0, 0, 0, 1, 2, 0]);
    source.message = Some("plant.v1.Reading.Spot".to_owned());
    let mut framed = Schema::compile(&source).unwrap().prefix(7);
    // The entry of the map is the first nested message.
    assert_eq!(framed, [0, 0, 0, 0, 7, 4, 0, 2]);
    framed.extend(b"\x08\x05");
    assert_eq!(framed_id(&framed), Some(7));
    assert_eq!(prefix_len(Format::Protobuf, &framed), Some(8));
    assert_eq!(prefix_len(Format::Protobuf, &framed[..7]), None);
    assert_eq!(
        first.decode_framed(&framed, Form::Shown),
        Ok(json!({"x": 5, "y": ""}))
    );
}

#[test]
fn field_numbers_stand_in_for_a_schema() {
    let payload = b"\x0d\0\0\xac\x41\x12\x02hi\x1a\x02\x08\x01\x20\x01\x20\x02";
    let expected = json!({"1": 21.5, "2": "hi", "3": {"1": 1}, "4": [1, 2]});
    assert_eq!(decode_by_numbers(payload), Some(expected));
    assert_eq!(decode_by_numbers(b"hi"), None);
}

#[test]
fn avro_resolves_references_and_defaults() {
    let root = r#"{"type": "record", "name": "a.R", "fields": [{"name": "n", "type": ["null", "long"]},
        {"name": "m", "type": {"type": "array", "items": "Mode"}},
        {"name": "b", "type": "bytes", "default": "\u00ff"}]}"#;
    let mode = r#"{"type": "enum", "name": "Mode", "namespace": "a", "symbols": ["OFF", "ON"]}"#;
    let schema = compile(Format::Avro, &[root, mode]);
    let bare = schema.encode(&json!({"n": -64, "m": ["ON"]})).unwrap();
    assert_eq!(bare, b"\x02\x7f\x02\x02\0\x02\xff");
    assert_eq!(
        schema.decode(&bare),
        Ok(json!({"n": -64, "m": ["ON"], "b": "/w=="}))
    );
    let with_block_size = b"\0\x01\x02\0\0\0";
    assert_eq!(schema.decode(with_block_size).unwrap()["m"], json!(["OFF"]));
    assert_fails(schema.check(b"\0\0\0\0"), "continues");
    assert_fails(schema.encode(&json!({"n": "1"})), "n: expected an integer");
}

#[test]
fn an_avro_union_loses_no_precision() {
    let schema = compile(Format::Avro, &[r#"["float", "double", "long"]"#]);
    for value in [json!(0.123_456_789_012), json!(i64::MAX)] {
        assert_eq!(schema.decode(&schema.encode(&value).unwrap()), Ok(value));
    }
}

#[test]
fn common_imports_need_no_reference() {
    let text = "import 'confluent/meta.proto'; import 'google/type/date.proto';
        message M { optional google.type.Date on = 1; }";
    let decoded = compile(Format::Protobuf, &[text]).decode(b"\x0a\x02\x18\x05");
    assert_eq!(decoded.unwrap()["on"]["day"], 5);
}

#[test]
fn json_keywords_accept_and_reject() {
    let cases = r##"[
        [{"type": ["integer", "null"]}, 1.0, 1.5],
        [{"enum": [{"a": [1]}]}, {"a": [1.0]}, {"a": ["1"]}],
        [{"maximum": 9007199254740992}, 9007199254740992, 9007199254740993],
        [{"minimum": 1, "exclusiveMinimum": true}, 1.5, 1],
        [{"multipleOf": 0.1}, 0.3, 0.35],
        [{"maxLength": 1}, "é", "ab"],
        [{"pattern": "^\\d+$"}, "12", "1a"],
        [{"prefixItems": [true], "items": false}, [1], [1, 2]],
        [{"contains": {"const": 1}, "maxContains": 1}, [1, 2], [1, 1]],
        [{"uniqueItems": true}, [1, true], [1, 1.0]],
        [{"patternProperties": {"^a": true}, "additionalProperties": false}, {"ab": 1}, {"b": 1}],
        [{"dependencies": {"a": ["b"]}}, {"b": 1}, {"a": 1}],
        [{"oneOf": [{"minimum": 1}, {"maximum": 2}]}, 3, 2],
        [{"if": {"type": "string"}, "else": {"not": {"const": 0}}}, "", 0],
        [{"items": {"$ref": "#"}, "type": "array"}, [[]], [[1]]],
        [{"$ref": "1#/$defs/a%20b"}, null, 1]
    ]"##;
    for [rules, valid, invalid] in serde_json::from_str::<Vec<[Value; 3]>>(cases).unwrap() {
        let shared = r#"{"$defs": {"a b": {"type": "null"}}}"#;
        let schema = compile(Format::Json, &[&rules.to_string(), shared]);
        assert!(schema.encode(&valid).is_ok(), "{rules}");
        assert!(schema.encode(&invalid).is_err(), "{rules}");
    }
}

#[test]
fn a_broken_schema_names_its_file_and_line() {
    let fails = |format, texts: &[&str], expected| {
        assert_fails(Schema::compile(&source(format, texts)), expected)
    };
    let proto = |texts: &[&str], expected| fails(Format::Protobuf, texts, expected);
    proto(&[READING], "0:2: the import `1`");
    proto(&[READING, ""], "0:5: unknown type `common.Mode`");
    proto(&[READING, "\nenum E { A = 0\n}"], "1:2: expected `;`");
    proto(&[READING, "import '0';"], "cycle");
    proto(&[&"message M {".repeat(10_000)], "deeper");
    proto(&[&" ".repeat(300_000)], "256 KiB");
    fails(
        Format::Avro,
        &["[\"int\",\n\n\"lung\"\n]"],
        "0:3: unknown type",
    );
    fails(Format::Avro, &[&"[".repeat(10_000)], "0:1: not JSON");
    let json = |texts: &[&str], expected| fails(Format::Json, texts, expected);
    json(
        &[r#"{"$ref": "1"}"#, "{\n\"type\": 1\n}"],
        "1:2: unknown type",
    );
    json(&[r#"{"$ref": "other.json"}"#], "nothing is fetched");
    json(&[r#"{"pattern": "(a{999}){999}"}"#], "unusable pattern");
    json(&[r#"{"unevaluatedItems": false}"#], "not supported");
}

#[test]
fn binary_payloads_stay_within_the_limits() {
    let tree = compile(
        Format::Protobuf,
        &["message M { repeated M children = 1; }"],
    );
    let deep = (0..1_000).fold(Vec::new(), |inner, _| {
        let mut outer = Vec::new();
        wire::put(&mut outer, 1, Wire::Bytes(&inner));
        outer
    });
    assert_fails(tree.check(&deep), "deeper");
    assert_fails(tree.decode(&deep), "deeper");
    assert_eq!(decode_by_numbers(&deep), None);
    assert_fails(tree.decode(&b"\x0a\0".repeat(100_000)), "expands");

    let nulls = compile(Format::Avro, &[r#"{"type": "array", "items": "null"}"#]);
    assert_fails(nulls.check(b"\xfe\xff\xff\xff\xff\x7f\0"), "steps");
    let endless =
        r#"{"type": "record", "name": "R", "fields": [{"name": "r", "type": "R", "default": {}}]}"#;
    assert_fails(
        Schema::compile(&source(Format::Avro, &[endless])),
        "contains itself",
    );
    let endless = compile(Format::Avro, &[r#"["R"]"#, endless]);
    assert_fails(endless.check(b"\0"), "deeper");
    assert_fails(endless.encode(&json!({})), "deeper");
}

#[test]
fn json_checks_stay_within_the_limits() {
    let check = |rules, payload: String| compile(Format::Json, &[rules]).check(payload.as_bytes());
    assert_fails(
        check(
            r##"{"if": {"const": 1}, "then": {"not": {"$ref": "#"}}}"##,
            "1".into(),
        ),
        "inside each other",
    );
    assert!(
        check(
            r#"{"pattern": "^.{1,1000}$"}"#,
            format!("{:?}", "a".repeat(1_000))
        )
        .is_ok()
    );
    let doubling = r##"{"items": {"allOf": [{"$ref": "#"}, {"$ref": "#"}]}}"##;
    assert_fails(check(doubling, "[".repeat(50) + &"]".repeat(50)), "steps");
    assert_fails(
        check(
            r#"{"pattern": "a{1,999}b"}"#,
            format!("{:?}", "a".repeat(99_999)),
        ),
        "steps",
    );
    assert_fails(check("true", "[{},".repeat(100_000)), "expands");
}

#[test]
fn a_double_in_json_is_encoded_exactly() {
    let schema = compile(Format::Avro, &[r#""double""#]);
    let text = "0.9856906946328695";
    let value: Value = serde_json::from_str(text).unwrap();
    let exact: f64 = text.parse().unwrap();
    assert_eq!(schema.encode(&value).unwrap(), exact.to_le_bytes());
}

#[test]
fn the_content_decides_the_format_when_the_name_does_not() {
    let record = r#"{"type": "record", "name": "R", "fields": []}"#;
    let records = format!(r#"["null", {{"type": "array", "items": {record}}}]"#);
    for (name, text, expected) in [
        (
            "a.schema",
            "\u{feff} {\"required\": []}",
            Some(Format::Json),
        ),
        ("a.schema", "{\"required\": [,", Some(Format::Json)),
        ("a.schema", &records, Some(Format::Avro)),
        ("a.json", record, Some(Format::Avro)),
        (
            "a.json",
            r#"{"type": "array", "items": {"type": "float"}}"#,
            Some(Format::Json),
        ),
        ("a.json", "{}", Some(Format::Json)),
        ("a.avsc", r#"{"type": "string"}"#, Some(Format::Avro)),
        ("a.txt", "// {\nmessage M {}", Some(Format::Protobuf)),
        ("a.txt", r#"{"message": "hello"}"#, None),
        (
            "a.txt",
            r#"{"format": "json", "type": "service_account"}"#,
            None,
        ),
        ("a", "", None),
    ] {
        let file = SourceFile {
            name: name.to_owned(),
            text: text.to_owned(),
        };
        assert_eq!(file.format(), expected, "{name}: {text}");
    }
}

#[test]
fn comments_are_dropped_only_from_a_schema_that_is_too_large() {
    let text =
        "option a = \"/* \\\" //\"; // it's é\r\nmessage/**/M { /* a\n b */ int32 n = 1; }\n";
    let mut small = source(Format::Protobuf, &[text]);
    small.drop_comments_if_too_large();
    assert_eq!(small.files[0].text, text);
    let comment = format!("//{}", "x".repeat(300_000));
    let mut large = source(Format::Protobuf, &[text, &comment, "a / b /* open"]);
    large.drop_comments_if_too_large();
    let texts = Vec::from_iter(large.files.iter().map(|file| file.text.as_str()));
    let bare = "option a = \"/* \\\" //\";\nmessage M {\n int32 n = 1; }\n";
    assert_eq!(texts, [bare, " ", "a / b /* open"]);
}

#[test]
fn only_a_used_reference_to_another_file_is_missing() {
    let missing = |format, texts: &[&str]| source(format, texts).missing_reference();
    assert!(missing(Format::Json, &[r#"{"$defs": {"a": {"$ref": "a.json"}}}"#]).is_none());
    assert!(missing(Format::Json, &[r#"{"$ref": "1#/absent"}"#, "{}"]).is_none());
    let inner = r#"{"$id": "https://example.com/a/b.json", "$ref": "../c%20d.json#/e"}"#;
    let found = missing(Format::Json, &[r#"{"$ref": "1"}"#, inner]).unwrap();
    assert_eq!(found.names[0], "https://example.com/c%20d.json");
    assert_eq!(
        (found.referrer, found.path.as_deref()),
        (1, Some("../c d.json"))
    );
    let files = source(
        Format::Json,
        &[r#"{"e": {"enum": []}}"#, r#"{"e": {"key": "k"}}"#],
    )
    .files;
    assert!(found.leads_to_schema(&files[0]) && !found.leads_to_schema(&files[1]));
}

#[test]
fn an_avro_file_comes_after_the_files_whose_types_it_uses() {
    let record = |name: &str, used: &str| {
        json!({"type": "record", "name": name, "fields": [{"name": "f", "type": used}]}).to_string()
    };
    let texts = [record("p.A", "C"), record("p.B", "int"), record("p.C", "B")];
    let lacking = source(Format::Avro, &[&texts[0], &texts[2]]);
    assert_eq!(lacking.missing_reference().unwrap().names, ["p.B", "B"]);
    let whole = source(Format::Avro, &texts.each_ref().map(String::as_str));
    let ordered = whole.in_dependency_order().unwrap();
    let ordered = ordered
        .iter()
        .map(|(file, names)| format!("{}:{}", file.name, names.concat()));
    assert_eq!(Vec::from_iter(ordered), ["1:", "2:1", "0:12"]);
}

#[test]
fn a_stricter_json_version_is_told_from_a_laxer_one() {
    let tree = |most| json!({"maximum": most, "items": {"$ref": "#"}});
    let choice = |most| json!({"oneOf": [{"type": "null"}, {"type": "number", "maximum": most}]});
    let is_stricter = |newer: &Value, older: &Value| {
        let [newer, older] = [newer, older].map(|one| compile(Format::Json, &[&one.to_string()]));
        newer.may_be_stricter_than(&older)
    };
    for (lax, strict) in [
        (tree(2), tree(1)),
        (json!({"minimum": 1}), json!({"exclusiveMinimum": 1})),
        (
            json!({"type": "number"}),
            json!({"allOf": [{"type": "integer"}]}),
        ),
        (json!({"enum": [1, 2]}), json!({"const": 1})),
        (json!({"required": ["a"]}), json!({"required": ["b", "a"]})),
        (
            json!({"maxLength": 3}),
            json!({"maxLength": 2, "pattern": "a"}),
        ),
        (
            json!({"anyOf": [{"const": 1}, {"const": 2}]}),
            json!({"anyOf": [{"const": 2}]}),
        ),
        (
            json!({"properties": {"a": {}}}),
            json!({"properties": {"a": {}, "b": choice(1)}}),
        ),
        (
            json!({"properties": {"a": {}}, "additionalProperties": false}),
            json!({"additionalProperties": false}),
        ),
        (
            json!({"dependencies": {"a": tree(2)}}),
            json!({"dependencies": {"a": tree(1)}}),
        ),
    ] {
        assert!(is_stricter(&strict, &lax), "{strict}");
        assert!(
            !is_stricter(&lax, &strict) && !is_stricter(&strict, &strict),
            "{lax}"
        );
    }
    assert!(is_stricter(&choice(1), &choice(2)));
    assert!(is_stricter(
        &json!({"not": {"maximum": 2}}),
        &json!({"not": {"maximum": 1}})
    ));
}

#[test]
fn an_added_protobuf_field_is_stricter_only_if_it_is_required() {
    let version = |fields| {
        let text =
            format!("message M {{ optional N n = 1; }} message N {{ optional M m = 9; {fields} }}");
        compile(Format::Protobuf, &[&text])
    };
    let older = version("optional int32 a = 1; optional bytes b = 2; repeated int32 c = 3;");
    for (fields, expected) in [
        ("optional sint64 a = 1; optional string d = 4;", false),
        ("required int32 a = 1;", true),
        ("required int32 d = 4;", true),
        ("optional float a = 1;", true),
        ("optional string b = 2;", true),
        ("optional int32 c = 3;", true),
    ] {
        assert_eq!(
            version(fields).may_be_stricter_than(&older),
            expected,
            "{fields}"
        );
    }
}

#[test]
fn a_payload_without_a_known_field_is_noticed() {
    let binary = compile(Format::Protobuf, &["message M { optional int32 a = 1; }"]);
    assert!(binary.knows_no_field_of(b"\x10\x01"));
    assert!(!binary.knows_no_field_of(b"\x10\x01\x08\x01") && !binary.knows_no_field_of(b""));
    let text = compile(
        Format::Json,
        &[r#"{"allOf": [{"properties": {"a": {}}, "additionalProperties": true}]}"#],
    );
    assert!(text.knows_no_field_of(br#"{"b": 1}"#));
    assert!(!text.knows_no_field_of(br#"{"a": 1, "b": 1}"#) && !text.knows_no_field_of(b"{}"));
}

#[test]
fn a_relative_file_uri_becomes_a_relative_reference() {
    let root = r#"{"title": "file:1", "items": {"$ref" : "file:1#/$defs/n"}}"#;
    let sibling = r#"{"$defs": {"n": {"$ref": "file:2"}}}"#;
    let mut source = source(Format::Json, &[root, sibling, r#"{"type": "number"}"#]);

    assert!(source.drop_file_scheme());
    assert_eq!(source.files[0].text, root.replace("file:1#", "1#"));
    let schema = Schema::compile(&source).unwrap();
    assert!(schema.check(b"[1]").is_ok() && schema.check(b"[null]").is_err());
}

#[test]
fn a_file_uri_stays_in_a_value_that_payloads_must_equal() {
    let root = json!({"properties": {
        "const": {"$ref": "file:1"},
        "link": {"enum": [{"$ref": "file:kept"}]},
    }});
    let mut source = source(Format::Json, &[&root.to_string(), r#"{"type": "number"}"#]);
    assert!(source.drop_file_scheme());

    let schema = Schema::compile(&source).unwrap();
    assert!(schema.check(br#"{"link": {"$ref": "file:kept"}}"#).is_ok());
    assert!(schema.check(br#"{"link": {"$ref": "kept"}}"#).is_err());
    assert!(schema.check(br#"{"const": null}"#).is_err());
}

#[test]
fn a_file_uri_stays_if_it_is_absolute_or_an_id() {
    let defining = r#"{"$id": "file:id"}"#;
    for uri in ["file:/1", "file:///1", "file:", "file:file:1", "file:id"] {
        let root = json!({"allOf": [{"$ref": uri}]}).to_string();
        assert!(!source(Format::Json, &[&root, defining]).drop_file_scheme());

        let root = json!({"allOf": [{"$ref": "file:1"}, {"$ref": uri}]}).to_string();
        let mut mixed = source(Format::Json, &[&root, defining]);
        assert!(mixed.drop_file_scheme());
        assert_eq!(mixed.files[0].text, root.replacen("file:", "", 1));
    }
}
