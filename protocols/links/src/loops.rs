//! Keeps links from copying records in a loop. This module does no I/O.
//!
//! A loop of two links of one cluster is rejected when the second link is added. Any other loop is
//! ended by the marks that links leave on copies: no record passes a link twice in the same
//! direction and topic.

use std::fmt::Write as _;

use mainstem_broker_mapping::filter::intersection;
use mainstem_record::murmur2;

use crate::{
    LinkSpec,
    mqtt::rename,
    spec::{Kind, Url},
};

/// The header of a Kafka link's mark.
pub(crate) const MARK_HEADER: &[u8] = b"mqtt.link";
/// The user property of an MQTT link's mark.
pub(crate) const MARK_PROPERTY: &str = "mainstem-link";
/// The most times that a message may pass one link. Prefixes can give a message another topic in
/// each round.
const PASSES_MAX: usize = 8;
/// The hexadecimal digits of the content's hash, and of the topic's.
const CONTENT_DIGITS: usize = 16;
const TOPIC_DIGITS: usize = 8;

#[derive(Clone, Copy)]
pub(crate) enum Way {
    In,
    Out,
}

/// Creates the marks of one link.
#[derive(Clone)]
pub(crate) struct Marker(String);

/// The mark on a copied record: `CLUSTER/LINK/`, a hash of the content, a hash of the local topic,
/// and the direction. Applications copy headers to new records, and the hashes distinguish such
/// records from the marked one.
pub(crate) struct Mark(String);

/// Whether a record has passed the link before.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Passed {
    Never,
    OtherWay,
    SameWay,
}

/// Folds `bytes` into a hash. Stored marks depend on this function, so the result must not change.
pub(crate) fn fold(state: u64, bytes: &[u8]) -> u64 {
    let mix = |state: u64, word: u64| {
        let product = (state ^ word).wrapping_mul(0x9E37_79B9_7F4A_7C15);
        product ^ (product >> 29)
    };
    let (words, tail) = bytes.as_chunks::<8>();
    let words = words.iter().map(|word| u64::from_le_bytes(*word));
    let tail = tail.iter().map(|byte| u64::from(*byte));
    words.chain(tail).fold(mix(state, bytes.len() as u64), mix)
}

impl Marker {
    pub(crate) fn new(cluster_id: &str, link: &str) -> Self {
        Self(format!("{cluster_id}/{link}/"))
    }

    pub(crate) fn mark(&self, way: Way, topic: &str, key: &[u8], value: &[u8]) -> Mark {
        let content = fold(fold(0, key), value);
        let topic = murmur2(topic.as_bytes());
        let way = match way {
            Way::In => 'i',
            Way::Out => 'o',
        };
        let mut text = String::with_capacity(self.0.len() + CONTENT_DIGITS + TOPIC_DIGITS + 1);
        text.push_str(&self.0);
        // Writing to a string does not fail.
        let _ = write!(text, "{content:016x}{topic:08x}{way}");
        Mark(text)
    }
}

impl Mark {
    pub(crate) fn as_str(&self) -> &str {
        &self.0
    }

    pub(crate) fn in_headers<'a>(
        &self,
        headers: impl Iterator<Item = (&'a [u8], Option<&'a [u8]>)>,
    ) -> Passed {
        let marks = headers.filter(|(name, _)| *name == MARK_HEADER);
        self.among(marks.filter_map(|(_, value)| value))
    }

    pub(crate) fn in_properties(&self, user: &[(String, String)]) -> Passed {
        let marks = user.iter().filter(|(name, _)| name == MARK_PROPERTY);
        self.among(marks.map(|(_, value)| value.as_bytes()))
    }

    fn among<'a>(&self, marks: impl Iterator<Item = &'a [u8]>) -> Passed {
        let own = self.0.as_bytes();
        let in_topic = &own[..own.len() - 1];
        let of_content = &in_topic[..in_topic.len() - TOPIC_DIGITS];
        let mut passed = Passed::Never;
        for (before, mark) in marks
            .filter(|mark| mark.starts_with(of_content))
            .enumerate()
        {
            if mark == own || before + 1 >= PASSES_MAX {
                return Passed::SameWay;
            }
            if mark.starts_with(in_topic) {
                passed = Passed::OtherWay;
            }
        }
        passed
    }
}

/// Checks that a link forms no loop with any of `others` through a host that both links name.
///
/// # Errors
/// The first circle, for the operator.
pub fn check_loops<'a>(
    name: &str,
    spec: &LinkSpec,
    others: impl Iterator<Item = (&'a str, &'a LinkSpec)>,
) -> Result<(), String> {
    let hosts = |spec: &LinkSpec| {
        let url = Url::parse(&spec.url.to_ascii_lowercase());
        url.map(|url| url.hosts).unwrap_or_default()
    };
    let own = hosts(spec);
    for (other_name, other) in others {
        let is_same_remote =
            Kind::of(spec) == Kind::of(other) && hosts(other).iter().any(|host| own.contains(host));
        if other_name == name || !is_same_remote {
            continue;
        }
        if let Some(topics) = circle(spec, other).or_else(|| circle(other, spec)) {
            return Err(format!(
                "the links {name} and {other_name} would copy {topics} in a loop; give one link \
                 both --out and --in"
            ));
        }
    }
    Ok(())
}

/// Returns the local topics that `sender` sends and `receiver` brings back endlessly. A Kafka topic
/// behaves as a filter of one level.
fn circle(sender: &LinkSpec, receiver: &LinkSpec) -> Option<String> {
    let mut pairs = sender
        .out
        .iter()
        .flat_map(|out| receiver.inbound.iter().map(move |inbound| (out, inbound)));
    pairs.find_map(|(out, inbound)| {
        let sent = format!("{}{out}", sender.local_prefix);
        let received = format!("{}{inbound}", receiver.remote_prefix);
        let round = |local: &str| {
            let there = rename(local, &sender.local_prefix, &sender.remote_prefix);
            let there = intersection(&there, &received)?;
            let back = rename(&there, &receiver.remote_prefix, &receiver.local_prefix);
            intersection(&back, &sent)
        };
        let first = round(&sent)?;
        (1..PASSES_MAX).try_fold(first.clone(), |local, _| round(&local))?;
        Some(first)
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn a_mark_is_of_one_link_content_topic_and_direction() {
        let marker = Marker::new("c", "a");
        let passed = |marks: &[Mark]| {
            let marks = marks.iter().map(|mark| mark.as_str().as_bytes());
            marker.mark(Way::Out, "t", b"k", b"v").among(marks)
        };
        let cases = [
            (marker.mark(Way::Out, "t", b"k", b"v"), Passed::SameWay),
            (marker.mark(Way::In, "t", b"k", b"v"), Passed::OtherWay),
            (marker.mark(Way::Out, "u", b"k", b"v"), Passed::Never),
            (marker.mark(Way::Out, "t", b"k", b"w"), Passed::Never),
            (marker.mark(Way::Out, "t", b"", b"kv"), Passed::Never),
            (
                Marker::new("c", "b").mark(Way::Out, "t", b"k", b"v"),
                Passed::Never,
            ),
        ];
        for (mark, expected) in cases {
            assert_eq!(passed(&[mark]), expected);
        }
        let renamed = |round: usize| marker.mark(Way::Out, &round.to_string(), b"k", b"v");
        let rounds: Vec<_> = (0..PASSES_MAX).map(renamed).collect();
        assert_eq!(passed(&rounds[1..]), Passed::Never);
        assert_eq!(passed(&rounds), Passed::SameWay);
    }

    #[test]
    fn only_a_circle_at_one_remote_is_rejected() {
        let spec = |options: Value| serde_json::from_value::<LinkSpec>(options).unwrap();
        let sender = spec(json!({"url": "mqtt://a,b", "out": ["#"], "remote_prefix": "site/"}));
        let cases = [
            ("mqtt://B:1883", "site/", "", "cmd/#", true),
            ("mqtt://a", "", "", "site/#", true),
            ("mqtt://c", "site/", "", "cmd/#", false),
            ("mqtt://a", "centre/", "", "#", false),
            ("mqtt://a", "site/cmd/", "got/", "#", false),
        ];
        for (url, remote, local, filter, loops) in cases {
            let receiver = spec(
                json!({"url": url, "in": [filter], "remote_prefix": remote, "local_prefix": local}),
            );
            for (new, old) in [(&sender, &receiver), (&receiver, &sender)] {
                let checked = check_loops("new", new, [("old", old)].into_iter());
                assert_eq!(checked.is_err(), loops, "{url} {remote} {filter}");
            }
        }
    }
}
