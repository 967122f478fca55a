//! Query strings (`application/x-www-form-urlencoded`), to and from structs of text fields.

use std::{fmt::Display, str::FromStr};

use mainstem_admin_types::common::PAGE_ITEMS_DEFAULT;
use mainstem_broker_core::query::page::Paging;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, utf8_percent_encode};
use serde::{
    Deserialize, Serialize,
    de::{DeserializeOwned, Error as _},
};
use serde_json::{Map, Value};

use super::{parse_errors, reply::Rejection};

/// The characters that a value escapes: all but the unreserved ones of RFC 3986.
const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');

/// The parameters of a listing with a search.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct SearchQuery {
    #[serde(default)]
    pub(super) search: String,
    pub(super) limit: Option<String>,
    pub(super) cursor: Option<String>,
}

/// Parses the value of the parameter `name`, if the parameter is given.
pub(super) fn parsed<T>(name: &str, text: Option<String>) -> Result<Option<T>, Rejection>
where
    T: FromStr<Err: Display>,
{
    let value = text.map(|text| text.parse::<T>()).transpose();
    value.map_err(|error| {
        let error = error.to_string();
        let reason = parse_errors::of_parameter(&error);
        Rejection::Invalid(format!("invalid {name}: {reason}"))
    })
}

pub(super) fn paging(limit: Option<String>, cursor: Option<String>) -> Result<Paging, Rejection> {
    let limit = parsed("limit", limit)?.unwrap_or(PAGE_ITEMS_DEFAULT);
    Ok(Paging { cursor, limit })
}

/// Encodes the text fields that are set as `name=value&…`.
pub fn encode(parameters: &impl Serialize) -> Result<String, serde_json::Error> {
    let fields = serde_json::to_value(parameters)?;
    let pairs = fields
        .as_object()
        .into_iter()
        .flatten()
        .filter_map(|(name, value)| {
            let escaped = utf8_percent_encode(value.as_str()?, ESCAPED);
            Some(format!("{name}={escaped}"))
        });
    Ok(pairs.collect::<Vec<_>>().join("&"))
}

pub(super) fn decode<T: DeserializeOwned>(query: &str) -> Result<T, serde_json::Error> {
    let mut fields = Map::new();
    for pair in query.split('&').filter(|pair| !pair.is_empty()) {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let invalid = |what| serde_json::Error::custom(format!("`{name}` {what}"));
        let spaced = value.replace('+', " ");
        let value = percent_decode_str(&spaced)
            .decode_utf8()
            .map_err(|_| invalid("is not percent-encoded UTF-8"))?;
        if fields.insert(name.to_owned(), value.into()).is_some() {
            return Err(invalid("is given twice"));
        }
    }
    serde_json::from_value(Value::Object(fields))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn any_text_survives_a_round_trip() {
        let name = "a b+c&d=e%2F/#?\n\u{202e}ü";
        let query = encode(&json!({ "name": name, "unset": null })).expect("encoded");
        assert!(query.bytes().all(|byte| byte.is_ascii_graphic()), "{query}");
        let decoded: Value = decode(&query).expect("decoded");
        assert_eq!(decoded, json!({ "name": name }));
    }

    #[test]
    fn a_percent_sign_that_begins_no_escape_is_itself() {
        let decoded: Value = decode("a=5%&b=%zz+%2B").expect("decoded");
        assert_eq!(decoded, json!({ "a": "5%", "b": "%zz +" }));
    }

    #[test]
    fn malformed_queries_are_rejected() {
        for query in ["a=%ff", "a=%c3", "a=1&a=2"] {
            assert!(decode::<Value>(query).is_err(), "{query}");
        }
    }
}
