//! Finds a search text in a part of a record. The module does no I/O.
//!
//! Many JSON encoders write `ü` as `\u00fc`, and some write `/` as `\/`. A user searches for the
//! characters, so a value is also searched with its escapes resolved.

/// Whether `bytes` contains `text`. The search takes linear time for any input.
pub(super) fn contains(bytes: &[u8], text: &str) -> bool {
    bytes
        .utf8_chunks()
        .any(|chunk| chunk.valid().contains(text))
}

/// Whether `bytes` begins like JSON that has strings. The check is much cheaper than parsing.
pub(super) fn is_json_text(bytes: &[u8]) -> bool {
    matches!(bytes.trim_ascii_start(), [b'{' | b'[' | b'"', ..])
        && std::str::from_utf8(bytes).is_ok()
}

/// Whether `bytes` is JSON that contains `text` once the escapes of its strings are resolved.
pub(super) fn contains_escaped(bytes: &[u8], text: &str) -> bool {
    bytes.contains(&b'\\') && unescaped(bytes).is_some_and(|json| json.contains(text))
}

/// Returns `json` with the content of each string unescaped, or `None` if a string is invalid.
fn unescaped(json: &[u8]) -> Option<String> {
    let mut rest = std::str::from_utf8(json).ok()?;
    let mut plain = String::with_capacity(rest.len());

    while let Some(quote) = rest.find('"') {
        let mut strings = serde_json::Deserializer::from_str(&rest[quote..]).into_iter::<String>();
        let content = strings.next()?.ok()?;
        plain.extend([&rest[..=quote], content.as_str(), "\""]);
        rest = &rest[quote + strings.byte_offset()..];
    }

    plain.push_str(rest);
    Some(plain)
}
