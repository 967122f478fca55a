//! The search that every listing of names shares.

use serde::{Deserialize, Serialize};

/// A search for any part of a name, in any case. The empty search finds every name.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(from = "String")]
pub struct NameSearch(String);

/// Unlike [`str::to_lowercase`], this treats a letter alike wherever it stands in a word.
fn folded(text: &str) -> String {
    text.chars()
        .flat_map(char::to_lowercase)
        .map(|letter| if letter == 'ς' { 'σ' } else { letter })
        .collect()
}

impl NameSearch {
    /// Creates a search for `text`.
    pub fn new(text: &str) -> Self {
        Self(folded(text))
    }

    /// Whether `name` contains the text.
    pub fn finds(&self, name: &str) -> bool {
        self.0.is_empty() || folded(name).contains(&self.0)
    }
}

impl From<String> for NameSearch {
    fn from(text: String) -> Self {
        Self::new(&text)
    }
}
