//! Warnings about the MQTT filters of routes and links.

use mainstem_admin_types::mqtt::routes::AddRoute;
use mainstem_broker::sparkplug_route_may_split;
use mainstem_links::LinkSpec;
use mainstem_process::escape;

use crate::{call::Call, reply::Rejection};

pub(super) fn has_stray_blank(filter: &str) -> bool {
    filter.split('/').any(|level| level.trim() != level)
}

/// Warns of a filter or a prefix that looks right, but matches other topics than it seems to.
pub fn of_spelling(filter: &str) -> Option<String> {
    let problem = if filter.contains(',') {
        "has a comma, which does not separate filters, and matches only a comma in a topic"
    } else if has_stray_blank(filter) {
        "has a blank at the start or end of a level, and matches only topics with that blank"
    } else {
        return None;
    };
    Some(format!("{} {problem}", escape::quoted(filter)))
}

pub(super) fn of_route(call: &Call, route: &AddRoute) -> Result<Vec<String>, Rejection> {
    let mut warnings = Vec::from_iter(of_spelling(&route.filter));

    let image = call.admin().node()?.metadata.image();
    let partitions = match image.topic(&route.topic) {
        Some(topic) if call.rights()?.may_describe_topic(&topic.name) => {
            i32::try_from(topic.partitions.len()).unwrap_or(i32::MAX)
        }
        _ => route.partitions.unwrap_or(1),
    };
    if sparkplug_route_may_split(&route.filter, route.key.as_deref(), partitions) {
        warnings.push(
            "this route can send the messages of one Sparkplug edge node to several partitions, where \
             aliases get no names; use --filter 'spBv1.0/{group}/+/{node}/#' --key '{group}/{node}'"
                .to_owned(),
        );
    }
    Ok(warnings)
}

/// Warns of the spelling of a link's filters and prefixes.
pub fn of_link(spec: &LinkSpec) -> Vec<String> {
    spec.out
        .iter()
        .chain(&spec.inbound)
        .chain(&spec.live)
        .chain([&spec.local_prefix, &spec.remote_prefix])
        .filter_map(|filter| of_spelling(filter))
        .collect()
}
