//! The texts of faults and jobs, with the topic names in them as data.
//!
//! The node that composes such a text does not know the reader. So it marks the names, and
//! the broker's `Rights::redact_text` hides those that the reader may not
//! describe. Whatever nobody has marked may name any topic, and is shown only to a reader who may
//! describe every topic.
//!
//! A message to another node has each text as a string, and again in an optional list
//! `marked_texts`.

use std::fmt::{self, Display};

use mainstem_metadata::Image;
use mainstem_record::PartitionId;
use serde::{Deserialize, Serialize};

/// The replacement for a name that the reader may not see.
pub const HIDDEN: &str = "(hidden)";
/// The replacement for any other part of a text that the reader may not see.
const DETAILS_HIDDEN: &str = "(details hidden)";

/// A text for operators that knows which topics it names. `Display` gives the whole text.
///
/// A string literal converts to a text that names no topic. A `String` converts to an unmarked
/// text, which may name any topic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicText(Vec<Part>);

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Part {
    /// Words that name no topic.
    Plain(String),
    /// The name of a topic.
    Topic(String),
    /// Words that may name `topic`, and no other topic.
    About { topic: String, words: String },
    /// Words that may name any topic.
    Unmarked(String),
}

// === impl TopicText ===

impl TopicText {
    /// Creates a text of which the caller knows that it names no topic.
    pub fn plain(words: impl Display) -> Self {
        Self(vec![Part::Plain(words.to_string())])
    }

    /// Creates a text that may name `topic`, and no other topic. It is shown or hidden as a whole.
    pub fn about(topic: &str, words: impl Display) -> Self {
        Self(vec![Part::About {
            topic: topic.to_owned(),
            words: words.to_string(),
        }])
    }

    /// Creates the text `partition NAME-INDEX: DETAILS`. `details` must name no other topic.
    pub fn of_partition(image: &Image, id: PartitionId, details: impl Display) -> Self {
        let Some(topic) = image.topic_by_id(id.topic) else {
            return Self::plain(format_args!("partition {id}: ")).then(details.to_string());
        };

        Self::plain("partition ")
            .then_partition(&topic.name, id.index)
            .then(": ")
            .then(Self::about(&topic.name, details))
    }

    /// Appends another text.
    pub fn push(&mut self, text: impl Into<Self>) {
        self.0.extend(text.into().0);
    }

    /// Returns the text with another text appended.
    pub fn then(mut self, text: impl Into<Self>) -> Self {
        self.push(text);
        self
    }

    /// Returns the text with the name of a topic appended.
    pub fn then_topic(mut self, name: &str) -> Self {
        self.0.push(Part::Topic(name.to_owned()));
        self
    }

    /// Returns the text with the name of a partition appended, as in `sensors-0`.
    pub fn then_partition(self, topic: &str, index: impl Display) -> Self {
        self.then_topic(topic)
            .then(Self::plain(format_args!("-{index}")))
    }

    /// Shortens the text to at most `bytes_max`. A name that does not fit is left out, because the
    /// rest of it would be checked as the name of another topic.
    pub fn truncate(&mut self, bytes_max: usize) {
        let mut room = bytes_max;
        for (index, part) in self.0.iter_mut().enumerate() {
            if let Some(left) = room.checked_sub(part.words().len()) {
                room = left;
                continue;
            }

            let kept = match part {
                Part::Topic(_) => index,
                Part::Plain(words) | Part::About { words, .. } | Part::Unmarked(words) => {
                    words.truncate(words.floor_char_boundary(room));
                    index + 1
                }
            };
            self.0.truncate(kept);
            return;
        }
    }

    /// Whether the whole text is `whole`.
    fn reads(&self, whole: &str) -> bool {
        let mut parts = self.0.iter();
        parts.try_fold(whole, |rest, part| rest.strip_prefix(part.words())) == Some("")
    }
}

impl Display for TopicText {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|part| f.write_str(part.words()))
    }
}

impl From<&'static str> for TopicText {
    fn from(literal: &'static str) -> Self {
        Self::plain(literal)
    }
}

impl From<String> for TopicText {
    fn from(words: String) -> Self {
        Self(vec![Part::Unmarked(words)])
    }
}

// === impl Part ===

impl Part {
    fn words(&self) -> &str {
        match self {
            Self::Plain(words)
            | Self::Topic(words)
            | Self::About { words, .. }
            | Self::Unmarked(words) => words,
        }
    }
}

/// Returns what a reader sees of `whole` who may describe only the topics that `is_visible` accepts.
/// `whole` is unmarked unless it is among `marked`. `kind` replaces a hidden beginning.
pub fn redact(
    whole: &str,
    marked: &[TopicText],
    kind: &str,
    is_visible: impl Fn(&str) -> bool,
) -> String {
    let neutral = || format!("{kind} {DETAILS_HIDDEN}");
    let Some(text) = marked.iter().find(|text| text.reads(whole)) else {
        return neutral();
    };

    let mut shown = String::new();
    for part in &text.0 {
        match part {
            Part::Plain(words) => shown.push_str(words),
            Part::Topic(name) if is_visible(name) => shown.push_str(name),
            Part::Topic(_) => shown.push_str(HIDDEN),
            Part::About { topic, words } if is_visible(topic) => shown.push_str(words),
            Part::About { .. } | Part::Unmarked(_) if shown.is_empty() => shown = neutral(),
            Part::About { .. } | Part::Unmarked(_) => shown.push_str(DETAILS_HIDDEN),
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns what a reader sees who may describe only the topic `open`.
    fn shown(text: TopicText) -> String {
        redact(&text.to_string(), &[text], "it has failed", |name| {
            name == "open"
        })
    }

    fn topic(name: &str) -> TopicText {
        TopicText::plain("topic ").then_topic(name)
    }

    #[test]
    fn a_name_is_hidden_whatever_surrounds_it() {
        let partition = |name| TopicText::plain("partition ").then_partition(name, 12);
        assert_eq!(shown(partition("a-b")), "partition (hidden)-12");
        assert_eq!(shown(partition("open")), "partition open-12");
        assert_eq!(shown(topic("_x.").then(".")), "topic (hidden).");

        let command = TopicText::plain("`x").then_topic("ward").then("=1`");
        assert_eq!(shown(command), "`x(hidden)=1`");
    }

    #[test]
    fn a_name_that_is_a_part_of_another_is_judged_by_itself() {
        let text = topic("open")
            .then(", ")
            .then_topic("pen")
            .then(", ")
            .then_topic("open-2");
        assert_eq!(shown(text), "topic open, (hidden), (hidden)");
    }

    #[test]
    fn a_word_stays_although_a_hidden_topic_has_its_name() {
        assert_eq!(
            shown(topic("deleted").then(" was deleted")),
            "topic (hidden) was deleted"
        );
        assert_eq!(shown(topic("topic")), "topic (hidden)");
    }

    #[test]
    fn words_about_a_topic_are_shown_with_that_topic() {
        let text = |name| topic(name).then(": ").then(TopicText::about(name, name));
        assert_eq!(shown(text("open")), "topic open: open");
        assert_eq!(shown(text("ward")), "topic (hidden): (details hidden)");
    }

    #[test]
    fn unmarked_words_are_hidden() {
        let cause = || "no topic ward".to_owned();
        assert_eq!(shown(cause().into()), "it has failed (details hidden)");
        assert_eq!(
            shown(topic("open").then(": ").then(cause())),
            "topic open: (details hidden)"
        );
    }

    #[test]
    fn a_text_is_unmarked_unless_exactly_that_text_is_marked() {
        let others = [topic("open"), topic("open and ward, and more")];
        for marked in [&others[..], &[]] {
            let shown = redact("topic open and ward", marked, "link a", |_| true);
            assert_eq!(shown, "link a (details hidden)");
        }
    }

    #[test]
    fn truncation_cuts_no_name_and_no_character() {
        for (bytes_max, expected) in [
            (3, "top"),
            (10, "topic "),
            (13, "topic (hidden)"),
            (14, "topic (hidden)é"),
        ] {
            let mut text = topic("opened").then("é");
            text.truncate(bytes_max);
            assert_eq!(shown(text), expected);
        }
    }

    #[test]
    fn the_format_between_nodes_is_stable() {
        let text = topic("a")
            .then(TopicText::about("a", "b"))
            .then("c".to_owned());
        let json = r#"[{"plain":"topic "},{"topic":"a"},{"about":{"topic":"a","words":"b"}},{"unmarked":"c"}]"#;
        assert_eq!(serde_json::to_string(&text).unwrap(), json);
        assert_eq!(serde_json::from_str::<TopicText>(json).unwrap(), text);
    }
}
