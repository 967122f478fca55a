//! Protobuf's wire format, whose varints Avro uses too.

use crate::PayloadError;

pub(crate) const FIELD_NUMBER_MAX: u32 = (1 << 29) - 1;

/// The value of one field on the wire.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Wire<'a> {
    Varint(u64),
    Fixed64(u64),
    Bytes(&'a [u8]),
    Fixed32(u32),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WireType {
    Varint = 0,
    Fixed64 = 1,
    Bytes = 2,
    Fixed32 = 5,
}

/// Iterates over the numbers and values of a message's fields. An error ends the iteration.
#[derive(Debug, Clone)]
pub struct Fields<'a>(&'a [u8]);

/// Appends a field to a message.
pub fn put(out: &mut Vec<u8>, number: u32, value: Wire<'_>) {
    put_varint(out, u64::from(number) << 3 | value.wire_type() as u64);
    put_value(out, value);
}

pub(crate) fn put_value(out: &mut Vec<u8>, value: Wire<'_>) {
    match value {
        Wire::Varint(number) => put_varint(out, number),
        Wire::Fixed64(number) => out.extend(number.to_le_bytes()),
        Wire::Fixed32(number) => out.extend(number.to_le_bytes()),
        Wire::Bytes(bytes) => {
            put_varint(out, bytes.len() as u64);
            out.extend(bytes);
        }
    }
}

pub(crate) fn put_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

pub(crate) fn zigzag(number: i64) -> u64 {
    (number << 1 ^ number >> 63) as u64
}

pub(crate) fn unzigzag(number: u64) -> i64 {
    (number >> 1) as i64 ^ -((number & 1) as i64)
}

fn truncated() -> PayloadError {
    PayloadError::new("the payload ends inside a value")
}

pub(crate) fn varint(rest: &mut &[u8]) -> Result<u64, PayloadError> {
    let mut number = 0;
    for position in 0..10 {
        let [byte] = array(rest)?;
        number |= u64::from(byte & 0x7f) << (7 * position);
        if byte < 0x80 && (position < 9 || byte <= 1) {
            return Ok(number);
        }
    }
    Err(PayloadError::new("a varint has more than 64 bits"))
}

pub(crate) fn array<const N: usize>(rest: &mut &[u8]) -> Result<[u8; N], PayloadError> {
    let (taken, after) = rest.split_first_chunk().ok_or_else(truncated)?;
    *rest = after;
    Ok(*taken)
}

pub(crate) fn take<'a>(rest: &mut &'a [u8], length: u64) -> Result<&'a [u8], PayloadError> {
    let length = usize::try_from(length).map_err(|_| truncated())?;
    rest.split_off(..length).ok_or_else(truncated)
}

impl Wire<'_> {
    pub(crate) fn wire_type(self) -> WireType {
        match self {
            Self::Varint(_) => WireType::Varint,
            Self::Fixed64(_) => WireType::Fixed64,
            Self::Bytes(_) => WireType::Bytes,
            Self::Fixed32(_) => WireType::Fixed32,
        }
    }
}

impl WireType {
    #[inline]
    pub(crate) fn read<'a>(self, rest: &mut &'a [u8]) -> Result<Wire<'a>, PayloadError> {
        Ok(match self {
            Self::Varint => Wire::Varint(varint(rest)?),
            Self::Fixed64 => Wire::Fixed64(u64::from_le_bytes(array(rest)?)),
            Self::Fixed32 => Wire::Fixed32(u32::from_le_bytes(array(rest)?)),
            Self::Bytes => {
                let length = varint(rest)?;
                Wire::Bytes(take(rest, length)?)
            }
        })
    }
}

impl<'a> Fields<'a> {
    pub fn new(message: &'a [u8]) -> Self {
        Self(message)
    }

    #[inline]
    fn read(&mut self) -> Result<(u32, Wire<'a>), PayloadError> {
        let tag = varint(&mut self.0)?;
        let wire_type = match tag & 7 {
            0 => WireType::Varint,
            1 => WireType::Fixed64,
            2 => WireType::Bytes,
            5 => WireType::Fixed32,
            _ => return Err(PayloadError::new("not Protobuf: invalid wire type")),
        };
        let Ok(number @ 1..=FIELD_NUMBER_MAX) = u32::try_from(tag >> 3) else {
            return Err(PayloadError::new("not Protobuf: invalid field number"));
        };
        Ok((number, wire_type.read(&mut self.0)?))
    }
}

impl<'a> Iterator for Fields<'a> {
    type Item = Result<(u32, Wire<'a>), PayloadError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        (!self.0.is_empty()).then(|| self.read().inspect_err(|_| self.0 = &[]))
    }
}
