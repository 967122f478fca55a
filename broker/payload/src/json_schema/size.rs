//! Estimates the memory of a compiled JSON schema.

use super::{Rule, Rules};
use crate::limits::{OBJECT_BYTES, VALUE_BYTES, names_bytes};

impl Rules {
    pub(crate) fn memory_bytes(&self) -> usize {
        let of_node = |rules: &Vec<Rule>| {
            let heap_bytes: usize = rules.iter().map(Rule::heap_bytes).sum();
            VALUE_BYTES + rules.capacity() * size_of::<Rule>() + heap_bytes
        };
        self.0.iter().map(of_node).sum()
    }
}

impl Rule {
    /// The memory that the rule points to. Its subschemas are counted as nodes of their own.
    fn heap_bytes(&self) -> usize {
        match self {
            Self::Enum(values) => OBJECT_BYTES + names_bytes(values),
            Self::Required(names) => names_bytes(names),
            Self::Pattern(pattern) => pattern.memory_bytes,
            Self::Properties(properties) => {
                let patterns_bytes: usize = properties
                    .patterns
                    .iter()
                    .map(|(pattern, _)| pattern.memory_bytes)
                    .sum();
                OBJECT_BYTES + names_bytes(properties.named.keys()) + patterns_bytes
            }
            Self::Dependent(name, rule) => size_of::<Self>() + name.len() + rule.heap_bytes(),
            _ => 0,
        }
    }
}
