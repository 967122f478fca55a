//! Checks a Protobuf payload in one pass. Only a message with required fields allocates.

use super::{Descriptors, Kind, Message};
use crate::{
    Fit, PayloadError,
    limits::descend,
    scalar,
    wire::{Fields, Wire},
};

pub(crate) fn check(descriptors: &Descriptors, bare: &[u8]) -> Result<Fit, PayloadError> {
    check_message(descriptors, descriptors.root(), bare, 0)
}

pub(super) fn check_message(
    descriptors: &Descriptors,
    message: &Message,
    bytes: &[u8],
    depth: usize,
) -> Result<Fit, PayloadError> {
    let depth = descend(depth)?;
    let mut fit = Fit::Exact;
    let mut is_present = vec![false; message.required.len()];
    for next in Fields::new(bytes) {
        let (number, wire) = next?;
        let Some(position) = message.position(number) else {
            fit = Fit::UnknownFields;
            continue;
        };
        if let Ok(required) = message.required.binary_search(&number) {
            is_present[required] = true;
        }

        let field = &message.fields[position];
        let checked = field.each_value(wire, |value| match (field.kind, value) {
            (Kind::String, Wire::Bytes(text)) => scalar::utf8(text).map(drop),
            (Kind::Message(inner), Wire::Bytes(bytes)) => {
                let inner = &descriptors.messages[inner];
                if check_message(descriptors, inner, bytes, depth)? == Fit::UnknownFields {
                    fit = Fit::UnknownFields;
                }
                Ok(())
            }
            _ => Ok(()),
        });
        checked.map_err(|error| error.within(&field.name))?;
    }

    let absent = is_present.iter().position(|is_present| !is_present);
    match absent.and_then(|required| message.position(message.required[required])) {
        Some(position) => Err(PayloadError::missing(&message.fields[position].name)),
        None => Ok(fit),
    }
}
