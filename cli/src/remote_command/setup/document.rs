//! Reads TOML into a tree in which every value knows its line. All scalars become text, so that the
//! parsers of the commands' flags can read them.

use std::{collections::BTreeMap, fmt::Display};

use mainstem_config::{NotText, decode_text};

use super::{budget::MemoryBudget, syntax, tree::Table};

/// A fault of the file.
#[derive(Debug)]
pub(super) struct Mistake {
    /// The line, counted from 1.
    pub(super) line: usize,
    pub(super) text: String,
}

pub(super) struct Node {
    pub(super) line: usize,
    pub(super) value: Value,
}

pub(super) enum Value {
    Text(String),
    List(Vec<Node>),
    /// The list that `[[headers]]` make.
    Tables(Vec<Node>),
    Table(Table),
}

/// A table with fixed keys, which are in lower case and have `_` for `-`.
pub(super) struct Fields {
    pub(super) line: usize,
    pub(super) entries: BTreeMap<String, Node>,
}

pub(super) fn mistake(line: usize, text: impl Display) -> Mistake {
    let text = text.to_string();
    Mistake { line, text }
}

/// Parses a file in UTF-8 or UTF-16. An error does not quote the file, which may hold a password.
pub(super) fn parse(bytes: &[u8], budget: &mut MemoryBudget) -> Result<Node, Mistake> {
    let text = decode_text(bytes)
        .map_err(|error| mistake(error.line, NotText::REASON))?
        .replace("\r\n", "\n");

    // The bytes, the decoded text and the text with plain line ends exist side by side.
    budget.charge(3 * bytes.len(), 1)?;
    let value = Value::Table(syntax::parse(&text, budget)?);
    Ok(Node { line: 1, value })
}

// === impl Node ===

impl Node {
    pub(super) fn text(&self, key: &str) -> Result<&str, Mistake> {
        match &self.value {
            Value::Text(text) => Ok(text),
            _ => Err(mistake(self.line, format!("{key} takes one value"))),
        }
    }

    /// Returns the items of a list, or else the one value.
    pub(super) fn texts(&self, key: &str) -> Result<Vec<&str>, Mistake> {
        match &self.value {
            Value::List(items) => items.iter().map(|item| item.text(key)).collect(),
            _ => Ok(vec![self.text(key)?]),
        }
    }

    pub(super) fn table(self, what: &str) -> Result<Vec<(String, Node)>, Mistake> {
        match self.value {
            Value::Table(table) => Ok(table.into_entries()),
            _ => Err(mistake(
                self.line,
                format!("expected a table, as in {what}"),
            )),
        }
    }

    /// Reads a table that may have only the `known` keys, in any case and with `-` or `_`.
    pub(super) fn fields(self, what: &str, known: &[&str]) -> Result<Fields, Mistake> {
        let line = self.line;
        let mut entries = BTreeMap::new();
        for (written, node) in self.table(what)? {
            let key = written.to_ascii_lowercase().replace('-', "_");
            let line = node.line;
            if !known.contains(&key.as_str()) {
                let hint = match node.value {
                    Value::Table(_) if what.contains('.') => "; a name with a dot needs quotes",
                    _ => "",
                };
                let known = known.join(", ");
                let text =
                    format!("unknown key `{written}` in {what}, expected one of {known}{hint}");
                return Err(mistake(line, text));
            }
            if entries.insert(key, node).is_some() {
                return Err(mistake(line, format!("`{written}` is given twice")));
            }
        }
        Ok(Fields { line, entries })
    }
}

// === impl Fields ===

impl Fields {
    /// Returns the line of a key, or else that of the table.
    pub(super) fn line_of(&self, key: &str) -> usize {
        self.entries.get(key).map_or(self.line, |node| node.line)
    }

    pub(super) fn parsed<T, E: Display>(
        &self,
        key: &str,
        parse: impl FnOnce(&str) -> Result<T, E>,
    ) -> Result<Option<T>, Mistake> {
        let Some(node) = self.entries.get(key) else {
            return Ok(None);
        };
        let parsed = parse(node.text(key)?).map(Some);
        parsed.map_err(|error| mistake(node.line, format!("{key}: {error}")))
    }

    pub(super) fn text(&self, key: &str) -> Result<Option<String>, Mistake> {
        self.parsed(key, str::parse)
    }

    pub(super) fn required(&self, key: &str) -> Result<String, Mistake> {
        let missing = || mistake(self.line, format!("`{key}` is missing"));
        self.text(key)?.ok_or_else(missing)
    }

    pub(super) fn flag(&self, key: &str) -> Result<bool, Mistake> {
        let flag = self.parsed(key, |text| text.to_ascii_lowercase().parse())?;
        Ok(flag.unwrap_or(false))
    }

    pub(super) fn texts(&self, key: &str) -> Result<Vec<&str>, Mistake> {
        self.entries
            .get(key)
            .map_or_else(|| Ok(Vec::new()), |node| node.texts(key))
    }

    /// Takes the entries of `[key]`.
    pub(super) fn take_table(&mut self, key: &str) -> Result<Vec<(String, Node)>, Mistake> {
        let node = self.entries.remove(key);
        node.map_or_else(|| Ok(Vec::new()), |node| node.table(&format!("[{key}]")))
    }

    /// Takes the tables of `[[key]]`.
    pub(super) fn take_list(&mut self, key: &str) -> Result<Vec<Node>, Mistake> {
        match self.entries.remove(key).map(|node| (node.line, node.value)) {
            None => Ok(Vec::new()),
            Some((_, Value::List(items) | Value::Tables(items))) => Ok(items),
            Some((line, _)) => Err(mistake(line, format!("expected a list, as in [[{key}]]"))),
        }
    }
}
