//! The start offsets of a Kafka link in newly added remote topics. `add` and `alter` ask the remote
//! for the current end offsets and store these in the link's definition.

use std::collections::BTreeMap;

use mainstem_admin_types::common::Error;
use mainstem_broker::LinkNode;
use mainstem_metadata::links::{Link, RemoteStart};

use super::{Answer, Links, PROBE_WAIT, Request};
use crate::{
    LinkSpec, kafka,
    remote::Remote,
    spec::{Kind, prefixed},
};

fn topics(spec: &LinkSpec) -> Vec<String> {
    match Kind::of(spec) {
        Kind::Kafka => prefixed(&spec.remote_prefix, &spec.inbound),
        Kind::Mqtt => Vec::new(),
    }
}

/// The remote topics that `spec` reads and `old` does not.
fn added(spec: &LinkSpec, old: Option<&Link>) -> Vec<String> {
    let known = old.map(|old| topics(&old.spec)).unwrap_or_default();
    let mut all = topics(spec);
    all.retain(|topic| !known.contains(topic));
    all
}

/// Returns a note that lists the new topics whose end offsets are unknown.
pub(super) fn note(link: &Link, old: Option<&Link>) -> Option<String> {
    let mut names = added(&link.spec, old);
    names.retain(|name| {
        let start = link.remote_starts.get(name);
        start.is_some_and(|start| start.offsets.is_empty())
    });
    let list = names.join(", ");
    (!names.is_empty()).then(|| {
        format!("the link reads these remote topics from their start, since their ends are not known: {list}")
    })
}

/// A note on the effect that `alter` has on the messages that wait at the remote.
pub(super) fn note_of_change(spec: &LinkSpec, old: &LinkSpec) -> Option<String> {
    let filters = prefixed(&spec.remote_prefix, &spec.inbound);
    let mut gone = prefixed(&old.remote_prefix, &old.inbound);
    gone.retain(|filter| !filters.contains(filter));
    match Kind::of(spec) {
        Kind::Kafka if spec.url != old.url && !filters.is_empty() => Some(
            "if the URL leads to another cluster, the link reads the topics of --in there from their start"
                .to_owned(),
        ),
        Kind::Mqtt if !gone.is_empty() => Some(format!(
            "the link skips the messages that the remote still holds only for {}",
            gone.join(", ")
        )),
        Kind::Kafka | Kind::Mqtt => None,
    }
}

pub(super) async fn answer(node: &LinkNode, name: &str, spec: &LinkSpec) -> Result<Answer, Error> {
    let remote = Remote::new(node, name, spec);
    let ends = Box::pin(kafka::ends(&remote));
    let reason = match node.env().timeout(PROBE_WAIT, ends).await {
        Ok(Ok(ends)) => return Ok(Answer::Ends(ends)),
        Ok(Err(failure)) => failure.reason.to_string(),
        Err(_) => format!("no answer within {PROBE_WAIT:?}"),
    };
    Err(Error::Unavailable(format!(
        "failed to get the ends of the remote topics: {reason}"
    )))
}

impl Links {
    /// Returns the starts of `old` that still apply and, if `tries` is true, the current ends of
    /// the new topics. A topic with unknown ends is read from the beginning, since any later offset
    /// might skip a record. After a change of the URL, stored ends stay only if the remote reports
    /// the same topic id.
    pub(super) async fn remote_starts(
        &self,
        name: &str,
        spec: &LinkSpec,
        old: Option<&Link>,
        tries: bool,
    ) -> Result<BTreeMap<String, RemoteStart>, Error> {
        let all = topics(spec);
        let new = added(spec, old);
        let mut starts = old
            .map(|link| link.remote_starts.clone())
            .unwrap_or_default();
        starts.retain(|topic, _| all.contains(topic));

        let is_moved = old.is_some_and(|old| old.spec.url != spec.url) && !starts.is_empty();
        let mut ends = BTreeMap::new();
        if tries && (is_moved || !new.is_empty()) {
            let request = Request::Ends(name.to_owned(), Box::new(spec.clone()));
            let Answer::Ends(found) = self.ask(name, request).await? else {
                return Err(Error::Unavailable("unexpected response".to_owned()));
            };
            ends = found;
        }

        for (topic, start) in &mut starts {
            if is_moved
                && ends.get(topic).is_none_or(|noted| {
                    noted.topic_id != start.topic_id || noted.topic_id == [0; 16]
                })
            {
                *start = RemoteStart::default();
            }
        }

        for topic in new {
            let start = ends.remove(&topic).unwrap_or_default();
            starts.insert(topic, start);
        }
        Ok(starts)
    }
}
