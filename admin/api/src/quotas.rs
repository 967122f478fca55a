//! The routes under `/quotas`, which also work without security.

use std::{collections::BTreeMap, net::IpAddr};

use axum::response::Response;
use mainstem_admin_types::security::{Entity, EntityQuotas, RemoveQuotas, quota_value};
use mainstem_broker::security::{
    AdminError, EntityName, QuotaChange, QuotaEntity, QuotaKey, Quotas,
};
use serde::Deserialize;
use serde_json::Value;

use super::{
    call::{BODY_BYTES_MAX, Call},
    reply::{Rejection, Reply, as_json},
};

/// The body of `POST /quotas/set`: [`EntityQuotas`], whose values may also be texts with a unit.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct SetQuotas {
    entity: Entity,
    quotas: BTreeMap<QuotaKey, Value>,
}

pub(super) fn list(call: &Call) -> Reply {
    let all = quotas_of(call)?
        .list()
        .into_iter()
        .map(|(entity, quotas)| EntityQuotas {
            entity: Entity::from(&entity),
            quotas,
        });
    Ok(as_json(&all.collect::<Vec<_>>()))
}

/// Sets quotas, and responds with all quotas that the entity then has.
pub(super) async fn set(mut call: Call) -> Reply {
    let quotas = quotas_of(&call)?;
    let body: SetQuotas = call.json(BODY_BYTES_MAX).await?;
    let entity = parse(body.entity)?;
    if body.quotas.is_empty() {
        return Err(Rejection::Invalid("no quota to set".to_owned()));
    }

    let mut changes = Vec::new();
    for (key, value) in body.quotas {
        let limit = match value {
            Value::String(text) => quota_value(key, &text),
            other => other.as_f64().ok_or("the value must be a number"),
        };
        let limit =
            limit.map_err(|reason| Rejection::Invalid(format!("`{}`: {reason}", key.name())))?;
        changes.push(change(&entity, key, Some(limit)));
    }
    quotas.alter(&call.caller, changes).await?;
    Ok(shown(&quotas, &entity))
}

/// Removes quotas, and responds with the entity's remaining quotas. Fails if the entity had none of
/// the keys.
pub(super) async fn remove(mut call: Call) -> Reply {
    let quotas = quotas_of(&call)?;
    let body: RemoveQuotas = call.json(BODY_BYTES_MAX).await?;
    let entity = parse(body.entity)?;
    // The quota may just have been set at another node.
    let metadata = call.admin().node()?.metadata.clone();
    metadata.barrier().await.map_err(AdminError::from)?;
    let present = quotas.of(&entity).into_keys();
    let removed = present.filter(|key| body.keys.contains(key));
    let changes: Vec<_> = removed.map(|key| change(&entity, key, None)).collect();
    if changes.is_empty() {
        return Err(Rejection::NotFound(format!("{entity} has no such quota")));
    }
    quotas.alter(&call.caller, changes).await?;
    Ok(shown(&quotas, &entity))
}

fn quotas_of(call: &Call) -> Result<Quotas, Rejection> {
    let quotas = call.admin().node()?.quotas.clone();
    quotas.ok_or(Rejection::NotBroker)
}

/// Parses an entity. An IP address gets its canonical form, so that every spelling names the same
/// entity.
fn parse(entity: Entity) -> Result<QuotaEntity, Rejection> {
    let mut entity = QuotaEntity::try_from(entity).map_err(Rejection::Invalid)?;
    if let Some(EntityName::Named(name)) = &mut entity.ip
        && let Ok(address) = name.parse::<IpAddr>()
    {
        *name = address.to_canonical().to_string();
    }
    Ok(entity)
}

fn change(entity: &QuotaEntity, key: QuotaKey, value: Option<f64>) -> QuotaChange {
    let entity = entity.clone();
    QuotaChange { entity, key, value }
}

fn shown(quotas: &Quotas, entity: &QuotaEntity) -> Response {
    as_json(&EntityQuotas {
        entity: Entity::from(entity),
        quotas: quotas.of(entity),
    })
}
