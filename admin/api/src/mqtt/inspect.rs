//! The routes that read clients, sessions, subscriptions, retained messages and traces.

use mainstem_broker::mqtt_api::{Paging, Selection};

use super::requests::{
    EventsQuery, OfClient, OfTopic, RetainedQuery, SessionsQuery, SubscriptionsQuery, TreeQuery,
};
use crate::{
    call::Call,
    query::{paging, parsed},
    reply::{Rejection, Reply, as_json},
};

pub(crate) async fn clients(mut call: Call) -> Reply {
    let (selection, paging) = selection(call.parameters().await?)?;
    let page = call.mqtt()?.admin().clients(selection, &paging).await?;
    Ok(as_json(&page))
}

pub(crate) async fn sessions(mut call: Call) -> Reply {
    let (selection, paging) = selection(call.parameters().await?)?;
    let mqtt = call.mqtt()?;
    let page = mqtt.admin().sessions(&call.caller, selection, &paging);
    Ok(as_json(&page.await?))
}

pub(crate) async fn session(mut call: Call) -> Reply {
    let OfClient { client_id } = call.parameters().await?;
    let mqtt = call.mqtt()?;
    let session = mqtt.admin().session(&call.caller, &client_id).await?;
    Ok(as_json(&session))
}

pub(crate) async fn subscriptions(mut call: Call) -> Reply {
    let query: SubscriptionsQuery = call.parameters().await?;
    let mqtt = call.mqtt()?;
    let paging = paging(query.limit, query.cursor)?;
    let page = mqtt
        .admin()
        .subscriptions(&call.caller, query.client_id, query.topic, &paging);
    Ok(as_json(&page.await?))
}

pub(crate) async fn retained(mut call: Call) -> Reply {
    let query: RetainedQuery = call.parameters().await?;
    let filter = query.filter.as_deref().unwrap_or("#");
    let mqtt = call.mqtt()?;
    let paging = paging(query.limit, query.cursor)?;
    Ok(as_json(
        &mqtt.admin().retained(&call.caller, filter, &paging).await?,
    ))
}

pub(crate) async fn retained_tree(mut call: Call) -> Reply {
    let query: TreeQuery = call.parameters().await?;
    let mqtt = call.mqtt()?;
    let paging = paging(query.limit, query.cursor)?;
    let page = mqtt
        .admin()
        .retained_tree(&call.caller, query.parent.as_deref(), &paging);
    Ok(as_json(&page.await?))
}

pub(crate) async fn retained_message(mut call: Call) -> Reply {
    let OfTopic { topic } = call.parameters().await?;
    let mqtt = call.mqtt()?;
    let message = mqtt.admin().retained_message(&call.caller, &topic).await?;
    Ok(as_json(&message))
}

pub(crate) async fn events(mut call: Call) -> Reply {
    let EventsQuery { id, cursor } = call.parameters().await?;
    let mqtt = call.mqtt()?;
    let page = mqtt
        .admin()
        .read_trace(&call.caller, &id, cursor.as_deref());
    Ok(as_json(&page.await?))
}

fn selection(query: SessionsQuery) -> Result<(Selection, Paging), Rejection> {
    let selection = Selection {
        prefix: query.prefix.unwrap_or_default(),
        user: query.user,
        online: parsed("online", query.online)?,
    };
    Ok((selection, paging(query.limit, query.cursor)?))
}
