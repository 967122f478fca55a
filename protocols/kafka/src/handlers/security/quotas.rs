//! DescribeClientQuotas and AlterClientQuotas (KIP-546). Both work without security too.

use std::collections::{BTreeMap, BTreeSet};

use kafka_protocol::messages::{
    AlterClientQuotasRequest, AlterClientQuotasResponse, DescribeClientQuotasRequest,
    DescribeClientQuotasResponse, alter_client_quotas_request as asked,
    alter_client_quotas_response as altered, describe_client_quotas_request::ComponentData,
    describe_client_quotas_response as described,
};
use mainstem_broker_kafka::{
    ErrorCode, TopicError,
    security::{EntityName, QuotaChange, QuotaEntity, QuotaKey, Quotas, Resource},
};

use crate::{
    context::Call,
    handlers::{error_fields, invalid, owned, repeated, text},
};

const USER: &str = "user";
const CLIENT_ID: &str = "client-id";
const IP: &str = "ip";

/// The match type for the entity with the given name.
const MATCH_EXACT: i8 = 0;
/// The match type for the default entity.
const MATCH_DEFAULT: i8 = 1;
/// The match type for any entity of the component's type.
const MATCH_ANY: i8 = 2;

/// The parts that an entity must have, by type. `None` matches any name.
type Filter<'a> = BTreeMap<&'a str, Option<EntityName>>;

/// Lists the entities that match a filter, with their quotas.
pub(crate) async fn describe(
    call: &Call<'_>,
    request: DescribeClientQuotasRequest,
) -> DescribeClientQuotasResponse {
    let authorized = call.authorize(Resource::Cluster).map_err(TopicError::from);
    let filter = authorized.and_then(|()| filter(&request.components));
    let (code, message) = error_fields(call, filter.as_ref().err());
    let entries = filter.ok().map(|filter| {
        call.broker()
            .quotas()
            .list()
            .into_iter()
            .filter(|(entity, _)| matches(&filter, request.strict, entity))
            .map(|(entity, quotas)| entry(&entity, quotas))
            .collect()
    });
    DescribeClientQuotasResponse::default()
        .with_error_code(code)
        .with_error_message(message)
        .with_entries(entries)
}

fn filter(components: &[ComponentData]) -> Result<Filter<'_>, TopicError> {
    let mut filter = Filter::new();
    for component in components {
        let kind = component.entity_type.as_str();
        if ![USER, CLIENT_ID, IP].contains(&kind) {
            // Kafka assumes that a later version has this type.
            let code = if kind.is_empty() {
                ErrorCode::InvalidRequest
            } else {
                ErrorCode::UnsupportedVersion
            };
            return Err(TopicError {
                code,
                ..unknown_type(kind)
            });
        }

        let name = match (component.match_type, &component._match) {
            (MATCH_EXACT, Some(name)) => Some(EntityName::Named(owned(name))),
            (MATCH_DEFAULT, None) => Some(EntityName::Default),
            (MATCH_ANY, None) => None,
            _ => {
                let why = "the match type must be 0 with a name, or 1 or 2 without one";
                return Err(invalid(why));
            }
        };
        if filter.insert(kind, name).is_some() {
            return Err(repeated_type(kind));
        }
    }

    if filter.contains_key(IP) && filter.len() > 1 {
        return Err(invalid("ip cannot be combined with user or client-id"));
    }
    Ok(filter)
}

/// A strict filter excludes entities that have further parts.
fn matches(filter: &Filter<'_>, is_strict: bool, entity: &QuotaEntity) -> bool {
    let matching = entity.parts().filter(|(kind, name)| {
        let wanted = filter.get(kind);
        wanted.is_some_and(|wanted| wanted.as_ref().is_none_or(|wanted| wanted == *name))
    });
    matching.count() == filter.len() && (!is_strict || entity.parts().count() == filter.len())
}

fn entry(entity: &QuotaEntity, quotas: BTreeMap<QuotaKey, f64>) -> described::EntryData {
    let parts = entity.parts().map(|(kind, name)| {
        let name = match name {
            EntityName::Default => None,
            EntityName::Named(name) => Some(text(name)),
        };
        described::EntityData::default()
            .with_entity_type(text(kind))
            .with_entity_name(name)
    });
    let values = quotas.into_iter().map(|(key, value)| {
        described::ValueData::default()
            .with_key(text(key.name()))
            .with_value(value)
    });
    described::EntryData::default()
        .with_entity(parts.collect())
        .with_values(values.collect())
}

/// Applies the valid entries of a request in one change, and rejects the others one by one.
pub(crate) async fn alter(
    call: &Call<'_>,
    request: AlterClientQuotasRequest,
) -> AlterClientQuotasResponse {
    let authorized = call.authorize(Resource::Cluster).map_err(TopicError::from);
    let entities = request.entries.iter().map(|entry| entity(&entry.entity));
    let twice = repeated(entities.flatten());
    let mut valid = Vec::new();
    let mut errors = Vec::with_capacity(request.entries.len());
    for entry in &request.entries {
        let checked = authorized.clone().and_then(|()| changes(entry, &twice));
        errors.push(checked.map(|changes| valid.extend(changes)).err());
    }

    let failure = if request.validate_only || valid.is_empty() {
        None
    } else {
        call.broker().quotas().alter(call.caller, valid).await.err()
    };

    let entries = request
        .entries
        .into_iter()
        .zip(errors)
        .map(|(entry, error)| {
            let parts = entry.entity.into_iter().map(|part| {
                altered::EntityData::default()
                    .with_entity_type(part.entity_type)
                    .with_entity_name(part.entity_name)
            });
            let (code, message) = error_fields(call, error.as_ref().or(failure.as_ref()));
            altered::EntryData::default()
                .with_error_code(code)
                .with_error_message(message)
                .with_entity(parts.collect())
        });
    AlterClientQuotasResponse::default().with_entries(entries.collect())
}

fn changes(
    entry: &asked::EntryData,
    twice: &BTreeSet<QuotaEntity>,
) -> Result<Vec<QuotaChange>, TopicError> {
    let entity = entity(&entry.entity)?;
    if twice.contains(&entity) {
        return Err(invalid(format!("duplicate entity in request: {entity}")));
    }

    let mut changes: Vec<QuotaChange> = Vec::new();
    for op in &entry.ops {
        let key = QuotaKey::from_name(&op.key).ok_or_else(|| {
            let known = QuotaKey::VALUES.map(QuotaKey::name).join(", ");
            invalid(format!("unknown quota {}: expected one of {known}", op.key))
        })?;
        if changes.iter().any(|change| change.key == key) {
            return Err(invalid(format!("duplicate quota {}", key.name())));
        }

        let change = QuotaChange {
            entity: entity.clone(),
            key,
            value: (!op.remove).then_some(op.value),
        };
        Quotas::validate(&change)?;
        changes.push(change);
    }
    Ok(changes)
}

fn entity(parts: &[asked::EntityData]) -> Result<QuotaEntity, TopicError> {
    if parts.is_empty() {
        return Err(invalid("an entity needs a user, a client-id or an ip"));
    }

    let mut entity = QuotaEntity::default();
    for part in parts {
        let slot = match part.entity_type.as_str() {
            USER => &mut entity.user,
            CLIENT_ID => &mut entity.client_id,
            IP => &mut entity.ip,
            kind => return Err(unknown_type(kind)),
        };
        let name = part
            .entity_name
            .as_ref()
            .map(owned)
            .map_or(EntityName::Default, EntityName::Named);
        if slot.replace(name).is_some() {
            return Err(repeated_type(&part.entity_type));
        }
    }
    Ok(entity)
}

fn unknown_type(kind: &str) -> TopicError {
    invalid(format!(
        "unknown entity type '{kind}': expected {USER}, {CLIENT_ID} or {IP}"
    ))
}

fn repeated_type(kind: &str) -> TopicError {
    invalid(format!("entity type {kind} appears more than once"))
}
