//! The routes that read clients, sessions, subscriptions, retained messages and traces.

use mainstem_admin_types::{
    mqtt::{
        Selection,
        payloads::WithDecoded,
        requests::{
            EventsQuery, OfClient, RetainedQuery, SessionsQuery, SubscriptionsQuery, TreeQuery,
        },
    },
    name_search::NameSearch,
};
use mainstem_broker_core::query::page::Paging;
use serde::Deserialize;

use super::payloads::decode_page;
use crate::{
    call::Call,
    query::{paging, parsed},
    reply::{Rejection, Reply, as_json},
};

/// The parameters of the list of retained messages, which may ask for their payloads.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct ListQuery {
    #[serde(flatten)]
    listing: RetainedQuery,
    #[serde(default)]
    search: NameSearch,
    values: Option<String>,
}

/// The parameters of a level of the tree of retained messages, which may ask for their payloads.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct LevelQuery {
    #[serde(flatten)]
    listing: TreeQuery,
    values: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct CountQuery {
    filter: Option<String>,
    #[serde(default)]
    search: NameSearch,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct MessageQuery {
    topic: String,
    decode: Option<String>,
}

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
    let ListQuery {
        listing,
        search,
        values,
    } = call.parameters().await?;
    let filter = listing.filter.as_deref().unwrap_or("#");
    let mqtt = call.mqtt()?;
    let admin = mqtt.admin();
    let paging = paging(listing.limit, listing.cursor)?;
    Ok(if parsed("values", values)?.unwrap_or(false) {
        let page = admin
            .retained_values(&call.caller, filter, &search, &paging)
            .await?;
        as_json(&decode_page(&call, page, |value| Some(value)).await?)
    } else {
        as_json(
            &admin
                .retained(&call.caller, filter, &search, &paging)
                .await?,
        )
    })
}

pub(crate) async fn retained_tree(mut call: Call) -> Reply {
    let LevelQuery { listing, values } = call.parameters().await?;
    let parent = listing.parent.as_deref();
    let mqtt = call.mqtt()?;
    let admin = mqtt.admin();
    let paging = paging(listing.limit, listing.cursor)?;
    Ok(if parsed("values", values)?.unwrap_or(false) {
        let page = admin.retained_tree_values(&call.caller, parent, &paging);
        as_json(&decode_page(&call, page.await?, |branch| branch.retained.as_ref()).await?)
    } else {
        as_json(&admin.retained_tree(&call.caller, parent, &paging).await?)
    })
}

pub(crate) async fn retained_count(mut call: Call) -> Reply {
    let CountQuery { filter, search } = call.parameters().await?;
    let mqtt = call.mqtt()?;
    let filter = filter.as_deref().unwrap_or("#");
    let count = mqtt.admin().count_retained(&call.caller, filter, &search);
    Ok(as_json(&count.await?))
}

pub(crate) async fn retained_message(mut call: Call) -> Reply {
    let MessageQuery { topic, decode } = call.parameters().await?;
    let mqtt = call.mqtt()?;
    let item = mqtt.admin().retained_message(&call.caller, &topic).await?;
    let mut decoded = None;
    if parsed("decode", decode)?.unwrap_or(false) {
        let operator = call.operator()?;
        decoded = operator
            .decode_retained(&call.caller, &topic, &item.payload, usize::MAX)
            .await;
    }
    Ok(as_json(&WithDecoded { item, decoded }))
}

pub(crate) async fn traces(call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    Ok(as_json(&mqtt.admin().traces().await))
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
        search: query.search.unwrap_or_default().into(),
        user: query.user,
        online: parsed("online", query.online)?,
    };
    Ok((selection, paging(query.limit, query.cursor)?))
}
