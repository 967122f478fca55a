//! Plans the MQTT routes.
//!
//! New routes are added from the first to the last, and then old ones are removed from the last to
//! the first. So an MQTT topic always goes to its old or to its new Kafka topic. The exception is a
//! route that changes, because the broker holds only one route for a filter: that route is removed
//! and added again, and is missing in between.

use std::collections::{BTreeMap, BTreeSet};

use mainstem_admin_api::warnings::filters::of_spelling;
use mainstem_broker::{
    Routes, filter_overlaps,
    security::{Acl, Permission},
};
use mainstem_config::{MqttAccess, OVERFLOW_TOPIC};
use mainstem_metadata::{
    TopicOrigin,
    apply::MQTT_ROUTES_MAX,
    mqtt_routes::{RoutePattern, covers},
};
use serde_json::json;

use super::{
    access::{Moved, names_one_of},
    file::Listed,
    plan::{Action, Kind, Phase, Planner},
    topics::Defaults,
};
use crate::remote_command::CommandError;

const REMOVE_ROUTE: &str = "/api/v1/mqtt/routes/remove";

pub(super) struct Route {
    pub(super) pattern: RoutePattern,
    pub(super) topic: String,
    pub(super) partitions: Option<i32>,
    pub(super) from_now: bool,
}

/// Returns the index at which the broker puts a new route: in front of the first wider route.
fn place(new: &Route, list: &[&Route]) -> usize {
    let wider = list
        .iter()
        .position(|route| covers(route.filter(), new.filter()));
    wider.unwrap_or(list.len())
}

/// Returns the Kafka topics that can hold the MQTT topics of `route` while it is not in `list`. The
/// name `*` stands for all topics.
fn fallbacks(route: &Route, list: &[&Route]) -> BTreeSet<String> {
    let overlapping = list
        .iter()
        .filter(|other| filter_overlaps(other.filter(), route.filter()));
    let first_level = route.filter().split('/').next().unwrap_or_default();
    let first_level = if matches!(first_level, "+" | "#") {
        "*"
    } else {
        first_level
    };
    let names = overlapping.map(|other| other.topic.as_str());
    names
        .chain([first_level, OVERFLOW_TOPIC])
        .map(str::to_owned)
        .collect()
}

impl Route {
    /// The filter without the names of its wildcards, which identifies the route.
    pub(super) fn filter(&self) -> &str {
        self.pattern.plain()
    }

    /// Returns the key template with the wildcards' positions for their names.
    fn key(&self) -> Option<String> {
        self.pattern.key_template()?;
        let levels = self
            .filter()
            .split('/')
            .enumerate()
            .map(|(index, level)| match level {
                "+" | "#" => format!("{{{index}}}"),
                text => text.to_owned(),
            });
        Some(
            self.pattern
                .key(&Vec::from_iter(levels).join("/"))
                .into_owned(),
        )
    }
}

impl Planner<'_> {
    /// Plans the routes, and adds the topics that gain or lose MQTT topics to `moved`.
    pub(super) fn routes(
        &mut self,
        defaults: &Defaults,
        moved: &mut Moved,
    ) -> Result<(), CommandError> {
        let Self { file, cluster, .. } = *self;
        let lines = BTreeMap::from_iter(
            file.routes
                .iter()
                .map(|route| (route.item.filter(), route.line)),
        );
        let mut wanted: Vec<&Route> = Vec::new();
        for Listed { item, .. } in &file.routes {
            wanted.insert(place(item, &wanted), item);
        }
        let mut list = Vec::from_iter(&cluster.routes);
        let mut created = BTreeMap::new();
        for route in wanted.iter().copied() {
            let line = lines[route.filter()];
            let same = list.iter().position(|old| old.filter() == route.filter());
            if same.is_some_and(|at| list[at].topic == route.topic && list[at].key() == route.key())
            {
                continue;
            }

            Routes::validate_filter(route.pattern.filter())
                .map_err(|error| self.reject(line, error.message))?;
            if same.is_none() && list.len() >= MQTT_ROUTES_MAX {
                let text = format!(
                    "a cluster holds at most {MQTT_ROUTES_MAX} MQTT routes, and old routes are pruned \
                     only after new ones are added"
                );
                return Err(self.reject(line, text));
            }
            self.check_target(route, line, defaults, &created)?;

            let doubt = of_spelling(route.pattern.filter());
            self.plan
                .warnings
                .extend(doubt.map(|text| file.at(line, text)));

            self.note_new_target(route, line, &mut created);
            let old = same.map(|at| list.remove(at));
            let others = fallbacks(route, &list);
            let mut details = vec![format!("topic={}", route.topic)];
            details.extend(route.pattern.key_template().map(|key| format!("key={key}")));
            details.extend(old.map(|old| {
                format!(
                    "(was topic={} key={})",
                    old.topic,
                    old.pattern.key_template().unwrap_or("-")
                )
            }));
            let action = if old.is_some() {
                Action::Change
            } else {
                Action::Add
            };
            self.change(
                action,
                Kind::Routes,
                route.pattern.filter(),
                Some(line),
                details,
            );
            if let Some(old) = old {
                self.check_gap(old, route, line, &others)?;
                self.request(
                    Phase::Routes,
                    REMOVE_ROUTE,
                    json!({ "filter": old.filter() }),
                );
                self.plan.removes_parts = true;
                moved.topics.insert(old.topic.clone());
            }
            let body = json!({
                "filter": route.pattern.filter(),
                "topic": route.topic,
                "key": route.pattern.key_template(),
                "partitions": route.partitions,
                "from_now": route.from_now,
            });
            self.request(Phase::Routes, "/api/v1/mqtt/routes/add", body);
            moved.topics.extend(others);
            moved.topics.insert(route.topic.clone());
            list.insert(place(route, &list), route);
        }
        for route in cluster
            .routes
            .iter()
            .rev()
            .filter(|route| !lines.contains_key(route.filter()))
        {
            if self.prunes(Kind::Routes, route.pattern.filter()) {
                self.request(
                    Phase::Routes,
                    REMOVE_ROUTE,
                    json!({ "filter": route.filter() }),
                );
                moved.topics.extend(fallbacks(route, &list));
            }
        }
        let places = BTreeMap::from_iter(
            list.iter()
                .enumerate()
                .map(|(at, route)| (route.filter(), at)),
        );
        for (index, first) in wanted.iter().map(|route| route.filter()).enumerate() {
            let mut later = wanted[index + 1..].iter().map(|route| route.filter());
            let ahead =
                later.find(|other| places[other] < places[first] && filter_overlaps(first, other));
            if let Some(other) = ahead {
                let text = format!(
                    "the route {first} overlaps {other}, which the cluster would try first; list {other} \
                     first, or remove it with `mainstem mqtt route remove` and apply again"
                );
                return Err(self.reject(lines[first], text));
            }
        }
        Ok(())
    }

    /// Lists the topic of a route as a change if adding the route creates that topic, and records its
    /// partition count in `created`.
    fn note_new_target(&mut self, route: &Route, line: usize, created: &mut BTreeMap<String, i32>) {
        let Self { file, cluster, .. } = *self;
        let topic = &route.topic;
        if file.topics.contains_key(topic)
            || cluster.stored.topics.contains_key(topic)
            || created.contains_key(topic)
        {
            return;
        }

        let mut known = file
            .topics
            .keys()
            .chain(cluster.stored.topics.keys())
            .chain(created.keys());
        if let Some(meant) = known.find(|name| name.eq_ignore_ascii_case(topic)) {
            let text = format!("the route creates the topic {topic}; did you mean {meant}?");
            self.plan.warnings.push(file.at(line, text));
        }

        let partitions = route.partitions.unwrap_or(1);
        let details = vec![format!("partitions={partitions}")];
        self.change(Action::Add, Kind::Topics, topic, Some(line), details);
        created.insert(topic.clone(), partitions);
    }

    /// Rejects a route whose topic the node would reject. `created` has the partition counts of the
    /// topics that earlier routes create.
    fn check_target(
        &self,
        route: &Route,
        line: usize,
        defaults: &Defaults,
        created: &BTreeMap<String, i32>,
    ) -> Result<(), CommandError> {
        let topic = &route.topic;
        let stored = self.cluster.stored.topics.get(topic);
        let is_of_broker = match stored {
            Some(stored) => matches!(
                stored.origin,
                TopicOrigin::Internal | TopicOrigin::DeadLetters
            ),
            None => self.takes_dead_letters(topic),
        };
        if is_of_broker || topic == OVERFLOW_TOPIC {
            let text = format!("the topic {topic} belongs to the broker: route to another topic");
            return Err(self.reject(line, text));
        }

        if self.final_access(topic, defaults) == MqttAccess::None {
            let text = format!("the topic {topic} is closed to MQTT: set its config mqtt.access");
            return Err(self.reject(line, text));
        }
        let listed = self
            .file
            .topics
            .get(topic)
            .and_then(|topic| topic.item.partitions);
        let count = listed
            .or_else(|| i32::try_from(stored?.partitions).ok())
            .or_else(|| created.get(topic).copied());
        match count.zip(route.partitions) {
            Some((count, asked)) if count != asked => {
                let text = format!("the topic {topic} has {count} partitions, not {asked}");
                Err(self.reject(line, text))
            }
            _ => Ok(()),
        }
    }

    /// Rejects the change of a route if the time without the route could let someone in, or could
    /// keep a repeated apply from finishing. In that time, publishes go to one of `others`.
    fn check_gap(
        &self,
        old: &Route,
        new: &Route,
        line: usize,
        others: &BTreeSet<String>,
    ) -> Result<(), CommandError> {
        let gap = "a route changes by being removed and added again";
        if !new.from_now {
            let text = format!("{gap}, which leaves stored data where it is: set from_now = true");
            return Err(self.reject(line, text));
        }

        let own = BTreeSet::from([old.topic.clone(), new.topic.clone()]);
        let others = BTreeSet::from_iter(others.difference(&own).cloned());

        let widens = |acl: &&Acl| match acl.permission {
            _ if acl.name == "*" => false,
            Permission::Allow => names_one_of(acl, &others),
            Permission::Deny => names_one_of(acl, &own),
        };
        let mut widening = self.cluster.acls.iter().find(widens);
        if widening.is_none() && self.cluster.has_security() {
            widening = self.file.acls.keys().find(widens);
        }

        widening.map_or(Ok(()), |acl| {
            let text = format!(
                "{gap}, and in between, the ACL `{acl}` could give its messages to others; if that is \
                 acceptable, remove the route with `mainstem mqtt route remove` and apply again"
            );
            Err(self.reject(line, text))
        })
    }
}
