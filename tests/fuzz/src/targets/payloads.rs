//! Schemas in the three formats, and the payloads that they check and decode.
//!
//! A prefix must change no value, Protobuf must survive a round trip, and errors must be short and
//! name lines that exist.

use std::sync::LazyLock;

use mainstem_payload::{Form, Format, Schema, Source, SourceFile, decode_by_numbers};

use super::{
    Target,
    security::{note_message, target},
};
use crate::Trace;

const PROTO: &str = r#"syntax = "proto3"; package a.b; import "google/protobuf/struct.proto";
message M { float t = 1; repeated sint64 c = 2 [packed = false]; map<int32, E> m = 3; /* x */
oneof o { string s = 4; M next = 5; } google.protobuf.Struct any = 6; reserved 9 to max;
enum E { option allow_alias = true; A = 0; B = -0x1; } }"#;
const AVRO: &str = r#"{"type":"record","name":"a.R","fields":[{"name":"t","type":"float"},
{"name":"c","type":{"type":"array","items":["null","long","R","string",
{"type":"bytes","logicalType":"decimal","precision":4,"scale":2},{"type":"map","values":"R"},
{"type":"record","name":"On","fields":[]},{"type":"record","name":"Off","fields":[]}]},"default":[]},
{"name":"m","type":{"type":"map","values":{"type":"enum","name":"E","symbols":["A","B"]}}},
{"name":"f","type":{"type":"fixed","name":"F","size":2}}]}"#;
const JSON: &str = r##"{"$id":"a/b.json","required":["t"],"additionalProperties":false,"properties":{
"t":{"oneOf":[{"maximum":30,"multipleOf":0.5},{"enum":[99,[1]]}]},"s":{"pattern":"^(a|b){1,3}\\d*$"},
"c":{"uniqueItems":true,"items":{"$ref":"b.json#/$defs/%61"}}},"$defs":{"a":{"$ref":"#"}}}"##;

/// A schema in each format, with a valid payload.
const SAMPLES: [(Format, &str, &[u8]); 3] = [
    (
        Format::Protobuf,
        PROTO,
        b"\x0d\0\0\xac\x41\x12\x02\x01\x02\x1a\x02\x08\x01\x2a\x03\x22\x01a",
    ),
    (
        Format::Avro,
        AVRO,
        b"\0\0\xac\x41\x04\0\x02\x07\0\x02\x02k\x02\0ab",
    ),
    (
        Format::Json,
        JSON,
        br#"{"t":21.5,"s":"ab1","c":[{"t":99},2]}"#,
    ),
];

pub(super) const SCHEMA: Target = Target {
    // A mutated schema may use up the budgets of its patterns and of a decoded payload.
    bytes_free: 64 << 20,
    ..target("schema", schema, || {
        SAMPLES.map(|(_, text, _)| text.into()).into()
    })
};

pub(super) const PAYLOAD: Target = Target {
    bytes_free: 1 << 20,
    bytes_factor: 4 << 10,
    ..target("payload", payload, || {
        SAMPLES.map(|(_, _, bare)| bare.into()).into()
    })
};

fn source(format: Format, text: &str) -> Source {
    let file = SourceFile {
        name: "f".to_owned(),
        text: text.to_owned(),
    };
    Source {
        format,
        files: vec![file],
        message: None,
    }
}

fn schema(input: &[u8], trace: &mut Trace) {
    let text = String::from_utf8_lossy(input);
    for (format, _, bare) in SAMPLES {
        match Schema::compile(&source(format, &text)) {
            Ok(schema) => exercise(&schema, bare, trace),
            Err(error) => {
                assert!(error.line <= text.split('\n').count());
                note_message(trace, error.reason.split(['`', '"']).next().unwrap_or(""));
            }
        }
    }
}

fn payload(input: &[u8], trace: &mut Trace) {
    static SCHEMAS: LazyLock<[Schema; 3]> = LazyLock::new(|| {
        SAMPLES.map(|(format, text, _)| {
            Schema::compile(&source(format, text)).expect("a valid sample")
        })
    });
    let [_, avro, _] = &*SCHEMAS;
    if let Ok(value) = avro.decode(input) {
        match avro.encode(&value) {
            Ok(again) => assert_eq!(avro.decode(&again), Ok(value)),
            Err(error) => assert!(error.is_limit(), "{error}"),
        }
    }
    for schema in &*SCHEMAS {
        exercise(schema, input, trace);
        if schema.decode_framed(input, Form::Shown).is_ok() {
            trace.note("framed");
        }
    }
    if decode_by_numbers(input).is_some() {
        trace.note("by numbers");
    }
}

/// Checks that a prefix changes nothing, and that Protobuf is encoded to the same value again.
fn exercise(schema: &Schema, bare: &[u8], trace: &mut Trace) {
    let decoded = schema.decode(bare);
    assert_eq!(
        schema.decode_framed(&[&schema.prefix(7), bare].concat(), Form::Shown),
        decoded
    );
    match schema.check(bare).map_err(|error| error.to_string()) {
        Ok(fit) => trace.note(&format!("{:?} {fit:?}", schema.format())),
        Err(error) => {
            assert!(error.len() <= 500);
            note_message(trace, error.rsplit(": ").next().unwrap_or(""));
        }
    }
    if schema.decode_as(bare, Form::Natural).is_ok() {
        trace.note("natural");
    }
    if let Ok(value) = decoded
        && let Ok(again) = schema.encode(&value)
        && schema.format() == Format::Protobuf
    {
        assert_eq!(schema.decode(&again), Ok(value));
    }
}
