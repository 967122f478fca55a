//! The pure part, driven through metadata images.

mod acls;
mod logins;
mod model;
mod removal;
mod sparkplug;
mod tables;

use std::sync::Arc;

use mainstem_broker_core::Principal;
use mainstem_config::MqttAccess;
use mainstem_metadata::{Image, Route, RouteTarget, Topic, TopicOrigin};
use mainstem_record::TopicId;
use uuid::Uuid;

use super::{MqttRights, Resource, Subject, rights::Rights, state::CompiledAcls};
use crate::{Acl, Operation, PatternType, Permission, ResourceType, users::Roles};

const OVERFLOW: &str = mainstem_config::OVERFLOW_TOPIC;
const SUPER_USER: &str = "root";
/// The role of every user whose name begins with `a`.
const ROLE: &str = "ops";

/// `allow User:a read topic NAME [HOST]`; a name that ends in `…` is a prefix.
fn acl(text: &str) -> Acl {
    let words: Vec<&str> = text.split(' ').collect();
    let prefix = words[4].strip_suffix('…');
    Acl {
        permission: Permission::from_name(words[0]).unwrap(),
        principal: words[1].to_owned(),
        operation: Operation::from_name(words[2]).unwrap(),
        resource: ResourceType::from_name(words[3]).unwrap(),
        name: prefix.unwrap_or(words[4]).to_owned(),
        pattern: prefix.map_or(PatternType::Literal, |_| PatternType::Prefixed),
        host: (*words.get(5).unwrap_or(&"*")).to_owned(),
    }
}

fn subject(user: &str, client_id: &str) -> Subject {
    Subject {
        principal: Principal::user(user),
        host: Some([10, 0, 0, 1].into()),
        client_id: Some(client_id.into()),
        login_rights: None,
        user_id: None,
    }
}

/// A state that follows an image.
#[derive(Clone, Default)]
struct Fixture(CompiledAcls);

impl Fixture {
    fn with(acls: &[&str]) -> Self {
        let mut fixture = Self::default();
        fixture.add(acls.iter().map(|text| acl(text)));
        fixture
    }

    fn edit(&mut self, edit: impl FnOnce(&mut Image)) {
        let mut image = Image::clone(&self.0.image);
        image.version += 1;
        edit(&mut image);
        let access = |topic: &Topic| {
            if topic.configs.contains_key("closed") {
                MqttAccess::None
            } else {
                MqttAccess::Both
            }
        };
        let afresh = super::routing::Routing::default().advance(&Image::default(), &image, access);
        self.0 = self.0.advance(Arc::new(image), access);
        assert_eq!(*self.0.routing, afresh);
    }

    fn add(&mut self, acls: impl IntoIterator<Item = Acl>) {
        self.edit(|image| image.security.acls.extend(acls.into_iter().map(Arc::new)));
    }

    fn remove(&mut self, acl: &Acl) {
        self.edit(|image| drop(image.security.acls.remove(&Arc::new(acl.clone()))));
    }

    fn create_topic(&mut self, name: &str) {
        self.edit(|image| {
            let topic = Topic {
                layers: None,
                id: TopicId(Uuid::from_u128(image.version.into())),
                name: name.to_owned(),
                internal: false,
                origin: TopicOrigin::Admin,
                replication_factor: 1,
                configs: Default::default(),
                partitions: Default::default(),
            };
            image.topics.insert(name.to_owned(), topic.id);
            image.topic_index.touch(topic.id);
            image.topics_by_id.insert(topic.id, Arc::new(topic));
        });
    }

    /// Sets `mqtt.access=none`.
    fn close_topic(&mut self, name: &str) {
        self.edit(|image| {
            let mut topic = Topic::clone(image.topic(name).unwrap());
            topic.configs.insert("closed".to_owned(), String::new());
            image.topic_index.touch(topic.id);
            image.topics_by_id.insert(topic.id, Arc::new(topic));
        });
    }

    /// Routes a level to its topic if that exists, and else to the overflow topic.
    fn route(&mut self, level: &str) {
        self.edit(|image| {
            let own = image.topic(level).map(|topic| topic.id);
            let route = Route {
                target: own.map_or(RouteTarget::Overflow, RouteTarget::OwnTopic),
                since_version: image.version,
            };
            image.routes.insert(level.to_owned(), route);
        });
    }

    /// Records that no further topic is created for a first level.
    fn reach_topic_limit(&mut self) {
        self.route(OVERFLOW);
    }

    fn rights(&self, subject: &Subject) -> Rights {
        let name = subject.principal.name();
        let roles = || Roles {
            held: Vec::from_iter(name.starts_with('a').then(|| ROLE.to_owned())),
            former: Vec::new(),
        };
        Rights::new(&self.0.rules, subject.clone(), name == SUPER_USER, roles)
    }

    fn mqtt(&self, subject: &Subject) -> MqttRights {
        let routing = self.0.subscription_routing.clone();
        MqttRights::new(self.0.version, self.rights(subject), routing)
    }

    fn kafka(&self, subject: &Subject, operation: Operation, resource: Resource<'_>) -> bool {
        let rights = self.rights(subject);
        let verdict = rights.over_kafka(&self.0.routing, operation, resource);
        verdict.is_allowed()
    }
}
