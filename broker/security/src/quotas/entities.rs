//! Kafka's rules for finding the quota that applies to a client, and for validating quotas.

use std::net::IpAddr;

use mainstem_broker_core::{Caller, ErrorCode};
use mainstem_metadata::security::SecurityState;

use crate::{AdminError, EntityName, QuotaChange, QuotaEntity, QuotaKey};

/// The maximum length of an entity's name.
const NAME_BYTES_MAX: usize = 1024;

/// The reason why a change of a quota is invalid.
#[derive(Debug, thiserror::Error)]
enum QuotaError {
    #[error("the {0} of a quota has 1 to {NAME_BYTES_MAX} bytes")]
    NameLength(&'static str),
    #[error("{0} is not an IP address")]
    NotAnAddress(String),
    #[error("a quota needs a user, a client id or an IP address")]
    NoEntity,
    #[error("an IP address cannot be combined with a user or a client id")]
    MixedEntity,
    #[error("{} applies to IP addresses only", .0.name())]
    AddressesOnly(QuotaKey),
    #[error("{} applies to users and client ids only", .0.name())]
    ClientsOnly(QuotaKey),
    #[error("{} must be greater than 0", .0.name())]
    NotPositive(QuotaKey),
    #[error("{} must be a whole number up to {max}", .key.name())]
    NotWhole { key: QuotaKey, max: i64 },
}

/// Finds the limit on a caller's user and client id, and the owner: the entity whose clients share
/// the limit. The most specific entity that has `key` decides. A default gives each user or client
/// id a separate limit.
pub(super) fn of_client(
    state: &SecurityState,
    caller: &Caller,
    key: QuotaKey,
) -> Option<(QuotaEntity, f64)> {
    if state.quotas.is_empty() {
        return None;
    }
    let user = EntityName::Named(caller.principal.name().to_owned());
    let client_id = EntityName::Named(caller.client_id.to_string());
    let mut entity = QuotaEntity::default();
    for of_user in [Some(user.clone()), Some(EntityName::Default), None] {
        entity.user = of_user;
        for of_client in [Some(client_id.clone()), Some(EntityName::Default), None] {
            entity.client_id = of_client;
            if let Some(limit) = limit(state, &entity, key) {
                let owner = QuotaEntity {
                    user: entity.user.and(Some(user)),
                    client_id: entity.client_id.and(Some(client_id)),
                    ip: None,
                };
                return Some((owner, limit));
            }
        }
    }
    None
}

/// As [`of_client`], for an address.
pub(super) fn of_address(
    state: &SecurityState,
    address: IpAddr,
    key: QuotaKey,
) -> Option<(QuotaEntity, f64)> {
    if state.quotas.is_empty() {
        return None;
    }
    let entity = |name| QuotaEntity {
        ip: Some(name),
        ..QuotaEntity::default()
    };
    let owner = entity(EntityName::Named(address.to_canonical().to_string()));
    let default = || limit(state, &entity(EntityName::Default), key);
    let limit = limit(state, &owner, key).or_else(default)?;
    Some((owner, limit))
}

fn limit(state: &SecurityState, entity: &QuotaEntity, key: QuotaKey) -> Option<f64> {
    state.quotas.get(entity)?.get(&key).copied()
}

/// Rewrites an address in the canonical form that [`of_address`] uses.
pub(super) fn normalize(entity: &mut QuotaEntity) {
    if let Some(EntityName::Named(name)) = &mut entity.ip
        && let Ok(address) = name.parse::<IpAddr>()
    {
        *name = address.to_canonical().to_string();
    }
}

pub(super) fn validate(change: &QuotaChange) -> Result<(), AdminError> {
    let checked = check_entity(&change.entity).and_then(|()| check_limit(change));
    checked.map_err(|error| AdminError::new(ErrorCode::InvalidRequest, error.to_string()))
}

fn check_entity(entity: &QuotaEntity) -> Result<(), QuotaError> {
    for (kind, name) in entity.parts() {
        if let EntityName::Named(name) = name
            && !(1..=NAME_BYTES_MAX).contains(&name.len())
        {
            return Err(QuotaError::NameLength(kind));
        }
    }
    match (&entity.ip, entity.parts().count()) {
        (_, 0) => Err(QuotaError::NoEntity),
        (Some(_), 2..) => Err(QuotaError::MixedEntity),
        (Some(EntityName::Named(name)), _) if name.parse::<IpAddr>().is_err() => {
            Err(QuotaError::NotAnAddress(name.clone()))
        }
        _ => Ok(()),
    }
}

fn check_limit(QuotaChange { entity, key, value }: &QuotaChange) -> Result<(), QuotaError> {
    match (key, entity.ip.is_some()) {
        (QuotaKey::MaxConnections, _) | (QuotaKey::ConnectionCreationRate, true) => {}
        (QuotaKey::ConnectionCreationRate, false) => {
            return Err(QuotaError::AddressesOnly(*key));
        }
        (_, true) => return Err(QuotaError::ClientsOnly(*key)),
        (_, false) => {}
    }

    let Some(value) = *value else {
        return Ok(());
    };
    let whole_max = match key {
        QuotaKey::ProducerByteRate | QuotaKey::ConsumerByteRate => Some(i64::MAX),
        QuotaKey::ConnectionCreationRate | QuotaKey::MaxConnections => Some(i32::MAX.into()),
        _ => None,
    };
    match whole_max {
        _ if !(value.is_finite() && value > 0.0) => Err(QuotaError::NotPositive(*key)),
        Some(max) if value.fract() != 0.0 || value > max as f64 => {
            Err(QuotaError::NotWhole { key: *key, max })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
pub(super) mod tests {
    use mainstem_broker_core::{Principal, Protocol};

    use super::*;

    /// `-` is no part, `?` the default.
    pub(crate) fn entity([user, client_id, ip]: [&str; 3]) -> QuotaEntity {
        let part = |name: &str| match name {
            "-" => None,
            "?" => Some(EntityName::Default),
            name => Some(EntityName::Named(name.to_owned())),
        };
        QuotaEntity {
            user: part(user),
            client_id: part(client_id),
            ip: part(ip),
        }
    }

    pub(crate) fn caller(protocol: Protocol, user: &str, client_id: &str) -> Caller {
        Caller {
            principal: Principal::user(user),
            ..Caller::anonymous(protocol, ([10, 0, 0, 1], 1).into(), client_id)
        }
    }

    #[test]
    fn entities_apply_in_kafkas_order_and_defaults_are_not_shared() {
        let key = QuotaKey::ProducerByteRate;
        let last_first = [
            (["-", "?", "-"], ["-", "c", "-"]),
            (["-", "c", "-"], ["-", "c", "-"]),
            (["?", "-", "-"], ["u", "-", "-"]),
            (["?", "?", "-"], ["u", "c", "-"]),
            (["?", "c", "-"], ["u", "c", "-"]),
            (["u", "-", "-"], ["u", "-", "-"]),
            (["u", "?", "-"], ["u", "c", "-"]),
            (["u", "c", "-"], ["u", "c", "-"]),
        ];
        let mut state = SecurityState::default();
        let caller = caller(Protocol::Kafka, "u", "c");
        for (limit, (stored, owner)) in (1..).map(f64::from).zip(last_first) {
            state.quotas.insert(entity(stored), [(key, limit)].into());
            assert_eq!(
                of_client(&state, &caller, key),
                Some((entity(owner), limit))
            );
            assert_eq!(of_client(&state, &caller, QuotaKey::ConsumerByteRate), None);
        }
    }

    #[test]
    fn invalid_entities_keys_and_values_are_rejected() {
        use QuotaKey::{ConnectionCreationRate, MaxConnections, MqttMessageRate, ProducerByteRate};
        let cases = [
            (["u", "-", "-"], MqttMessageRate, 0.5, true),
            (["-", "-", "::1"], MaxConnections, 1.0, true),
            (["-", "-", "?"], ConnectionCreationRate, 5.0, true),
            (["-", "-", "-"], MqttMessageRate, 1.0, false),
            (["", "-", "-"], MqttMessageRate, 1.0, false),
            (["u", "-", "::1"], MaxConnections, 1.0, false),
            (["-", "-", "host"], MaxConnections, 1.0, false),
            (["-", "-", "::1"], ProducerByteRate, 1.0, false),
            (["u", "-", "-"], ConnectionCreationRate, 1.0, false),
            (["u", "-", "-"], ProducerByteRate, 1.5, false),
            (["u", "-", "-"], MqttMessageRate, 0.0, false),
            (["u", "-", "-"], MqttMessageRate, f64::NAN, false),
            (["u", "-", "-"], MqttMessageRate, f64::INFINITY, false),
        ];
        for (parts, key, value, is_valid) in cases {
            let entity = entity(parts);
            let value = Some(value);
            let change = QuotaChange { entity, key, value };
            assert_eq!(validate(&change).is_ok(), is_valid, "{change:?}");
        }
    }
}
