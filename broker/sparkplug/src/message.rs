//! Reads Sparkplug B's Protobuf messages by their field numbers.
//!
//! ```text
//! Payload        1 timestamp, 2 metrics, 3 seq, 4 uuid, 5 body
//! Metric         1 name, 2 alias, 3 timestamp, 4 type, 5 is historical, 7 is null, 9 properties, 10... value
//! PropertySet    1 keys, 2 values
//! PropertyValue  3... value
//! Template       2 metrics, 3 parameters, 4 the name of the definition, 5 is a definition
//! Parameter      1 name, 2 type, 3... value
//! DataSet        2 columns, 3 types, 4 rows
//! Row            1 elements, each with 1... value
//! ```

use std::{borrow::Cow, io::Read};

use flate2::bufread::{GzDecoder, ZlibDecoder};
use mainstem_payload::wire::{Fields, Wire};

use crate::{Error, PAYLOAD_BYTES_MAX};

/// The `uuid` of a payload whose body is another payload, compressed.
const COMPRESSED: &str = "SPBV1.0_COMPRESSED";
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// The fields of a payload besides its metrics.
#[derive(Default)]
pub(crate) struct Payload<'a> {
    pub(crate) timestamp: Option<u64>,
    pub(crate) seq: Option<u64>,
    pub(crate) uuid: Option<&'a str>,
    pub(crate) body: Option<&'a [u8]>,
}

#[derive(Default)]
pub(crate) struct Metric<'a> {
    /// Empty if the metric has only an alias.
    pub(crate) name: &'a str,
    pub(crate) alias: Option<u64>,
    pub(crate) timestamp: Option<u64>,
    /// 0 if the type is left out.
    pub(crate) datatype: u64,
    pub(crate) is_historical: bool,
    properties: &'a [u8],
    pub(crate) value: RawValue<'a>,
}

/// A value as it is sent. Integers and bytes have a meaning only together with a type.
#[derive(Clone, Copy, Default)]
pub(crate) enum RawValue<'a> {
    #[default]
    Null,
    Integer(u64),
    Float(f32),
    Double(f64),
    Boolean(bool),
    Text(&'a [u8]),
    Bytes(&'a [u8]),
    DataSet(&'a [u8]),
    Template(&'a [u8]),
}

pub(crate) fn fields(message: &[u8]) -> impl Iterator<Item = Result<(u32, Wire<'_>), Error>> {
    Fields::new(message).map(|field| field.map_err(|_| Error::Malformed))
}

/// Iterates over the strings or messages of a repeated field.
pub(crate) fn repeated(message: &[u8], wanted: u32) -> impl Iterator<Item = Result<&[u8], Error>> {
    fields(message).filter_map(move |field| match field {
        Ok((number, _)) if number != wanted => None,
        Ok((_, Wire::Bytes(bytes))) => Some(Ok(bytes)),
        _ => Some(Err(Error::Malformed)),
    })
}

/// Iterates over the metrics of a payload or a template.
pub(crate) fn metrics(message: &[u8]) -> impl Iterator<Item = Result<Metric<'_>, Error>> {
    repeated(message, 2).map(|metric| Metric::parse(metric?))
}

pub(crate) fn text(bytes: &[u8]) -> Result<&str, Error> {
    str::from_utf8(bytes).map_err(|_| Error::Malformed)
}

pub(crate) fn has_historical(payload: &[u8]) -> bool {
    metrics(payload)
        .flatten()
        .any(|metric| metric.is_historical)
}

/// Returns the timestamp of a payload, if the payload can be read and has one.
pub fn timestamp_of(payload: &[u8]) -> Option<u64> {
    Payload::parse(&expand(payload).ok()?).ok()?.timestamp
}

/// Whether a template defines a type. The values of its members are then only placeholders.
pub(crate) fn is_definition(template: &[u8]) -> bool {
    fields(template).any(|field| matches!(field, Ok((5, Wire::Varint(1..)))))
}

/// Whether decoding a payload can take too long for an async worker.
pub fn is_costly(bytes: &[u8]) -> bool {
    const CHEAP_BYTES_MAX: usize = 64 << 10;
    bytes.len() > CHEAP_BYTES_MAX || is_compressed(bytes)
}

fn is_compressed(bytes: &[u8]) -> bool {
    Payload::parse(bytes).is_ok_and(|outer| outer.uuid == Some(COMPRESSED))
}

/// Returns the bytes that decompressing a payload produces, or their limit if that fails.
pub fn expanded_bytes(bytes: &[u8]) -> usize {
    if !is_compressed(bytes) {
        return 0;
    }
    expand(bytes).map_or(PAYLOAD_BYTES_MAX, |inner| inner.len())
}

/// Returns the payload inside a compressed payload, and any other payload unchanged.
pub(crate) fn expand(bytes: &[u8]) -> Result<Cow<'_, [u8]>, Error> {
    let outer = Payload::parse(bytes)?;
    let body = match outer.body {
        Some(body) if outer.uuid == Some(COMPRESSED) => body,
        _ => return Ok(bytes.into()),
    };

    let mut decoder: Box<dyn Read + '_> = if body.starts_with(&GZIP_MAGIC) {
        Box::new(GzDecoder::new(body))
    } else {
        Box::new(ZlibDecoder::new(body))
    };

    let mut inner = Vec::new();
    let read = decoder
        .by_ref()
        .take(PAYLOAD_BYTES_MAX as u64)
        .read_to_end(&mut inner);
    match read.and_then(|_| decoder.read(&mut [0])) {
        Ok(0) => Ok(inner.into()),
        Ok(_) => Err(Error::TooLarge),
        Err(_) => Err(Error::Malformed),
    }
}

impl<'a> Payload<'a> {
    pub(crate) fn parse(bytes: &'a [u8]) -> Result<Self, Error> {
        if bytes.len() > PAYLOAD_BYTES_MAX {
            return Err(Error::TooLarge);
        }
        let mut payload = Self::default();
        for field in fields(bytes) {
            match field? {
                (1, Wire::Varint(timestamp)) => payload.timestamp = Some(timestamp),
                (3, Wire::Varint(seq)) => payload.seq = Some(seq),
                (4, Wire::Bytes(uuid)) => payload.uuid = Some(text(uuid)?),
                (5, Wire::Bytes(body)) => payload.body = Some(body),
                (2, Wire::Bytes(_)) | (6.., _) => {}
                _ => return Err(Error::Malformed),
            }
        }
        Ok(payload)
    }
}

impl<'a> Metric<'a> {
    fn parse(bytes: &'a [u8]) -> Result<Self, Error> {
        let mut metric = Self::default();
        let mut is_null = false;
        for field in fields(bytes) {
            match field? {
                (1, Wire::Bytes(name)) => metric.name = text(name)?,
                (2, Wire::Varint(alias)) => metric.alias = Some(alias),
                (3, Wire::Varint(timestamp)) => metric.timestamp = Some(timestamp),
                (4, Wire::Varint(datatype)) => metric.datatype = datatype,
                (5, Wire::Varint(flag)) => metric.is_historical = flag != 0,
                (7, Wire::Varint(flag)) => is_null = flag != 0,
                (9, Wire::Bytes(properties)) => metric.properties = properties,
                _ => {}
            }
        }
        if !is_null {
            metric.value = RawValue::parse(bytes, 10)?;
        }
        Ok(metric)
    }

    pub(crate) fn is_definition(&self) -> bool {
        matches!(self.value, RawValue::Template(template) if is_definition(template))
    }

    /// Returns the code in the property `Quality`.
    pub(crate) fn quality(&self) -> Result<Option<i32>, Error> {
        for (key, value) in repeated(self.properties, 1).zip(repeated(self.properties, 2)) {
            if key? == b"Quality"
                && let RawValue::Integer(code) = RawValue::parse(value?, 3)?
            {
                return Ok(Some(code as i32));
            }
        }
        Ok(None)
    }
}

impl<'a> RawValue<'a> {
    /// Reads the value of a message. Every message has the same alternatives in the same order,
    /// from the field number `first` on.
    pub(crate) fn parse(message: &'a [u8], first: u32) -> Result<Self, Error> {
        let mut value = Self::Null;
        for field in fields(message) {
            let (number, wire) = field?;
            value = match (number.checked_sub(first), wire) {
                (Some(0 | 1), Wire::Varint(bits)) => Self::Integer(bits),
                (Some(2), Wire::Fixed32(bits)) => Self::Float(f32::from_bits(bits)),
                (Some(3), Wire::Fixed64(bits)) => Self::Double(f64::from_bits(bits)),
                (Some(4), Wire::Varint(flag)) => Self::Boolean(flag != 0),
                (Some(5), Wire::Bytes(bytes)) => Self::Text(bytes),
                (Some(6), Wire::Bytes(bytes)) => Self::Bytes(bytes),
                (Some(7), Wire::Bytes(bytes)) => Self::DataSet(bytes),
                (Some(8), Wire::Bytes(bytes)) => Self::Template(bytes),
                (Some(0..=8), _) => return Err(Error::Malformed),
                _ => continue,
            };
        }
        Ok(value)
    }
}
