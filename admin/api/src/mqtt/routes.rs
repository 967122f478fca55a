//! The handlers under `/mqtt/routes`.

use mainstem_admin_types::mqtt::routes::{AddRoute, MqttRoute, RemoveRoute, TestQuery, Tested};
use mainstem_broker::{NewRoute, RouteInfo, RouteRule};

use crate::{
    call::{BODY_BYTES_MAX, Call},
    reply::{Reply, as_json},
};

fn shown_route(route: RouteInfo) -> MqttRoute {
    MqttRoute {
        filter: route.filter,
        topic: route.topic,
        key: route.key,
        partitions: route.partitions,
        from_now: route.from_now,
        admits_producers: route.admits_producers,
    }
}

pub(crate) fn list(call: &Call) -> Reply {
    let routes: Vec<_> = call
        .mqtt()?
        .routes()
        .list()
        .into_iter()
        .map(shown_route)
        .collect();
    Ok(as_json(&routes))
}

pub(crate) fn test(call: &Call) -> Reply {
    let routes = call.mqtt()?.routes();
    let query: TestQuery = call.query()?;
    let decision = routes.explain(&query.topic)?;
    let (rule, route) = match decision.rule {
        RouteRule::Route(route) => ("route", Some(shown_route(route))),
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
    Ok(as_json(&shown_route(added)))
}

pub(crate) async fn remove(mut call: Call) -> Reply {
    let routes = call.mqtt()?.routes();
    let body: RemoveRoute = call.json(BODY_BYTES_MAX).await?;
    let removed = routes.remove(&call.caller, &body.filter).await?;
    Ok(as_json(&shown_route(removed)))
}
