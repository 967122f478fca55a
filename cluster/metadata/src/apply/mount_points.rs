//! Applies the commands that record a node's mount points.

use std::collections::BTreeSet;

use mainstem_record::{BrokerId, Member};

use super::brokers::check_incarnation;
use crate::{
    command::{Applied, ApplyError},
    image::Image,
};

/// Applies [`crate::Command::SetMountPoints`].
pub(super) fn set(
    image: &mut Image,
    member: Member,
    templates: &BTreeSet<String>,
) -> Result<Applied, ApplyError> {
    check_incarnation(image, member)?;

    image.mount_points.insert(member.broker, templates.clone());
    forget_former_gateways(image);
    Ok(Applied::BrokerChanged)
}

/// Applies [`crate::Command::AddHeardMountPoints`].
pub(super) fn add_heard(
    image: &mut Image,
    node: BrokerId,
    templates: &BTreeSet<String>,
) -> Applied {
    if !image.mount_points.contains_key(&node) {
        image.mount_points.insert(node, templates.clone());
        forget_former_gateways(image);
    }
    Applied::BrokerChanged
}

/// Drops the entry of each gateway that has left, if present nodes have all its mount points.
///
/// A gateway leaves the cluster when it stops. If its mount points stopped counting, an outage of
/// the gateways would lift the limits of their devices' tokens.
pub(super) fn forget_former_gateways(image: &mut Image) {
    let present: BTreeSet<&String> = image
        .brokers
        .values()
        .filter(|node| node.roles.serves_clients() && !node.removed)
        .filter_map(|node| image.mount_points.get(&node.id))
        .flatten()
        .collect();

    let mut forgotten = Vec::new();
    for (node, templates) in &image.mount_points {
        let has_left = !image.brokers.contains_key(node);
        if has_left && templates.iter().all(|template| present.contains(template)) {
            forgotten.push(*node);
        }
    }

    for node in forgotten {
        image.mount_points.remove(&node);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use mainstem_record::Incarnation;
    use uuid::Uuid;

    use super::*;
    use crate::{Command, NewGateway, apply, snapshot};

    /// Applies a command, and restores the image from a snapshot.
    fn run(image: &mut Image, command: &Command) -> Result<Applied, ApplyError> {
        let result = apply(image, 1, command);
        *image = snapshot::decode(&snapshot::encode(image).expect("encode")).expect("decode");
        result
    }

    fn setting(member: Member, templates: &[&str]) -> Command {
        let templates = templates.iter().map(|text| (*text).to_owned()).collect();
        Command::SetMountPoints { member, templates }
    }

    fn start_gateway(image: &mut Image, id: i32, templates: &[&str]) {
        let gateway = NewGateway {
            id: BrokerId(id),
            directory_id: Uuid::from_u128(1),
            listeners: BTreeMap::new(),
            peer: None,
        };
        let resume = None;
        run(image, &Command::RegisterGateway { gateway, resume }).expect("register");

        let member = image.member(BrokerId(id)).expect("registered");
        run(image, &setting(member, templates)).expect("set");
    }

    fn stop_gateway(image: &mut Image, id: i32) {
        let member = image.member(BrokerId(id)).expect("registered");
        run(image, &Command::RemoveGateway { member }).expect("remove");
    }

    fn recorded_nodes(image: &Image) -> Vec<i32> {
        image.mount_points.keys().map(|node| node.0).collect()
    }

    #[test]
    fn only_the_last_gateway_with_each_mount_point_outlasts_its_stop() {
        let image = &mut Image::default();
        start_gateway(image, 1, &["fleet/%u/"]);
        start_gateway(image, 2, &["fleet/%u/"]);
        start_gateway(image, 3, &[]);

        stop_gateway(image, 1);
        assert_eq!(recorded_nodes(image), [2, 3]);
        stop_gateway(image, 2);
        stop_gateway(image, 3);
        assert_eq!(recorded_nodes(image), [2]);

        start_gateway(image, 4, &[]);
        assert_eq!(recorded_nodes(image), [2, 4]);
        start_gateway(image, 5, &["plant/%u/"]);
        assert_eq!(recorded_nodes(image), [2, 4, 5]);
        start_gateway(image, 6, &["fleet/%u/"]);
        assert_eq!(recorded_nodes(image), [4, 5, 6]);
    }

    #[test]
    fn hearsay_fills_a_gap_and_replaces_no_record() {
        let image = &mut Image::default();
        start_gateway(image, 1, &[]);

        for node in [BrokerId(1), BrokerId(2)] {
            let templates = BTreeSet::from(["fleet/%u/".to_owned()]);
            run(image, &Command::AddHeardMountPoints { node, templates }).expect("add");
        }

        let counts: Vec<_> = image.mount_points.values().map(BTreeSet::len).collect();
        assert_eq!(counts, [0, 1]);
    }

    #[test]
    fn a_gateway_that_returns_without_a_mount_point_ends_it() {
        let image = &mut Image::default();
        start_gateway(image, 1, &["fleet/%u/"]);
        stop_gateway(image, 1);

        start_gateway(image, 1, &[]);
        stop_gateway(image, 1);
        assert!(image.mount_points.is_empty());
    }

    #[test]
    fn a_former_incarnation_changes_nothing() {
        let image = &mut Image::default();
        start_gateway(image, 1, &[]);
        stop_gateway(image, 1);
        start_gateway(image, 1, &["fleet/%u/"]);

        let former = Member::new(BrokerId(1), Incarnation(1));
        assert!(run(image, &setting(former, &[])).is_err());
        assert_eq!(image.mount_points[&BrokerId(1)].len(), 1);
    }
}
