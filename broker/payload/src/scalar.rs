//! Converts between JSON and the values that Protobuf and Avro have in common.
//!
//! Bytes are base64 text. The numbers that JSON lacks are `"NaN"`, `"Infinity"` and `"-Infinity"`.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde_json::{Map, Value};

use crate::PayloadError;

pub(crate) fn from_double(number: f64) -> Value {
    match number {
        f64::INFINITY => "Infinity".into(),
        f64::NEG_INFINITY => "-Infinity".into(),
        _ if number.is_nan() => "NaN".into(),
        _ => number.into(),
    }
}

/// Widens through the shortest decimal form, so that 21.3 does not become 21.299999237060547.
pub(crate) fn from_float(number: f32) -> Value {
    from_double(number.to_string().parse().unwrap_or(f64::NAN))
}

pub(crate) fn from_bytes(bytes: &[u8]) -> Value {
    STANDARD.encode(bytes).into()
}

pub(crate) fn utf8(bytes: &[u8]) -> Result<&str, PayloadError> {
    std::str::from_utf8(bytes).map_err(|_| PayloadError::new("the string is not UTF-8"))
}

pub(crate) fn double(value: &Value) -> Result<f64, PayloadError> {
    match value.as_str() {
        Some("Infinity") => Ok(f64::INFINITY),
        Some("-Infinity") => Ok(f64::NEG_INFINITY),
        Some("NaN") => Ok(f64::NAN),
        _ => value
            .as_f64()
            .ok_or_else(|| PayloadError::new("expected a number")),
    }
}

pub(crate) fn float(value: &Value) -> Result<f32, PayloadError> {
    let wide = double(value)?;
    let narrow = wide as f32;
    if narrow.is_finite() != wide.is_finite() {
        return Err(PayloadError::new("the number is out of range"));
    }
    Ok(narrow)
}

pub(crate) fn integer<T: TryFrom<i128>>(value: &Value) -> Result<T, PayloadError> {
    let number = value
        .as_number()
        .and_then(serde_json::Number::as_i128)
        .ok_or_else(|| PayloadError::new("expected an integer"))?;
    T::try_from(number).map_err(|_| PayloadError::new("the number is out of range"))
}

pub(crate) fn boolean(value: &Value) -> Result<bool, PayloadError> {
    value
        .as_bool()
        .ok_or_else(|| PayloadError::new("expected true or false"))
}

pub(crate) fn string(value: &Value) -> Result<&str, PayloadError> {
    value
        .as_str()
        .ok_or_else(|| PayloadError::new("expected a string"))
}

pub(crate) fn bytes(value: &Value) -> Result<Vec<u8>, PayloadError> {
    let bytes = value.as_str().and_then(|text| STANDARD.decode(text).ok());
    bytes.ok_or_else(|| PayloadError::new("expected bytes in base64"))
}

pub(crate) fn array(value: &Value) -> Result<&Vec<Value>, PayloadError> {
    value
        .as_array()
        .ok_or_else(|| PayloadError::new("expected an array"))
}

pub(crate) fn object(value: &Value) -> Result<&Map<String, Value>, PayloadError> {
    value
        .as_object()
        .ok_or_else(|| PayloadError::new("expected an object"))
}
