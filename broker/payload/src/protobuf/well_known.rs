//! The files that `protoc` and the registries provide, so that a schema need not include them.

/// Returns the declarations of a well-known file, without its syntax and package.
fn declarations(path: &str) -> Option<&'static str> {
    Some(match path.strip_prefix("google/protobuf/")? {
        "any.proto" => "message Any { string type_url = 1; bytes value = 2; }",
        "duration.proto" => "message Duration { int64 seconds = 1; int32 nanos = 2; }",
        "empty.proto" => "message Empty {}",
        "field_mask.proto" => "message FieldMask { repeated string paths = 1; }",
        "timestamp.proto" => "message Timestamp { int64 seconds = 1; int32 nanos = 2; }",
        "struct.proto" => {
            "message Struct { map<string, Value> fields = 1; }
             message ListValue { repeated Value values = 1; }
             enum NullValue { NULL_VALUE = 0; }
             message Value { oneof kind {
               NullValue null_value = 1; double number_value = 2; string string_value = 3;
               bool bool_value = 4; Struct struct_value = 5; ListValue list_value = 6; } }"
        }
        "wrappers.proto" => {
            "message DoubleValue { double value = 1; } message FloatValue { float value = 1; }
             message Int64Value { int64 value = 1; } message UInt64Value { uint64 value = 1; }
             message Int32Value { int32 value = 1; } message UInt32Value { uint32 value = 1; }
             message StringValue { string value = 1; } message BytesValue { bytes value = 1; }
             message BoolValue { bool value = 1; }"
        }
        // Files import this one to declare options. The options of nanopb name these two enums.
        "descriptor.proto" => "message FieldDescriptorProto { enum Type {} enum Label {} }",
        _ => return None,
    })
}

/// Returns the text of a well-known file.
pub(super) fn text(path: &str) -> Option<String> {
    let declarations = declarations(path)?;
    Some(format!(
        "syntax = 'proto3'; package google.protobuf; {declarations}"
    ))
}

/// Returns the text of a common file for which Confluent's serializers register no reference.
/// Other registries lack these files, so a schema from a file still has to include them.
pub(super) fn unreferenced(path: &str) -> Option<String> {
    let declarations = match path {
        "confluent/meta.proto" => "",
        "confluent/type/decimal.proto" => {
            "message Decimal { bytes value = 1; uint32 precision = 2; int32 scale = 3; }"
        }
        "google/type/date.proto" => {
            "message Date { int32 year = 1; int32 month = 2; int32 day = 3; }"
        }
        "google/type/latlng.proto" => {
            "message LatLng { double latitude = 1; double longitude = 2; }"
        }
        "google/type/money.proto" => {
            "message Money { string currency_code = 1; int64 units = 2; int32 nanos = 3; }"
        }
        "google/type/timeofday.proto" => {
            "message TimeOfDay { int32 hours = 1; int32 minutes = 2; int32 seconds = 3;
               int32 nanos = 4; }"
        }
        _ => return None,
    };
    let package = path.rsplit_once('/')?.0.replace('/', ".");
    Some(format!(
        "syntax = 'proto3'; package {package}; {declarations}"
    ))
}
