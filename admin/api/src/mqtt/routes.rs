//! The handlers under `/mqtt/routes`, and their bodies.

use mainstem_broker::{NewRoute, RouteInfo, RouteRule};
use serde::{Deserialize, Serialize};

use crate::{
    call::{BODY_BYTES_MAX, Call},
    reply::{Reply, as_json},
};

/// The body of `/mqtt/routes/add`.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddRoute {
    pub filter: String,
    pub topic: String,
    pub key: Option<String>,
    pub partitions: Option<i32>,
    #[serde(default)]
    pub from_now: bool,
}

/// The body of `/mqtt/routes/remove`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct RemoveRoute {
    pub filter: String,
}

/// The query of `/mqtt/routes/test`.
#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TestQuery {
    /// An MQTT topic.
    pub topic: String,
}

/// A route, as it is listed, added and removed.
#[derive(Debug, Serialize, Deserialize)]
pub struct MqttRoute {
    pub filter: String,
    pub topic: String,
    /// The key template. `None` means the whole MQTT topic.
    pub key: Option<String>,
    pub partitions: i32,
    pub from_now: bool,
    /// True for the route of an import, which hides no producer's record in another Kafka topic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub admits_producers: bool,
}

/// The answer of `/mqtt/routes/test`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Tested {
    pub mqtt_topic: String,
    /// The Kafka topic.
    pub topic: String,
    pub key: Option<String>,
    pub partition: i32,
    /// `route`, `default` or `overflow`.
    pub rule: String,
    pub route: Option<MqttRoute>,
    pub reason: String,
}

impl From<RouteInfo> for MqttRoute {
    fn from(route: RouteInfo) -> Self {
        Self {
            filter: route.filter,
            topic: route.topic,
            key: route.key,
            partitions: route.partitions,
            from_now: route.from_now,
            admits_producers: route.admits_producers,
        }
    }
}

pub(crate) fn list(call: &Call) -> Reply {
    let routes: Vec<_> = call
        .mqtt()?
        .routes()
        .list()
        .into_iter()
        .map(MqttRoute::from)
        .collect();
    Ok(as_json(&routes))
}

pub(crate) fn test(call: &Call) -> Reply {
    let routes = call.mqtt()?.routes();
    let query: TestQuery = call.query()?;
    let decision = routes.explain(&query.topic)?;
    let (rule, route) = match decision.rule {
        RouteRule::Route(route) => ("route", Some(route.into())),
        RouteRule::Default => ("default", None),
        RouteRule::Overflow => ("overflow", None),
    };
    Ok(as_json(&Tested {
        mqtt_topic: query.topic,
        topic: decision.topic,
        key: decision.key,
        partition: decision.partition,
        rule: rule.to_owned(),
        route,
        reason: decision.reason,
    }))
}

pub(crate) async fn add(mut call: Call) -> Reply {
    let routes = call.mqtt()?.routes();
    let body: AddRoute = call.json(BODY_BYTES_MAX).await?;
    let new = NewRoute {
        filter: body.filter,
        topic: body.topic,
        key: body.key,
        partitions: body.partitions,
        from_now: body.from_now,
    };
    let added = routes.add(&call.caller, &new).await?;
    Ok(as_json(&MqttRoute::from(added)))
}

pub(crate) async fn remove(mut call: Call) -> Reply {
    let routes = call.mqtt()?.routes();
    let body: RemoveRoute = call.json(BODY_BYTES_MAX).await?;
    let removed = routes.remove(&call.caller, &body.filter).await?;
    Ok(as_json(&MqttRoute::from(removed)))
}
