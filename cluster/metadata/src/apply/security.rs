//! Applies the commands that change ACLs, quotas, bans and revocations.

use std::{collections::BTreeMap, sync::Arc};

use crate::{
    FeatureLevel,
    command::{Applied, ApplyError},
    image::Image,
    security::{Acl, BanTarget, QuotaChange, Reissued, SecurityState},
};

/// The maximum number of ACLs in the cluster.
pub const ACLS_MAX: usize = 100_000;
/// The maximum number of entities that have a quota.
pub const QUOTA_ENTITIES_MAX: usize = 100_000;
/// The maximum number of bans in the cluster.
pub const BANS_MAX: usize = 100_000;
/// The maximum number of revoked names, and also of the certificates that are recorded for them.
const REVOCATIONS_MAX: usize = 100_000;

pub(super) fn enable(image: &mut Image) -> Result<Applied, ApplyError> {
    change(image, |state| state.was_enabled = true)
}

pub(super) fn alter_acls(
    image: &mut Image,
    add: &[Arc<Acl>],
    remove: &[Arc<Acl>],
) -> Result<Applied, ApplyError> {
    change(image, |state| {
        for acl in remove {
            state.acls.remove(acl);
        }
        state.acls.extend(add.iter().cloned());
    })
}

pub(super) fn alter_quotas(
    image: &mut Image,
    changes: &[QuotaChange],
) -> Result<Applied, ApplyError> {
    change(image, |state| {
        for QuotaChange { entity, key, value } in changes {
            let mut limits: BTreeMap<_, _> = state.quotas.remove(entity).unwrap_or_default();
            match value {
                Some(value) => limits.insert(*key, *value),
                None => limits.remove(key),
            };
            if !limits.is_empty() {
                state.quotas.insert(entity.clone(), limits);
            }
        }
    })
}

/// Applies `AlterBans`. From feature level 8 on, an added ban never replaces a longer one.
pub(super) fn alter_bans(
    image: &mut Image,
    add: &[(BanTarget, Option<i64>)],
    remove: &[BanTarget],
    now_ms: i64,
) -> Result<Applied, ApplyError> {
    let mut add = add.to_vec();
    if image.feature_level >= FeatureLevel::V8 {
        add.retain(|(target, until_ms)| {
            remove.contains(target) || !image.security.is_banned_until(target, *until_ms)
        });
    }
    replace_bans(image, &add, remove, now_ms)
}

/// Drops the bans that have ended or are in `remove`, and stores each of `add` with exactly its end.
pub(super) fn replace_bans(
    image: &mut Image,
    add: &[(BanTarget, Option<i64>)],
    remove: &[BanTarget],
    now_ms: i64,
) -> Result<Applied, ApplyError> {
    let mut index = image.reverse_index.clone();
    let applied = change(image, |state| {
        for target in index.ended_bans(now_ms).iter().chain(remove) {
            index.replace_ban(target, state.bans.remove(target).flatten(), None);
        }
        for (target, until_ms) in add {
            let old_ms = state.bans.insert(target.clone(), *until_ms).flatten();
            index.replace_ban(target, old_ms, *until_ms);
        }
    })?;
    image.reverse_index = index;
    Ok(applied)
}

pub(super) fn alter_revocations(
    image: &mut Image,
    revoke: &[String],
    record: &[Reissued],
) -> Result<Applied, ApplyError> {
    change(image, |state| {
        for name in revoke {
            state.revoked_names.insert(name.clone());
            for earlier in Vec::from_iter(state.reissued_to(name).cloned()) {
                state.reissued.remove(&earlier);
            }
        }
        state.reissued.extend(record.iter().cloned());
    })
}

/// Applies `edit` to a cheap copy of the security state, and keeps the copy if it is within the
/// limits.
fn change(image: &mut Image, edit: impl FnOnce(&mut SecurityState)) -> Result<Applied, ApplyError> {
    let mut state = image.security.clone();
    edit(&mut state);
    let counts = [
        ("ACLs", state.acls.len(), ACLS_MAX),
        ("quota entities", state.quotas.len(), QUOTA_ENTITIES_MAX),
        ("bans", state.bans.len(), BANS_MAX),
        ("revoked names", state.revoked_names.len(), REVOCATIONS_MAX),
        (
            "recorded certificates",
            state.reissued.len(),
            REVOCATIONS_MAX,
        ),
    ];
    if let Some((what, _, limit)) = counts.into_iter().find(|(_, count, limit)| count > limit) {
        let what = what.to_owned();
        return Err(ApplyError::SecurityLimit { what, limit });
    }
    state.version = image.version;
    image.security = state;
    Ok(Applied::SecurityAltered)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Command, apply,
        security::{EntityName, Operation, PatternType, Permission},
        security::{QuotaEntity, QuotaKey, ResourceType},
        snapshot,
    };

    fn acl(number: usize) -> Arc<Acl> {
        Arc::new(Acl {
            principal: format!("User:u{number}"),
            resource: ResourceType::Topic,
            name: "t".to_owned(),
            pattern: PatternType::Literal,
            host: "*".to_owned(),
            operation: Operation::Read,
            permission: Permission::Allow,
        })
    }

    fn add_acls(numbers: std::ops::Range<usize>) -> Command {
        let (add, remove) = (numbers.map(acl).collect(), Vec::new());
        Command::AlterAcls { add, remove }
    }

    fn ban(name: &str, until_ms: Option<i64>, now_ms: i64) -> Command {
        Command::AlterBans {
            add: vec![(BanTarget::User(name.to_owned()), until_ms)],
            remove: Vec::new(),
            now_ms,
        }
    }

    fn quota(value: Option<f64>) -> Command {
        let entity = QuotaEntity {
            user: Some(EntityName::Default),
            ..QuotaEntity::default()
        };
        let key = QuotaKey::MqttMessageRate;
        let changes = vec![QuotaChange { entity, key, value }];
        Command::AlterQuotas { changes }
    }

    #[test]
    fn a_snapshot_keeps_acls_quotas_and_bans() {
        let mut image = Image {
            feature_level: FeatureLevel::V2,
            ..Image::default()
        };
        let enable = Command::EnableSecurity;
        for command in [enable, add_acls(0..3), quota(Some(0.5)), ban("a", None, 0)] {
            assert_eq!(command.feature_level(), FeatureLevel::V2);
            apply(&mut image, 7, &command).unwrap();
        }
        let bytes = snapshot::encode(&image).unwrap();
        assert_eq!(snapshot::decode(&bytes).unwrap(), image);
    }

    #[test]
    fn a_revocation_forgets_the_certificates_of_its_name_only_and_outlasts_a_snapshot() {
        let reissued = |name: &str| Reissued {
            name: name.to_owned(),
            fingerprint: "x".to_owned(),
        };
        let alter = |revoke: &[&str], record: &[&str]| Command::AlterRevocations {
            revoke: revoke.iter().map(|name| (*name).to_owned()).collect(),
            record: record.iter().copied().map(reissued).collect(),
        };
        let mut image = Image {
            feature_level: FeatureLevel::V6,
            ..Image::default()
        };
        let all = ["a", "b", "b2"];
        for command in [alter(&all, &all), alter(&["b"], &[])] {
            assert_eq!(command.feature_level(), FeatureLevel::V6);
            apply(&mut image, 1, &command).unwrap();
        }
        assert!(image.security.revoked_names.iter().eq(all));
        let left = ["a", "b2"].map(reissued);
        assert!(image.security.reissued.iter().eq(&left));
        let bytes = snapshot::encode(&image).unwrap();
        assert_eq!(snapshot::decode(&bytes).unwrap(), image);
    }

    #[test]
    fn acls_beyond_the_limit_are_rejected_whole() {
        let mut image = Image::default();
        apply(&mut image, 1, &add_acls(0..ACLS_MAX - 1)).unwrap();
        let two = add_acls(ACLS_MAX..ACLS_MAX + 2);
        assert!(apply(&mut image, 2, &two).is_err());
        assert_eq!(image.security.acls.len(), ACLS_MAX - 1);
    }

    #[test]
    fn only_the_last_end_of_a_ban_counts_also_after_a_snapshot() {
        let mut image = Image {
            feature_level: FeatureLevel::V2,
            ..Image::default()
        };
        for (name, until_ms) in [("a", 5), ("b", 5), ("c", 50), ("a", 50), ("c", 5)] {
            apply(&mut image, 1, &ban(name, Some(until_ms), 0)).unwrap();
        }
        apply(&mut image, 2, &ban("b", None, 0)).unwrap();
        let mut read = snapshot::decode(&snapshot::encode(&image).unwrap()).unwrap();
        assert_eq!(read, image);
        apply(&mut read, 3, &ban("d", None, 10)).unwrap();
        let left = ["a", "b", "d"].map(|name| BanTarget::User(name.to_owned()));
        assert!(read.security.bans.keys().eq(&left));
    }

    #[test]
    fn from_level_8_on_an_added_ban_only_lengthens_the_stored_one() {
        let mut image = Image {
            feature_level: FeatureLevel::V8,
            ..Image::default()
        };
        let target = BanTarget::User("a".to_owned());
        for (added, stored) in [
            (Some(50), Some(50)),
            (Some(5), Some(50)),
            (Some(70), Some(70)),
            (None, None),
            (Some(90), None),
        ] {
            apply(&mut image, 1, &ban("a", added, 0)).unwrap();
            assert_eq!(image.security.bans.get(&target), Some(&stored));
        }
    }

    #[test]
    fn expired_bans_and_entities_without_quotas_are_forgotten() {
        let mut image = Image::default();
        let (expiring, later) = (ban("a", Some(5), 0), ban("b", None, 5));
        for command in [expiring, later, quota(Some(1.0)), quota(None)] {
            apply(&mut image, 1, &command).unwrap();
        }
        let banned: Vec<_> = image.security.bans.keys().collect();
        assert_eq!(banned, [&BanTarget::User("b".to_owned())]);
        assert!(image.security.quotas.is_empty());
    }
}
