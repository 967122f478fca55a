//! Estimates the memory of compiled `.proto` files.

use super::{Descriptors, Enum, Message};
use crate::limits::{OBJECT_BYTES, VALUE_BYTES, names_bytes};

impl Descriptors {
    pub(crate) fn memory_bytes(&self) -> usize {
        let of_message = |message: &Message| {
            let fields = message.fields.iter().map(|field| &field.name);
            let indexes_bytes = 2 * size_of_val(message.indexes.as_slice());
            let json_names = message.fields.iter().flat_map(|field| &field.json_name);
            let json_bytes: usize = json_names.map(|name| name.len()).sum();
            let names_bytes = names_bytes(fields.chain([&message.name])) + json_bytes;
            2 * VALUE_BYTES + indexes_bytes + names_bytes
        };
        let of_enum = |values: &Enum| OBJECT_BYTES + 2 * names_bytes(values.numbers.keys());
        let messages = self.messages.iter().map(of_message);
        messages.chain(self.enums.iter().map(of_enum)).sum()
    }
}
