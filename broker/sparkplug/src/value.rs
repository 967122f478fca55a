//! Converts typed values to JSON, within a budget of memory.

use std::collections::BTreeMap;

use base64::{Engine, engine::general_purpose::STANDARD};
use mainstem_payload::wire::Wire;
use serde_json::{Map, Value};

use crate::{
    Budget, DEPTH_MAX, Error, METRIC_BYTES,
    birth::Table,
    message::{Metric, RawValue, fields, is_definition, metrics, repeated, text},
};

/// The names of the types, by their numbers.
#[rustfmt::skip]
const TYPES: [&str; 35] = [
    UNKNOWN, "Int8", "Int16", "Int32", "Int64", "UInt8", "UInt16", "UInt32", "UInt64", "Float",
    "Double", "Boolean", "String", "DateTime", "Text", "UUID", "DataSet", "Bytes", "File", "Template",
    "PropertySet", "PropertySetList", "Int8Array", "Int16Array", "Int32Array", "Int64Array",
    "UInt8Array", "UInt16Array", "UInt32Array", "UInt64Array", "FloatArray", "DoubleArray",
    "BooleanArray", "StringArray", "DateTimeArray",
];
const UNKNOWN: &str = "Unknown";
/// The memory of a JSON value in a list that may have twice the capacity that it needs.
const VALUE_BYTES: usize = 2 * size_of::<Value>();
/// The memory of the maps in the JSON of a template or a data set.
const OBJECT_BYTES: usize = 2048;

/// Converts the values of one payload.
pub(crate) struct Converter {
    pub(crate) budget: Budget,
    /// True if a metric without a known name or type is shown as it was sent, instead of failing.
    is_lenient: bool,
}

/// A metric whose alias and type are resolved.
pub(crate) struct Resolved {
    pub(crate) name: String,
    pub(crate) datatype: &'static str,
    pub(crate) value: Value,
}

pub(crate) fn type_name(datatype: u64) -> &'static str {
    let index = usize::try_from(datatype).ok();
    index.and_then(|index| TYPES.get(index)).unwrap_or(&UNKNOWN)
}

/// Converts an integer. A signed one is sent as its two's complement, in its own or a greater width.
fn integer(bits: u64, datatype: &str) -> Result<Value, Error> {
    let fits_32_bits = u32::try_from(bits).is_ok() || i32::try_from(bits.cast_signed()).is_ok();
    Ok(match datatype {
        "Int64" | "DateTime" => bits.cast_signed().into(),
        "UInt64" => bits.into(),
        _ if !fits_32_bits => return Err(Error::Malformed),
        "Int8" => (bits as i8).into(),
        "Int16" => (bits as i16).into(),
        "Int32" => (bits as i32).into(),
        "UInt8" => (bits as u8).into(),
        "UInt16" => (bits as u16).into(),
        "UInt32" => (bits as u32).into(),
        _ => return Err(Error::Malformed),
    })
}

fn double(number: f64) -> Value {
    match number {
        f64::INFINITY => "Infinity".into(),
        f64::NEG_INFINITY => "-Infinity".into(),
        _ if number.is_nan() => "NaN".into(),
        _ => number.into(),
    }
}

/// Converts by way of the shortest decimal, so that 21.1 does not become 21.100000381469727.
fn float(number: f32) -> Value {
    double(number.to_string().parse().unwrap_or(f64::NAN))
}

impl Converter {
    pub(crate) fn strict() -> Self {
        Self {
            budget: Budget::new(),
            is_lenient: false,
        }
    }

    pub(crate) fn lenient() -> Self {
        Self {
            budget: Budget::new(),
            is_lenient: true,
        }
    }

    pub(crate) fn resolve(
        &mut self,
        metric: &Metric<'_>,
        table: &Table,
        depth: usize,
    ) -> Result<Resolved, Error> {
        let name = table.name_of(metric);
        self.budget.spend(METRIC_BYTES + name.map_or(0, str::len))?;
        let declared = name.and_then(|name| table.by_name.get(name));
        let name = match (name, metric.alias) {
            (Some(name), _) => name.to_owned(),
            (None, Some(alias)) if self.is_lenient => format!("alias {alias}"),
            (None, _) => return Err(Error::Undeclared),
        };

        let datatype = type_name(
            match (
                declared.map_or(0, |declared| declared.datatype),
                metric.datatype,
            ) {
                (declared, 0) => declared,
                // An alias with another type may come from another birth.
                (declared @ 1.., own) if own != declared && metric.name.is_empty() => {
                    return Err(Error::Malformed);
                }
                (_, own) => own,
            },
        );

        let value = match (metric.value, datatype) {
            (RawValue::Template(template), "Template" | UNKNOWN) => {
                let members = declared.and_then(|declared| declared.members.as_deref());
                self.template(template, members.unwrap_or(&Table::default()), depth + 1)?
            }
            (RawValue::DataSet(set), "DataSet" | UNKNOWN) => self.data_set(set)?,
            (value, _) => self.plain(value, datatype)?,
        };

        Ok(Resolved {
            name,
            datatype,
            value,
        })
    }

    /// Adds the metrics of a payload or a template to `json`. The object `metrics` gets the last
    /// present value of each name, and `earlier` gets lists of the other values.
    pub(crate) fn add_metrics(
        &mut self,
        message: &[u8],
        table: &Table,
        depth: usize,
        json: &mut Map<String, Value>,
    ) -> Result<(), Error> {
        let mut present = Map::new();
        let mut undecodable = 0_u64;
        let mut earlier = BTreeMap::<String, Vec<Value>>::new();
        for metric in metrics(message) {
            let metric = metric?;
            let Resolved { name, value, .. } = match self.resolve(&metric, table, depth) {
                Err(Error::Malformed | Error::Undeclared) if self.is_lenient => {
                    undecodable += 1;
                    continue;
                }
                resolved => resolved?,
            };

            let displaced = if metric.is_historical && depth == 0 {
                Some(value)
            } else {
                present.insert(name.clone(), value)
            };
            if let Some(value) = displaced {
                earlier.entry(name).or_default().push(value);
            }
        }

        json.insert("metrics".to_owned(), present.into());
        if undecodable > 0 {
            json.insert("undecodable".to_owned(), undecodable.into());
        }
        if !earlier.is_empty() {
            json.insert("earlier".to_owned(), Value::from_iter(earlier));
        }
        Ok(())
    }

    /// Converts a value that has no further messages inside.
    fn plain(&mut self, value: RawValue<'_>, datatype: &str) -> Result<Value, Error> {
        Ok(match (value, datatype) {
            (RawValue::Null, _) => Value::Null,
            (RawValue::Integer(_) | RawValue::Bytes(_), UNKNOWN) if !self.is_lenient => {
                return Err(Error::Undeclared);
            }
            // From this value on, the bits may stand for a negative number.
            (RawValue::Integer(bits @ 0x80..), UNKNOWN) => format!("{bits} if unsigned").into(),
            (RawValue::Integer(bits), UNKNOWN) => bits.into(),
            (RawValue::Integer(bits), _) => integer(bits, datatype)?,
            (RawValue::Float(number), "Float" | "Double" | UNKNOWN) => float(number),
            (RawValue::Double(number), "Float" | "Double" | UNKNOWN) => double(number),
            (RawValue::Boolean(flag), "Boolean" | UNKNOWN) => flag.into(),
            (RawValue::Text(bytes), "String" | "Text" | "UUID" | UNKNOWN) => {
                self.string(bytes)?.into()
            }
            (RawValue::Bytes(bytes), "Bytes" | "File" | UNKNOWN) => {
                self.budget.spend(bytes.len() / 3 * 4)?;
                STANDARD.encode(bytes).into()
            }
            (RawValue::Bytes(bytes), "BooleanArray") => self.booleans(bytes)?,
            (RawValue::Bytes(bytes), "StringArray") => {
                let strings = text(bytes)?.split_terminator('\0');
                return strings
                    .map(|string| self.string(string.as_bytes()))
                    .collect();
            }
            (RawValue::Bytes(bytes), _) => self.numbers(
                bytes,
                datatype.strip_suffix("Array").ok_or(Error::Malformed)?,
            )?,
            _ => return Err(Error::Malformed),
        })
    }

    fn string(&mut self, bytes: &[u8]) -> Result<String, Error> {
        self.budget.spend(VALUE_BYTES + bytes.len())?;
        Ok(text(bytes)?.to_owned())
    }

    /// Unpacks little-endian numbers of the type `element`.
    fn numbers(&mut self, bytes: &[u8], element: &str) -> Result<Value, Error> {
        let width = match element {
            "Int8" | "UInt8" => 1,
            "Int16" | "UInt16" => 2,
            "Int32" | "UInt32" | "Float" => 4,
            _ => 8,
        };
        if !bytes.len().is_multiple_of(width) {
            return Err(Error::Malformed);
        }
        self.budget.spend(bytes.len() / width * VALUE_BYTES)?;
        let convert = |number: &[u8]| {
            let bits = number
                .iter()
                .rfold(0, |bits, byte| bits << 8 | u64::from(*byte));
            match element {
                "Float" => Ok(float(f32::from_bits(bits as u32))),
                "Double" => Ok(double(f64::from_bits(bits))),
                _ => integer(bits, element),
            }
        };
        bytes.chunks(width).map(convert).collect()
    }

    /// Unpacks a little-endian count and that many bits, the highest bit of each byte first.
    fn booleans(&mut self, bytes: &[u8]) -> Result<Value, Error> {
        let (count, bits) = bytes.split_first_chunk().ok_or(Error::Malformed)?;
        let count = u32::from_le_bytes(*count) as usize;
        if count.div_ceil(8) > bits.len() {
            return Err(Error::Malformed);
        }
        self.budget.spend(count.saturating_mul(VALUE_BYTES))?;
        Ok((0..count)
            .map(|at| bits[at / 8] & (0x80 >> (at % 8)) != 0)
            .collect())
    }

    fn data_set(&mut self, set: &[u8]) -> Result<Value, Error> {
        self.budget.spend(OBJECT_BYTES)?;
        let mut columns = Vec::new();
        let mut types = Vec::new();
        for field in fields(set) {
            match field? {
                (2, Wire::Bytes(name)) => columns.push(Value::from(self.string(name)?)),
                (3, Wire::Varint(datatype)) => types.push(u8::try_from(datatype).unwrap_or(0)),
                // The number of every type fits one byte of a packed field.
                (3, Wire::Bytes(packed)) => types.extend_from_slice(packed),
                _ => {}
            }
        }

        let mut rows = Vec::new();
        for row in repeated(set, 4) {
            self.budget.spend(2 * VALUE_BYTES)?;
            let mut values = Vec::new();
            for element in repeated(row?, 1) {
                self.budget.spend(VALUE_BYTES)?;
                let datatype = *types.get(values.len()).ok_or(Error::Malformed)?;
                values.push(self.plain(RawValue::parse(element?, 1)?, type_name(datatype.into()))?);
            }
            rows.push(Value::Array(values));
        }

        Ok(Value::from_iter([("columns", columns), ("rows", rows)]))
    }

    fn template(&mut self, template: &[u8], members: &Table, depth: usize) -> Result<Value, Error> {
        if depth > DEPTH_MAX {
            return Err(Error::TooLarge);
        }
        self.budget.spend(OBJECT_BYTES)?;

        let mut json = Map::new();
        if is_definition(template) {
            json.insert("is_definition".to_owned(), true.into());
        }
        if let Some(definition) = repeated(template, 4).next() {
            json.insert("template".to_owned(), self.string(definition?)?.into());
        }

        let parameters = repeated(template, 3)
            .map(|parameter| self.parameter(parameter?))
            .collect::<Result<Map<_, _>, _>>()?;
        if !parameters.is_empty() {
            json.insert("parameters".to_owned(), parameters.into());
        }

        self.add_metrics(template, members, depth, &mut json)?;
        Ok(json.into())
    }

    fn parameter(&mut self, parameter: &[u8]) -> Result<(String, Value), Error> {
        self.budget.spend(METRIC_BYTES)?;
        let mut name = String::new();
        let mut datatype = UNKNOWN;
        for field in fields(parameter) {
            match field? {
                (1, Wire::Bytes(bytes)) => name = self.string(bytes)?,
                (2, Wire::Varint(number)) => datatype = type_name(number),
                _ => {}
            }
        }
        Ok((name, self.plain(RawValue::parse(parameter, 3)?, datatype)?))
    }
}
