//! Bans of users, client ids and addresses.

use std::{sync::Arc, time::Duration};

use mainstem_broker_core::{
    Caller, Core, ErrorCode,
    rights::{MayAlterCluster, op},
};
use mainstem_metadata::{Command, security::SecurityState};

use crate::{AdminError, Audit, BanTarget, Subject, check_may_change};

/// The maximum length of a banned name, which is the most that MQTT allows in a user name or a
/// client id.
const NAME_BYTES_MAX: usize = 65_535;

/// One ban.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ban {
    pub target: BanTarget,
    /// The wall time in milliseconds at which the ban ends. `None` if the ban lasts until it is
    /// removed.
    pub until_ms: Option<i64>,
}

/// The cluster's bans. No ban applies to the bootstrap user, who must be able to lift bans.
#[derive(Clone)]
pub struct Bans {
    core: Arc<Core>,
    audit: Audit,
}

fn is_in_force(until_ms: Option<i64>, now_ms: i64) -> bool {
    until_ms.is_none_or(|until_ms| now_ms < until_ms)
}

fn names(state: &SecurityState, caller: &Caller, now_ms: i64) -> bool {
    if state.bans.is_empty() {
        return false;
    }
    let targets = [
        BanTarget::User(caller.principal.name().to_owned()),
        BanTarget::Client(caller.client_id.to_string()),
        BanTarget::Ip(caller.address.ip().to_canonical()),
    ];
    let mut bans = targets.iter().filter_map(|target| state.bans.get(target));
    bans.any(|until_ms| is_in_force(*until_ms, now_ms))
}

fn canonical(target: BanTarget) -> BanTarget {
    match target {
        BanTarget::Ip(address) => BanTarget::Ip(address.to_canonical()),
        named => named,
    }
}

// === impl Bans ===

impl Bans {
    pub(crate) fn new(core: &Arc<Core>, audit: &Audit) -> Self {
        Self {
            core: core.clone(),
            audit: audit.clone(),
        }
    }

    /// Whether the caller's user, client id or address is banned.
    pub fn is_banned(&self, caller: &Caller) -> bool {
        names(&self.core.image().security, caller, self.core.env.wall_ms())
            && caller.principal.name() != self.core.config.security.bootstrap_user
    }

    /// Whether the user `name` is banned.
    pub fn is_user_banned(&self, name: &str) -> bool {
        let image = self.core.image();
        let until_ms = image.security.bans.get(&BanTarget::User(name.to_owned()));
        until_ms.is_some_and(|until_ms| is_in_force(*until_ms, self.core.env.wall_ms()))
    }

    /// The ban that keeps `subject` out, if there is one.
    pub fn ban_of(&self, subject: &Subject) -> Option<BanTarget> {
        let name = subject.principal.name();
        if name == self.core.config.security.bootstrap_user {
            return None;
        }

        let image = self.core.image();
        let now_ms = self.core.env.wall_ms();
        let client_id = subject.client_id.as_deref();
        let targets = [
            Some(BanTarget::User(name.to_owned())),
            client_id.map(|id| BanTarget::Client(id.to_owned())),
            subject.host.map(BanTarget::Ip),
        ];
        targets.into_iter().flatten().find(|target| {
            let until_ms = image.security.bans.get(target);
            until_ms.is_some_and(|until_ms| is_in_force(*until_ms, now_ms))
        })
    }

    /// The bans in force.
    pub fn list(&self) -> Vec<Ban> {
        let image = self.core.image();
        let now_ms = self.core.env.wall_ms();
        image
            .security
            .bans
            .iter()
            .filter(|(_, until_ms)| is_in_force(**until_ms, now_ms))
            .map(|(target, until_ms)| Ban {
                target: target.clone(),
                until_ms: *until_ms,
            })
            .collect()
    }

    /// Bans `target` for `duration`, or until the ban is removed. A longer ban of the same target
    /// stays. Returns the ban that is in force.
    ///
    /// # Errors
    /// The name or the duration is invalid, or the caller may not change that user.
    pub async fn add(
        &self,
        caller: &Caller,
        target: BanTarget,
        duration: Option<Duration>,
    ) -> Result<Ban, AdminError> {
        let target = canonical(target);
        let permit = self.core.rights(caller).cluster(op::Alter)?;
        self.check(caller, &target)?;
        if duration.is_some_and(|duration| duration.is_zero()) {
            return Err(invalid("the duration of a ban must be above 0"));
        }

        let now_ms = self.core.env.wall_ms();
        let asked_until_ms = duration.map(|duration| {
            now_ms.saturating_add(i64::try_from(duration.as_millis()).unwrap_or(i64::MAX))
        });

        let command = Command::AlterBans {
            add: vec![(target.clone(), asked_until_ms)],
            remove: Vec::new(),
            now_ms,
        };
        self.commit(permit, command).await?;

        let limit = duration.map(|duration| format!(" for {} s", duration.as_secs()));
        let ban = format!("{target}{}", limit.unwrap_or_default());
        self.audit.changed(caller, "add-ban", &ban);

        let stored = self.core.image().security.bans.get(&target).copied();
        Ok(Ban {
            target,
            until_ms: stored.unwrap_or(asked_until_ms),
        })
    }

    /// Lifts a ban.
    ///
    /// # Errors
    /// There is no such ban, or the caller may not change that user.
    pub async fn remove(&self, caller: &Caller, target: BanTarget) -> Result<(), AdminError> {
        let target = canonical(target);
        let permit = self.core.rights(caller).cluster(op::Alter)?;
        self.check(caller, &target)?;
        // The ban may just have been added at another node.
        self.core.metadata.barrier().await?;
        let now_ms = self.core.env.wall_ms();
        let until_ms = self.core.image().security.bans.get(&target).copied();
        if !until_ms.is_some_and(|until_ms| is_in_force(until_ms, now_ms)) {
            let message = format!("{target} is not banned");
            return Err(AdminError::new(ErrorCode::ResourceNotFound, message));
        }
        let command = Command::AlterBans {
            add: Vec::new(),
            remove: vec![target.clone()],
            now_ms,
        };
        self.commit(permit, command).await?;
        self.audit.changed(caller, "remove-ban", &target);
        Ok(())
    }

    async fn commit(&self, _: MayAlterCluster, command: Command) -> Result<(), AdminError> {
        self.core.metadata.propose(command).await?;
        Ok(())
    }

    fn check(&self, caller: &Caller, target: &BanTarget) -> Result<(), AdminError> {
        let config = &self.core.config.security;
        match target {
            BanTarget::User(name) | BanTarget::Client(name)
                if !(1..=NAME_BYTES_MAX).contains(&name.len()) =>
            {
                Err(invalid(format!(
                    "a banned name has 1 to {NAME_BYTES_MAX} bytes"
                )))
            }
            BanTarget::User(name) => {
                check_may_change(config, &self.audit, caller, name)?;
                if *name == config.bootstrap_user {
                    Err(invalid("the bootstrap user cannot be banned"))
                } else {
                    Ok(())
                }
            }
            BanTarget::Client(_) | BanTarget::Ip(_) => Ok(()),
        }
    }
}

fn invalid(message: impl Into<String>) -> AdminError {
    AdminError::new(ErrorCode::InvalidRequest, message)
}

#[cfg(test)]
mod tests {
    use mainstem_broker_core::{Principal, Protocol};

    use super::*;

    #[test]
    fn a_ban_names_a_user_a_client_or_an_address_until_it_ends() {
        let address = "[::ffff:10.0.0.1]:5".parse().unwrap();
        let caller = Caller {
            principal: Principal::user("ann"),
            ..Caller::anonymous(Protocol::Mqtt, address, "pump")
        };
        let cases = [
            (BanTarget::User("ann".into()), true),
            (BanTarget::Client("pump".into()), true),
            (BanTarget::Ip([10, 0, 0, 1].into()), true),
            (BanTarget::User("pump".into()), false),
            (BanTarget::Client("ann".into()), false),
        ];
        for (target, is_named) in cases {
            let mut state = SecurityState::default();
            state.bans.insert(target, Some(100));
            assert_eq!(names(&state, &caller, 99), is_named);
            assert!(!names(&state, &caller, 100));
        }
    }
}
