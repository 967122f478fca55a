//! Lays out the files of a schema as a registry takes them: as subjects that refer to each other.

use crate::{
    Format, Schema, SchemaError, Source, SourceFile, avro, is_built_in, json_schema, protobuf,
};

/// One file of a schema, as a registry's subject.
#[derive(Debug)]
pub struct RegistryEntry {
    pub subject: String,
    /// The forms to offer to the registry, best first. The last of several is the file as written.
    pub forms: Vec<RegistryForm>,
}

/// One way to spell a file.
#[derive(Debug, PartialEq, Eq)]
pub struct RegistryForm {
    pub text: String,
    /// The name and the subject of each reference.
    pub references: Vec<(String, String)>,
}

/// Returns the name by which deserializers look for a file: its Avro type, or else its path.
fn reference_name(file: &SourceFile) -> String {
    let stem = file.name.strip_suffix(".avsc");
    let is_type = |stem: &&str| avro::names(file).defined.iter().any(|name| name == stem);
    stem.filter(is_type).unwrap_or(&file.name).to_owned()
}

impl Source {
    /// Returns a registry's schema with the Protobuf maps that the registry has expanded into nested
    /// messages declared as maps again. The schema stays as it is if it needs such a message otherwise.
    #[must_use]
    pub fn with_maps(self) -> Self {
        if self.format != Format::Protobuf {
            return self;
        }
        let mut restored = self.clone();
        for file in &mut restored.files {
            if let Some(text) = protobuf::with_maps(file) {
                file.text = text;
            }
        }
        if restored != self && Schema::compile(&restored).is_ok() {
            return restored;
        }
        self
    }

    /// Returns the files as subjects, each after its references. The root file gets `subject`.
    pub fn registry_entries(&self, subject: &str) -> Result<Vec<RegistryEntry>, SchemaError> {
        let qualified = match self.format {
            Format::Protobuf => protobuf::qualified_texts(self)?,
            Format::Json if self.files.len() > 1 => {
                let form = RegistryForm {
                    text: json_schema::bundle(self)?,
                    references: Vec::new(),
                };
                return Ok(vec![RegistryEntry {
                    subject: subject.to_owned(),
                    forms: vec![form],
                }]);
            }
            Format::Avro | Format::Json => Vec::new(),
        };

        let mut entries = Vec::new();
        for (file, names) in self.in_dependency_order()? {
            let referred = names
                .iter()
                .filter_map(|name| self.files.iter().find(|other| other.name == *name));
            let references = Vec::from_iter(
                referred.map(|other| (reference_name(other), self.subject_of(other, subject))),
            );

            // Serializers register no reference to a file that registries have built in.
            let own = references.iter().filter(|(name, _)| !is_built_in(name));
            let texts = self
                .files
                .iter()
                .zip(&qualified)
                .filter(|(other, _)| other.name == file.name);
            let mut forms =
                Vec::from_iter(texts.flat_map(|(_, texts)| texts).map(|text| RegistryForm {
                    text: text.clone(),
                    references: own.clone().cloned().collect(),
                }));
            forms.push(RegistryForm {
                text: file.content().to_owned(),
                references,
            });
            forms.dedup();

            entries.push(RegistryEntry {
                subject: self.subject_of(file, subject),
                forms,
            });
        }
        Ok(entries)
    }

    /// Returns the subject of a file. Serializers name an import's subject after the file. A file
    /// without a known extension is put below the root's subject, so that it cannot be another topic's.
    fn subject_of(&self, file: &SourceFile, root: &str) -> String {
        if file.name == self.files[0].name {
            root.to_owned()
        } else if Format::of_file(&file.name).is_some() {
            file.name.clone()
        } else {
            format!("{root}/{}", file.name)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Form;

    fn source(format: Format, files: &[(&str, &str)]) -> Source {
        let files = files.iter().map(|(name, text)| SourceFile {
            name: (*name).to_owned(),
            text: (*text).to_owned(),
        });
        Source {
            format,
            files: files.collect(),
            message: None,
        }
    }

    fn entries(format: Format, files: &[(&str, &str)]) -> Vec<RegistryEntry> {
        source(format, files).registry_entries("t-value").unwrap()
    }

    fn texts(proto: &str) -> Vec<String> {
        let root = entries(Format::Protobuf, &[("r.proto", proto)]).remove(0);
        root.forms.into_iter().map(|form| form.text).collect()
    }

    /// Returns each subject with the references of its best form, in the order of registering.
    fn layout(format: Format, files: &[(&str, &str)]) -> Vec<String> {
        let describe = |entry: RegistryEntry| {
            let references = entry.forms[0].references.iter();
            references.fold(entry.subject.clone(), |line, (name, subject)| {
                format!("{line} {name}={subject}")
            })
        };
        entries(format, files).into_iter().map(describe).collect()
    }

    fn compile(proto: &str, message: Option<&str>) -> Schema {
        let mut source = source(Format::Protobuf, &[("r.proto", proto)]);
        source.message = message.map(str::to_owned);
        Schema::compile(&source).unwrap()
    }

    #[test]
    fn a_file_is_offered_as_serializers_spell_it_and_then_as_written() {
        let file = |tags: &str, at: &str, mode: &str| {
            format!(
                "syntax = 'proto3'; package p; import 'google/protobuf/timestamp.proto'; \
                 message M {{ {tags} a_b2c = 1; {at} at = 2 [deprecated = true]; \
                 oneof o {{ {mode} mode = 3; }} enum Mode {{ OFF = 0; }} }}"
            )
        };
        let written = file(
            "map <int32,Mode>",
            "google./* é */protobuf.Timestamp",
            "Mode",
        ) + "// é";
        let expanded = "message AB2cEntry { option map_entry = true; int32 key = 1; \
                        .p.M.Mode value = 2; } repeated .p.M.AB2cEntry ";
        let qualified = |tags| file(tags, ".google.protobuf.Timestamp", ".p.M.Mode") + " ";
        assert_eq!(
            texts(&format!("\u{feff}{written}")),
            [
                qualified(expanded),
                qualified("map<int32, .p.M.Mode>"),
                written
            ]
        );
        let plain = "syntax = 'proto3'; message M { int32 a = 1; }";
        assert_eq!(texts(plain), [plain]);
    }

    #[test]
    fn names_that_outgrow_a_schema_are_not_spelled_out() {
        let fields = Vec::from_iter((1..1_000).map(|number| format!("M f{number} = {number};")));
        let package = "p".repeat(500);
        let file = format!(
            "syntax = 'proto3'; package {package}; message M {{ {} }}",
            fields.concat()
        );
        assert_eq!(texts(&file), [file]);
    }

    fn fetched(proto: &str) -> String {
        let mut source = source(Format::Protobuf, &[("r.proto", proto)]).with_maps();
        source.files.remove(0).text
    }

    #[test]
    fn an_expanded_map_becomes_a_map_only_when_it_is_fetched() {
        let payload = b"\x0a\x05\x0a\x01k\x10\x07\x0a\0";
        for syntax in ["proto2", "proto3"] {
            let file = format!("syntax = '{syntax}'; message M {{ map<string, int32> tags = 1; }}");
            let expanded = texts(&file).remove(0);
            let of_karapace = expanded.replace("option map_entry = true;", "");
            for text in [&expanded, &of_karapace] {
                let decoded = compile(&fetched(text), None).decode(payload).unwrap();
                assert_eq!(decoded, json!({"tags": {"k": 7, "": 0}}), "{text}");
                assert!(compile(text, None).decode(payload).unwrap()["tags"].is_array());
            }
            let by_hand = of_karapace.replace(".M.TagsEntry", "TagsEntry");
            let used_twice = format!("{expanded} message N {{ repeated .M.TagsEntry tags = 1; }}");
            for text in [by_hand, used_twice] {
                assert_eq!(fetched(&text), text);
            }
        }
    }

    #[test]
    fn a_fetched_map_moves_no_message() {
        let file = "syntax = 'proto3'; message M { repeated .M.MEntry m = 1; message A {}
            message MEntry { int32 key = 1; int32 value = 2; } message B {} }";
        let restored = fetched(file);
        assert!(restored.contains("map<int32, int32> m = 1;"), "{restored}");
        for message in [Some("M.A"), Some("M.B")] {
            assert_eq!(
                compile(&restored, message).prefix(1),
                compile(file, message).prefix(1)
            );
        }
    }

    #[test]
    fn indexes_behind_a_map_are_read_as_protoc_counts_or_else_as_java_does() {
        let file = "syntax = 'proto3'; message M { map<int32, int32> m = 1;
            message A { int32 a = 1; } message B { int32 b = 1; } }";
        for text in [file, &texts(file)[0]] {
            assert_eq!(
                compile(text, Some("M.A")).prefix(1),
                b"\0\0\0\0\x01\x04\0\x02"
            );
        }
        let schema = compile(file, Some("M.A"));
        assert!(schema.is_behind_map() && !compile(file, None).is_behind_map());
        let decode = |index: u8| {
            schema
                .decode_framed(&[0, 0, 0, 0, 1, 4, 0, 2 * index, 8, 7], Form::Shown)
                .unwrap()
        };
        assert_eq!(
            [0, 1, 2].map(decode),
            [json!({"a": 7}), json!({"a": 7}), json!({"b": 7})]
        );
    }

    #[test]
    fn an_import_is_a_subject_unless_it_is_built_in_or_could_be_another_topics() {
        let root =
            "import 'a/b.proto'; import 'u-value'; import 'google/type/date.proto'; message M {}";
        let files = [
            ("r", root),
            ("a/b.proto", ""),
            ("u-value", ""),
            ("google/type/date.proto", ""),
        ];
        assert_eq!(
            layout(Format::Protobuf, &files)[3],
            "t-value a/b.proto=a/b.proto u-value=t-value/u-value"
        );
        assert_eq!(
            entries(Format::Protobuf, &files)[3].forms[1]
                .references
                .len(),
            3
        );
    }

    #[test]
    fn avro_files_are_referred_to_by_their_types() {
        let files = [
            ("r.avsc", r#"{"type": "array", "items": "p.A"}"#),
            ("p.B.avsc", r#"{"type": "fixed", "name": "p.B", "size": 1}"#),
            (
                "a.avsc",
                r#"{"type": "record", "name": "p.A", "fields": [{"name": "b", "type": "B"}]}"#,
            ),
        ];
        assert_eq!(
            layout(Format::Avro, &files),
            [
                "p.B.avsc",
                "a.avsc p.B=p.B.avsc",
                "t-value p.B=p.B.avsc a.avsc=a.avsc"
            ]
        );
    }

    #[test]
    fn the_files_of_a_json_schema_become_one() {
        let root = r#"{"$id": "urn:r", "definitions": {"file1": {}}, "allOf": [{"$ref": "y/a"}]}"#;
        let files = [
            ("r", root),
            (
                "y/a",
                r#"{"properties": {"enum": {"$ref": "b#c"}, "$id": {"$ref": "urn:r"}}}"#,
            ),
            (
                "y/b",
                r#"{"$schema": "s", "$defs": {"a/ b": {"$anchor": "c", "const": {"$id": "i"}}}}"#,
            ),
        ];
        assert_eq!(layout(Format::Json, &files), ["t-value"]);
        let text = &entries(Format::Json, &files)[0].forms[0].text;
        let properties =
            json!({"enum": {"$ref": "#/definitions/file3/$defs/a~1%20b"}, "$id": {"$ref": "#"}});
        let expected = json!({
            "$id": "urn:r",
            "allOf": [{"$ref": "#/definitions/file2"}],
            "definitions": {
                "file1": {},
                "file2": {"properties": properties},
                "file3": {"$defs": {"a/ b": {"$anchor": "c", "const": {"$id": "i"}}}},
            },
        });
        assert_eq!(
            serde_json::from_str::<serde_json::Value>(text).unwrap(),
            expected
        );
        let schema = Schema::compile(&source(Format::Json, &[("r", text)])).unwrap();
        assert!(schema.check(br#"{"enum": {"$id": "i"}}"#).is_ok());
        assert!(schema.check(br#"{"$id": {"enum": 1}}"#).is_err());
    }
}
