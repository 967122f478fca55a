//! Hides the names of topics in the texts of faults and jobs.
//!
//! The node that composes such a text does not know the reader, and other nodes pass the text on as
//! a string. So the names are found by the words before them, as in `topic orders` and
//! `partition orders-0`.

use mainstem_metadata::Image;

use super::name::is_legal_topic_name;

/// The replacement for a name that the reader may not see.
pub(crate) const HIDDEN: &str = "(hidden)";

/// Returns `text` with [`HIDDEN`] in place of each topic name that `is_visible` rejects.
pub(crate) fn redact(text: &str, image: &Image, is_visible: impl Fn(&str) -> bool) -> String {
    let words: Vec<&str> = text.split(' ').collect();
    let mut shown: Vec<String> = words.iter().map(|word| (*word).to_owned()).collect();
    for at in 1..words.len() {
        let name = named_topic(words[at - 1], words[at], &words[at + 1..], image);
        if let Some(name) = name.filter(|name| is_legal_topic_name(name) && !is_visible(name)) {
            shown[at] = words[at].replacen(name, HIDDEN, 1);
        }
    }
    shown.join(" ")
}

/// Returns the topic that `word` names between the words `before` and `after`, if any.
fn named_topic<'a>(before: &str, word: &'a str, after: &[&str], image: &Image) -> Option<&'a str> {
    let mut bare = word.trim_matches([':', ';', ',', '\'', '`', '(', ')']);
    // A final period ends either the name or a sentence.
    if !image.topics.contains_key(bare) {
        bare = bare.strip_suffix('.').unwrap_or(bare);
    }
    match before {
        "partition" => {
            let (name, index) = bare.rsplit_once('-')?;
            index.parse::<u32>().is_ok().then_some(name)
        }
        // The word after `topic` may also be prose, as in `a topic that`.
        "topic" | "--topic" => {
            let is_name = image.topics.contains_key(bare)
                || word.ends_with(':')
                || after.starts_with(&["was", "deleted"])
                || after.starts_with(&["was", "deleted;"]);
            is_name.then_some(bare)
        }
        // As in the command `topic alter orders`.
        "alter" => image.topics.contains_key(bare).then_some(bare),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use mainstem_record::TopicId;
    use uuid::Uuid;

    use super::*;

    #[test]
    fn names_are_hidden_and_prose_stays() {
        let mut image = Image::default();
        for name in ["ward", "open", "link", "_x.", ".y"] {
            image.topics.insert(name.to_owned(), TopicId(Uuid::nil()));
        }
        for (text, expected) in [
            ("partition a-b-12: failed", "partition (hidden)-12: failed"),
            ("partition open-0: failed", "partition open-0: failed"),
            (
                "failed to read topic ward.",
                "failed to read topic (hidden).",
            ),
            ("topic 'ward'; topic open", "topic '(hidden)'; topic open"),
            (
                "topic _x. and topic .y",
                "topic (hidden) and topic (hidden)",
            ),
            ("`topic alter ward a=1`", "`topic alter (hidden) a=1`"),
            ("topic gone: failed", "topic (hidden): failed"),
            ("topic gone was deleted; a", "topic (hidden) was deleted; a"),
            ("topic gone was deleted a", "topic (hidden) was deleted a"),
            ("link ward: a topic that", "link ward: a topic that"),
            ("a partition re-opens", "a partition re-opens"),
        ] {
            assert_eq!(redact(text, &image, |name| name == "open"), expected);
        }
    }
}
