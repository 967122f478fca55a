//! Applies the commands that add and remove gateways. Gateways are fenced and drained by the same
//! commands as brokers.

use mainstem_record::{Incarnation, Member};
use uuid::Uuid;

use super::{
    brokers::{check_addresses, check_incarnation},
    mount_points,
};
use crate::{
    FeatureLevel,
    command::{Applied, ApplyError, NewGateway},
    image::{Broker, Image, Roles},
};

/// Runs `change`, and increments [`Image::gateway_generation`] if the set of live gateways has
/// changed.
pub(super) fn counting_changes<T>(image: &mut Image, change: impl FnOnce(&mut Image) -> T) -> T {
    let live = |image: &Image| -> Vec<Member> {
        let gateways = image.live_gateways();
        gateways
            .map(|gateway| Member::new(gateway.id, gateway.incarnation))
            .collect()
    };
    let before = live(image);
    let result = change(image);
    if image.feature_level >= FeatureLevel::V3 && live(image) != before {
        image.gateway_generation += 1;
    }
    result
}

/// Applies [`crate::Command::RegisterGateway`].
pub(super) fn register(
    image: &mut Image,
    gateway: &NewGateway,
    resume: Option<Incarnation>,
) -> Result<Applied, ApplyError> {
    let id = gateway.id;
    check_addresses(id, &gateway.listeners, gateway.peer.as_deref())?;

    let incarnation = match (image.brokers.get(&id), resume) {
        (Some(known), _) if !known.roles.gateway => {
            return Err(ApplyError::RoleConflict { node: id });
        }
        (Some(known), _) if known.directory_id == gateway.directory_id => {
            let incarnation = known.incarnation;
            return Ok(Applied::Registered { incarnation });
        }
        (Some(known), Some(_)) => {
            let current = Some(known.incarnation);
            return Err(ApplyError::StaleIncarnation { current });
        }
        (None, Some(resumed)) => resumed,
        (known, None) => {
            let last = known.map_or(0, |known| known.incarnation.0);
            Incarnation(last.max(image.incarnation_floor).saturating_add(1))
        }
    };

    let entry = Broker {
        id,
        incarnation,
        directory_id: gateway.directory_id,
        listeners: gateway.listeners.clone(),
        peer: gateway.peer.clone(),
        roles: Roles::GATEWAY,
        fenced: false,
        draining: false,
        lost: false,
        request: Uuid::nil(),
        decommissioning: false,
        removed: false,
        attributes: Default::default(),
        disk: Default::default(),
        held_topics: Default::default(),
        holds_quiet: false,
        sideline: None,
    };
    image.brokers.insert(id, entry);
    Ok(Applied::Registered { incarnation })
}

/// Applies [`crate::Command::RemoveGateway`].
pub(super) fn remove(image: &mut Image, member: Member) -> Result<Applied, ApplyError> {
    let node = member.broker;
    if !check_incarnation(image, member)?.roles.gateway {
        return Err(ApplyError::RoleConflict { node });
    }
    image.brokers.remove(&node);
    image.per_broker_configs.remove(&node);
    mount_points::forget_former_gateways(image);
    image.incarnation_floor = image.incarnation_floor.max(member.incarnation.0);
    Ok(Applied::BrokerChanged)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mainstem_record::BrokerId;

    use super::*;
    use crate::{Command, apply, snapshot};

    const ID: BrokerId = BrokerId(7);

    fn gateway(process: u128, resume: Option<u64>) -> Command {
        let gateway = NewGateway {
            id: ID,
            directory_id: Uuid::from_u128(process),
            listeners: BTreeMap::new(),
            peer: None,
        };
        let resume = resume.map(Incarnation);
        Command::RegisterGateway { gateway, resume }
    }

    fn broker(expected: Option<u64>) -> Command {
        Command::RegisterBroker {
            broker: ID,
            directory_id: Uuid::from_u128(99),
            expected: expected.map(Incarnation),
            listeners: BTreeMap::new(),
            peer: None,
            roles: Roles::default(),
            intact: None,
            directory_life: None,
            request: Uuid::nil(),
        }
    }

    fn removal(incarnation: u64) -> Command {
        let member = Member::new(ID, Incarnation(incarnation));
        Command::RemoveGateway { member }
    }

    /// Applies it to the image as a snapshot restores it.
    fn run(image: &mut Image, command: &Command) -> Result<Option<u64>, ApplyError> {
        *image = snapshot::decode(&snapshot::encode(image).expect("encode")).expect("decode");
        apply(image, 1, command).map(|applied| match applied {
            Applied::Registered { incarnation } => Some(incarnation.0),
            _ => None,
        })
    }

    #[test]
    fn no_two_processes_get_the_same_incarnation() {
        let image = &mut Image::default();
        assert_eq!(run(image, &gateway(1, None)), Ok(Some(1)));
        assert_eq!(run(image, &gateway(1, None)), Ok(Some(1)));
        assert_eq!(run(image, &gateway(2, None)), Ok(Some(2)));
        assert!(run(image, &removal(1)).is_err());
        assert_eq!(run(image, &removal(2)), Ok(None));
        assert!(image.brokers.is_empty());
        assert_eq!(run(image, &gateway(3, None)), Ok(Some(3)));
        assert_eq!(run(image, &removal(3)), Ok(None));
        assert_eq!(run(image, &broker(None)), Ok(Some(4)));
    }

    #[test]
    fn a_removed_gateway_resumes_unless_its_id_is_taken() {
        let image = &mut Image::default();
        assert_eq!(run(image, &gateway(1, None)), Ok(Some(1)));
        assert_eq!(run(image, &removal(1)), Ok(None));
        assert_eq!(run(image, &gateway(1, Some(1))), Ok(Some(1)));
        assert_eq!(image.live_gateways().count(), 1);
        assert_eq!(run(image, &gateway(2, None)), Ok(Some(2)));
        let current = Some(Incarnation(2));
        let stale = Err(ApplyError::StaleIncarnation { current });
        assert_eq!(run(image, &gateway(1, Some(1))), stale);
    }

    #[test]
    fn each_change_of_the_live_gateways_is_a_generation() {
        let member = Member::new(ID, Incarnation(1));
        let steps = [
            (gateway(1, None), 1),
            (gateway(1, None), 1),
            (Command::FenceBroker { member }, 2),
            (Command::UnfenceBroker { member }, 3),
            (removal(1), 4_u64),
        ];
        for (feature_level, counts) in [(FeatureLevel::V2, 0), (FeatureLevel::V3, 1_u64)] {
            let image = &mut Image {
                feature_level,
                ..Image::default()
            };
            for (command, generation) in &steps {
                run(image, command).expect("applied");
                assert_eq!(image.gateway_generation, *generation * counts);
            }
        }
    }

    #[test]
    fn a_node_id_keeps_its_role() {
        let conflict = Err(ApplyError::RoleConflict { node: ID });
        let image = &mut Image::default();
        assert_eq!(run(image, &gateway(1, None)), Ok(Some(1)));
        assert_eq!(run(image, &broker(Some(1))), conflict);
        let member = Member::new(ID, Incarnation(1));
        assert_eq!(run(image, &Command::FenceBroker { member }), Ok(None));
        assert_eq!(image.live_gateways().count(), 0);
        assert_eq!(run(image, &Command::DeclareLost { member }), conflict);
        let image = &mut Image::default();
        assert_eq!(run(image, &broker(None)), Ok(Some(1)));
        assert_eq!(run(image, &gateway(1, None)), conflict);
        assert_eq!(run(image, &removal(1)), conflict);
    }
}
