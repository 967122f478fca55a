//! Rewords the errors of parsers, which name Rust's types and a column instead of the field.

/// The longest key that an error names.
const KEY_BYTES_MAX: usize = 64;

/// Describes the values of a Rust type, as serde names the type after "expected".
fn values_of(type_name: &str) -> Option<String> {
    let (min, max): (i128, i128) = match type_name {
        "u8" => (0, u8::MAX.into()),
        "u16" => (0, u16::MAX.into()),
        "u32" => (0, u32::MAX.into()),
        "u64" | "usize" => (0, u64::MAX.into()),
        "i16" => (i16::MIN.into(), i16::MAX.into()),
        "i32" => (i32::MIN.into(), i32::MAX.into()),
        "i64" => (i64::MIN.into(), i64::MAX.into()),
        "f64" => return Some("a number".to_owned()),
        "a string" => return Some("a string".to_owned()),
        "a boolean" => return Some("true or false".to_owned()),
        _ => return None,
    };
    Some(format!("a whole number from {min} to {max}"))
}

/// Returns the key of the value at which `error` has ended the parsing of `json`.
fn key_at<'a>(json: &'a [u8], error: &serde_json::Error) -> Option<&'a str> {
    let line_start: usize = json
        .split_inclusive(|byte| *byte == b'\n')
        .take(error.line().checked_sub(1)?)
        .map(<[u8]>::len)
        .sum();
    let read = json.get(..line_start + error.column())?;
    // The values of a flattened struct are checked only at the end of their object.
    if read.ends_with(b"}") {
        return None;
    }

    let key_end = read.windows(2).rposition(|pair| pair == b"\":")?;
    let key = read[..key_end].rsplit(|byte| *byte == b'"').next()?;
    let is_of_key = |byte: &u8| byte.is_ascii_alphanumeric() || b"_-.".contains(byte);
    if key.is_empty() || key.len() > KEY_BYTES_MAX || !key.iter().all(is_of_key) {
        return None;
    }
    str::from_utf8(key).ok()
}

/// Explains why `json` is not a valid body.
pub(super) fn of_body(json: &[u8], error: &serde_json::Error) -> String {
    let text = error.to_string();
    let values = text
        .rsplit_once(", expected ")
        .and_then(|(_, expected)| values_of(expected.split(" at line ").next()?));
    let Some(values) = values else {
        return text;
    };

    match key_at(json, error) {
        Some(key) => format!("`{key}` must be {values}"),
        None => format!("a value must be {values}"),
    }
}

/// Rewords the `error` of [`str::parse`] for a parameter.
pub(super) fn of_parameter(error: &str) -> &str {
    match error {
        "invalid digit found in string" | "cannot parse integer from empty string" => {
            "expected a whole number in the allowed range"
        }
        "number too large to fit in target type" => "the number is too large",
        "number too small to fit in target type" => "the number is too small",
        "invalid float literal" | "cannot parse float from empty string" => "expected a number",
        other => other,
    }
}
