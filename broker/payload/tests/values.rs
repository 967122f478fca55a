//! The forms of JSON that are encoded and decoded, and the rules for JSON that has two readings.

use mainstem_payload::{Form, Format, Schema, Source, SourceFile};
use serde_json::{Value, json};

const COMMAND: &str = r#"syntax = "proto3"; package p;
import "google/protobuf/any.proto"; import "google/protobuf/duration.proto";
import "google/protobuf/field_mask.proto"; import "google/protobuf/struct.proto";
import "google/protobuf/timestamp.proto"; import "google/protobuf/wrappers.proto";
message Command {
  int32 f_port = 1; int32 a = 2 [json_name = "b"]; int32 b = 3 [json_name = "c"];
  int32 odd = 4 [json_name = 5]; bytes raw = 5; int32 x_y = 6; int32 x__y = 7;
  google.protobuf.Timestamp at = 8; google.protobuf.Duration wait = 9;
  google.protobuf.BoolValue on = 10; google.protobuf.FieldMask mask = 11;
  google.protobuf.Struct object = 12; google.protobuf.Value free = 13; google.protobuf.Any any = 14;
}"#;

fn compile(format: Format, text: &str) -> Schema {
    let file = SourceFile {
        name: "f".to_owned(),
        text: text.to_owned(),
    };
    let source = Source {
        format,
        files: vec![file],
        message: None,
    };
    Schema::compile(&source).expect("a valid schema")
}

fn avro(schema: &Value) -> Schema {
    compile(Format::Avro, &schema.to_string())
}

/// Returns a record whose fields are the members of `types`, in alphabetical order.
fn record(name: &str, types: &Value) -> Value {
    let types = types.as_object().expect("an object").iter();
    let fields: Value = types
        .map(|(name, kind)| json!({"name": name, "type": kind}))
        .collect();
    json!({"type": "record", "name": name, "fields": fields})
}

#[track_caller]
fn assert_rejects(schema: &Schema, value: &Value, expected: &str) {
    let error = schema.encode(value).expect_err(expected).to_string();
    assert!(error.contains(expected) && error.len() <= 500, "{error}");
}

#[track_caller]
fn assert_round_trip(schema: &Schema, bare: &[u8], shown: &Value) {
    assert_eq!(schema.decode(bare).as_ref(), Ok(shown));
    assert_eq!(schema.encode(shown).as_deref(), Ok(bare));
}

/// Checks a scalar that is shown without its branch's name, and is encoded with it.
#[track_caller]
fn assert_needs_name(schema: &Schema, bare: &[u8], named: &Value) {
    let inner = named.as_object().and_then(|object| object.values().next());
    assert_eq!(schema.decode(bare).ok().as_ref(), inner);
    assert_eq!(schema.encode(named).as_deref(), Ok(bare));
}

#[test]
fn protobufs_own_json_is_encoded_like_the_shown_form() {
    let schema = compile(Format::Protobuf, COMMAND);
    let pairs = json!([
        [{"fPort": "1e2", "c": 2.0}, {"f_port": 100, "b": 2}],
        [{"raw": "-_8"}, {"raw": "+/8="}],
        [{"at": "1970-01-01T00:59:59.25+01:00"}, {"at": {"seconds": -1, "nanos": 250_000_000}}],
        [{"wait": "-0.5s"}, {"wait": {"nanos": -500_000_000}}],
        [{"on": false}, {"on": {"value": false}}],
        [{"mask": "fPort,at.nanos"}, {"mask": {"paths": ["f_port", "at.nanos"]}}],
        [{"object": {"fields": 1}}, {"object": {"fields": {"fields": {"number_value": 1}}}}],
        [{"fPort": 1, "free": null}, {"f_port": 1, "free": {"null_value": 0}}],
        [{"any": {"@type": "t/p.Command", "fPort": 1}}, {"any": {"type_url": "t/p.Command", "value": "CAE="}}],
    ]);
    for pair in pairs.as_array().unwrap() {
        assert_eq!(
            schema.encode(&pair[0]),
            Ok(schema.encode(&pair[1]).unwrap()),
            "{pair}"
        );
    }
}

#[test]
fn protobuf_prefers_the_shown_form_and_guesses_nothing() {
    let schema = compile(Format::Protobuf, COMMAND);
    assert_eq!(schema.encode(&json!({"b": 1})).unwrap(), b"\x18\x01");
    assert_eq!(schema.encode(&json!({"free": null})).unwrap(), b"");
    assert_eq!(
        schema.encode(&json!({"object": {"fields": {}}})).unwrap(),
        b"\x62\0"
    );
    let cases = json!([
        [{"fPort": 1, "f_port": 2}, "given twice"],
        [{"xY": 1}, "several fields"],
        [{"fPort": 1.5}, "expected an integer"],
        [{"fPort": 1, "object": {"fields": {"a": {"bool_value": true}}}}, "shown form"],
        [{"object": {"fields": {"a": {"bool_valu": true}}}}, "bool_valu"],
        [{"free": {"number_value": "x"}}, "expected a number"],
        [{"at": "2016-12-31T23:59:60Z"}, "at: expected a text"],
        [{"at": "2027-01-02T03:04:05"}, "at: expected a text"],
        [{"wait": "--5s"}, "wait: expected a text"],
        [{"wait": "5ms"}, "wait: expected a text"],
        [{"mask": "f_port"}, "mask: expected a text"],
        [{"any": {"@type": "t/p.Other"}}, "no such message"],
    ]);
    for case in cases.as_array().unwrap() {
        assert_rejects(&schema, &case[0], case[1].as_str().unwrap());
    }
}

#[test]
fn a_struct_has_a_natural_form() {
    let schema = compile(Format::Protobuf, COMMAND);
    let object = json!({"t": 21.5, "null_value": null, "fields": [true, {"a": "b"}, [], {}]});
    let bare = schema.encode(&json!({"object": object})).unwrap();
    assert_eq!(
        schema.decode_as(&bare, Form::Natural).unwrap()["object"],
        object
    );
    let shown = schema.decode(&bare).unwrap();
    assert_eq!(
        shown["object"]["fields"]["t"],
        json!({"number_value": 21.5})
    );
}

#[test]
fn a_value_that_fits_two_branches_has_and_needs_a_name() {
    let mut close = record("p.Close", &json!({"force": "boolean", "valve": "int"}));
    close["fields"][0]["default"] = json!(false);
    let schema = avro(&json!([record("p.Open", &json!({"valve": "int"})), close]));
    assert_round_trip(&schema, b"\0\x0e", &json!({"p.Open": {"valve": 7}}));
    assert_round_trip(
        &schema,
        b"\x02\x01\x0e",
        &json!({"force": true, "valve": 7}),
    );
    assert_eq!(
        schema.encode(&json!({"Close": {"valve": 7}})).unwrap(),
        b"\x02\0\x0e"
    );
    assert_eq!(
        schema.decode_as(b"\0\x0e", Form::Unnamed),
        Ok(json!({"valve": 7}))
    );
    assert_rejects(&schema, &json!({"valve": 7}), "both `p.Open` and `p.Close`");
    assert_rejects(&schema, &json!({"Close": {"valv": 7}}), "p.Close.valv");
}

#[test]
fn every_kind_of_branch_survives_a_round_trip() {
    let symbols = |name, symbols| json!({"type": "enum", "name": name, "symbols": symbols});
    let enums = avro(&json!([
        symbols("A", ["ON", "UP"]),
        symbols("B", ["ON", "IN"]),
        "string"
    ]));
    assert_needs_name(&enums, b"\x02\0", &json!({"B": "ON"}));
    assert_round_trip(&enums, b"\x02\x02", &json!("IN"));
    assert_needs_name(&enums, b"\x04\x04IN", &json!({"string": "IN"}));
    assert_rejects(&enums, &json!("ON"), "both");

    let binary = avro(&json!([{"type": "fixed", "name": "F", "size": 1}, "bytes"]));
    assert_needs_name(&binary, b"\x02\x02\xff", &json!({"bytes": "/w=="}));
    assert_round_trip(&binary, b"\x02\x04\0\xff", &json!("AP8="));
    let text = avro(&json!(["bytes", "string"]));
    assert_round_trip(&text, b"\x02\x08open", &json!("open"));
    assert_needs_name(&text, b"\0\x02\xff", &json!({"bytes": "/w=="}));

    let map = json!({"type": "map", "values": ["int", "R"]});
    let objects = avro(&json!([record("R", &json!({"a": "int"})), map]));
    assert_round_trip(&objects, b"\0\x02", &json!({"R": {"a": 1}}));
    assert_round_trip(
        &objects,
        b"\x02\x02\x02a\0\x02\0",
        &json!({"map": {"a": 1}}),
    );
    assert_round_trip(&objects, b"\x02\x02\x02b\0\x02\0", &json!({"b": 1}));
    assert_round_trip(
        &objects,
        b"\x02\x02\x02R\x02\x02\0",
        &json!({"map": {"R": {"a": 1}}}),
    );
}

#[test]
fn an_ambiguous_value_does_not_move_to_another_outer_branch() {
    let like = ["Open", "Close"].map(|name| record(name, &json!({"valve": "int"})));
    let maps = json!({"type": "map", "values": {"type": "map", "values": "int"}});
    let schema = avro(&json!([record("Command", &json!({"action": like})), maps]));
    assert_rejects(&schema, &json!({"action": {"valve": 7}}), "both");
    let empty = ["On", "Off"].map(|name| record(name, &json!({})));
    let keyed = avro(&json!(["int", {"type": "map", "values": empty}]));
    assert_rejects(&keyed, &json!({"map": {}}), "both");
}

#[test]
fn nested_unions_take_no_exponential_work() {
    let link = |name, last| record(name, &json!({"next": ["null", "A", "B"], "x": last}));
    let schema = avro(&json!([link("A", "int"), link("B", "string")]));
    for last in [json!(1), json!("a")] {
        let chain = (0..60).fold(Value::Null, |next, _| json!({"next": next, "x": last}));
        assert_eq!(schema.decode(&schema.encode(&chain).unwrap()), Ok(chain));
    }
    let like = avro(&json!([link("A", "null"), link("B", "null")]));
    let chain = (0..60).fold(
        Value::Null,
        |next, _| json!({"B": {"next": next, "x": null}}),
    );
    assert_eq!(like.decode(&like.encode(&chain).unwrap()), Ok(chain));
}

#[test]
fn avros_bytes_are_characters_only_if_base64_is_ruled_out() {
    let schema = avro(&record("R", &json!({"n": ["null", "int"], "raw": "bytes"})));
    let encode = |value: Value| schema.encode(&value).unwrap();
    assert_eq!(encode(json!({"n": null, "raw": "AAAA"})), b"\0\x06\0\0\0");
    assert_eq!(encode(json!({"n": null, "raw": "\u{ff}A"})), b"\0\x04\xffA");
    assert_eq!(
        encode(json!({"n": {"int": 1}, "raw": "AAA"})),
        b"\x02\x02\x06AAA"
    );
    assert_rejects(
        &schema,
        &json!({"n": {"int": 1}, "raw": "AAAA"}),
        "base64 or characters",
    );
    assert_rejects(&schema, &json!({"n": null, "raw": "AQID\nBAUG"}), "base64");
    assert_rejects(&schema, &json!({"n": null, "raw": "AP8"}), "base64");
    assert_rejects(&schema, &json!({"n": 1, "raw": "\u{ff}"}), "base64");
    let unlike = avro(&json!([
        record("A", &json!({"raw": "bytes"})),
        record("B", &json!({}))
    ]));
    assert_rejects(
        &unlike,
        &json!({"A": {"raw": "AAAA"}}),
        "base64 or characters",
    );
    let keyed = avro(&json!([{"type": "map", "values": "int"}, "int"]));
    assert_round_trip(&keyed, b"\0\x02\x06int\x02\0", &json!({"int": 1}));
}

#[test]
fn a_decimal_is_an_exact_number() {
    let natural = |precision: u32, scale: i32, bytes: &[u8]| {
        let schema = avro(&json!({"type": "fixed", "name": "D", "size": bytes.len(),
            "logicalType": "decimal", "precision": precision, "scale": scale}));
        assert!(schema.decode(bytes).unwrap().is_string());
        schema.decode_as(bytes, Form::Natural).unwrap()
    };
    assert_eq!(natural(4, 2, &2150_i16.to_be_bytes()), json!(21.5));
    assert_eq!(natural(4, 3, &(-256_i16).to_be_bytes()), json!(-0.256));
    assert_eq!(natural(4, 1, &1000_i16.to_be_bytes()), json!(100));
    assert_eq!(natural(4, 0, &[0, 0]), json!(0));
    let long = natural(39, 2, &i128::MIN.to_be_bytes());
    assert_eq!(long, json!("-1701411834604692317316873037158841057.28"));
    for (precision, scale) in [(0, 0), (1, 2), (2, -1)] {
        assert_eq!(natural(precision, scale, &[1]), json!("AQ=="));
    }
}

#[test]
fn a_decimal_is_encoded_from_a_number_and_never_from_its_text() {
    let decimal = json!({"type": "bytes", "logicalType": "decimal", "precision": 4, "scale": 2});
    let schema = avro(&decimal);
    assert_eq!(schema.encode(&json!(21.5)).unwrap(), b"\x04\x08\x66");
    assert_eq!(schema.encode(&json!(1.28)).unwrap(), b"\x04\0\x80");
    assert_eq!(schema.encode(&json!(-1.28)).unwrap(), b"\x02\x80");
    assert_eq!(schema.encode(&json!(0)).unwrap(), b"\x02\0");
    for number in [json!(100), json!(0.001)] {
        assert_rejects(&schema, &number, "too many digits");
    }
    for text in ["21.5", "21,5", "1000"] {
        assert_rejects(&schema, &json!(text), "without quotes");
    }
    let fixed = avro(&json!({"type": "fixed", "name": "D", "size": 20,
        "logicalType": "decimal", "precision": 40}));
    assert_eq!(fixed.encode(&json!(-1)).unwrap(), [0xff; 20]);
    let beside_float = avro(&json!([decimal, "float"]));
    assert_eq!(beside_float.encode(&json!(0)).unwrap(), b"\x02\0\0\0\0");
}

#[test]
fn a_map_is_also_a_list_of_entries() {
    let schema = compile(
        Format::Protobuf,
        "syntax = 'proto3'; message M { map<string, int32> tags = 1; }",
    );
    let single = json!({"tags": [{"key": "a", "value": 1}]});
    let bare = schema.encode(&single).unwrap();
    assert_round_trip(&schema, &bare, &json!({"tags": {"a": 1}}));
    assert_eq!(
        schema.decode_as(&bare, Form::RepeatedKeys),
        schema.decode(&bare)
    );

    let repeated = json!({"tags": [{"key": "a", "value": 1}, {"key": "a", "value": 2}]});
    let bare = schema.encode(&repeated).unwrap();
    assert_eq!(schema.decode(&bare), Ok(json!({"tags": {"a": 2}})));
    assert_eq!(schema.decode_as(&bare, Form::RepeatedKeys), Ok(repeated));

    assert_rejects(&schema, &json!({"tags": [{"name": "a"}]}), "tags.0.name");
}

#[test]
fn a_struct_is_never_a_list_of_entries() {
    let schema = compile(Format::Protobuf, COMMAND);
    let object = json!({"fields": [{"key": "a"}]});
    let bare = schema.encode(&json!({"object": object})).unwrap();

    let natural = schema.decode_as(&bare, Form::Natural).unwrap();
    assert_eq!(natural["object"], object);
}
