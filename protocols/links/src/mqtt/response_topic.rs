//! Translates the Response Topic of a request that crosses a link.
//!
//! A link's prefixes give a topic a different name on each side, and a responder publishes its reply
//! to the name that it receives. So a response topic gets the other side's name if the link would
//! bring the reply back. Any other response topic stays as it is, because the reply may take another
//! way.

use mainstem_broker_mapping::topic;

use super::rename;
use crate::running::Running;

/// Returns the remote's name for the response topic of an outbound message, if `--in` matches it.
pub(super) fn to_remote(link: &Running, local: &str) -> Option<String> {
    if !link.selection.receives(local) {
        return None;
    }

    let spec = &link.remote.spec;
    translate(local, &spec.local_prefix, &spec.remote_prefix)
}

/// Returns the local name for the response topic of an inbound message, if `--out` matches that name.
pub(super) fn to_local(link: &Running, remote: &str) -> Option<String> {
    let spec = &link.remote.spec;
    let local = translate(remote, &spec.remote_prefix, &spec.local_prefix)?;
    link.selection.sends(&local).then_some(local)
}

/// Returns the other side's name for a topic, if that is a valid name which leads back to the topic.
fn translate(name: &str, from: &str, to: &str) -> Option<String> {
    let other = rename(name, from, to);
    let leads_back = rename(&other, to, from) == name;
    (leads_back && topic::is_safe_name(&other)).then_some(other)
}
