//! The estimated memory of compiled schemas, by which a node limits their total.

use mainstem_payload::{Format, Schema, Source, SourceFile};
use serde_json::json;

#[test]
fn the_estimate_follows_the_compiled_form_and_not_the_text() {
    let bytes = |format, text: String| {
        let name = "schema".to_owned();
        let source = Source {
            format,
            files: vec![SourceFile { name, text }],
            message: None,
        };
        Schema::compile(&source).unwrap().memory_bytes()
    };
    let prose = "word ".repeat(10_000);
    let record = |fields| json!({"type": "record", "name": "R", "doc": prose, "fields": fields});
    let symbols = Vec::from_iter((0..100).map(|number| format!("S{number}")));
    let mut uses =
        vec![json!({"name": "e", "type": {"type": "enum", "name": "E", "symbols": symbols}})];
    uses.extend(
        symbols
            .iter()
            .map(|name| json!({"name": name, "type": "E"})),
    );
    for (format, text) in [
        (Format::Protobuf, format!("/* {prose} */ message M {{}}")),
        (Format::Avro, record(uses).to_string()),
        (Format::Json, json!({"description": prose}).to_string()),
    ] {
        assert!(bytes(format, text) < prose.len(), "{format:?}");
    }

    let messages = String::from_iter((0..1000).map(|number| format!("message M{number} {{}}")));
    let default = vec![json!({"": 0}); 1000];
    let field = json!({"name": "f", "type": "null", "default": default});
    let patterns = vec![json!({"pattern": "a{1000}"}); 20];
    for (format, text) in [
        (
            Format::Protobuf,
            format!("package {}; {messages}", "p".repeat(500)),
        ),
        (Format::Avro, record(vec![field]).to_string()),
        (Format::Json, json!({"anyOf": patterns}).to_string()),
    ] {
        assert!(bytes(format, text) > 500_000, "{format:?}");
    }
}
