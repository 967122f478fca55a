//! The routes that describe devices.

use mainstem_admin_types::{
    common::Error,
    mqtt::{
        Device, Selection,
        device::{Described, Rights},
        requests::{DevicesQuery, PresenceQuery},
    },
    security::Rule,
};
use mainstem_broker::{
    Principal,
    security::{AclFilter, Permission, Security},
};
use serde::Deserialize;

use crate::{
    call::Call,
    query::{paging, parsed},
    reply::{Reply, add_unreachable, as_json},
};

/// The maximum number of ACLs that are listed.
const ACLS_LISTED_MAX: usize = 200;

fn rights(security: &Security, device: &Device, allow_without_acl: bool) -> Option<Rights> {
    let named = |name: &str| Principal(format!("User:{name}").into());
    let user = device.session.as_ref()?.user.as_deref();
    let principal = user.map_or_else(Principal::anonymous, named);
    let authorizer = security.authorizer();

    let stored = security.users().roles_of(principal.name(), None);
    let mut roles = if device.by_service {
        Vec::new()
    } else {
        stored.held
    };
    roles.extend(
        device
            .login_rights
            .iter()
            .flat_map(|rights| rights.roles.clone()),
    );
    roles.sort_unstable();
    roles.dedup();

    let super_user = authorizer.is_super_user(&principal);
    let acls: Vec<_> = if super_user {
        Vec::new()
    } else {
        let of_roles = roles.iter().map(|role| format!("Role:{role}"));
        let denies_of_former_roles = stored
            .former
            .iter()
            .filter(|role| !roles.contains(role))
            .map(|role| AclFilter {
                principal: Some(format!("Role:{role}")),
                permission: Some(Permission::Deny),
                ..AclFilter::default()
            });
        std::iter::once(principal.to_string())
            .chain(of_roles)
            .chain(["User:*".to_owned()])
            .map(|holder| AclFilter {
                principal: Some(holder),
                ..AclFilter::default()
            })
            .chain(denies_of_former_roles)
            .flat_map(|filter| authorizer.acls(&filter))
            .collect()
    };

    let listed = acls.iter().take(ACLS_LISTED_MAX);
    Some(Rights {
        principal: principal.to_string(),
        super_user,
        allow_without_acl,
        roles,
        acl_count: acls.len(),
        acls: listed.map(|acl| Rule::from(&**acl)).collect(),
    })
}

pub(crate) async fn fleet(call: Call) -> Reply {
    let mqtt = call.mqtt()?;
    Ok(as_json(&mqtt.admin().fleet().await))
}

/// The parameters of the list of devices, which may name an address.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct WithAddress {
    #[serde(flatten)]
    query: DevicesQuery,
    address: Option<String>,
}

pub(crate) async fn list(mut call: Call) -> Reply {
    let WithAddress { query, address } = call.parameters().await?;
    let selection = Selection {
        prefix: query.prefix.unwrap_or_default(),
        search: query.search.unwrap_or_default().into(),
        user: query.user,
        online: parsed("online", query.online)?,
    };
    let only_waiting = parsed("waiting", query.waiting)?.unwrap_or(false);
    let paging = paging(query.limit, query.cursor)?;
    let mqtt = call.mqtt()?;
    let admin = mqtt.admin();
    let page = match &address {
        Some(address) => admin.devices_at(&call.caller, address, selection, only_waiting, &paging),
        None => admin.devices(&call.caller, selection, only_waiting, &paging),
    };
    Ok(as_json(&page.await?))
}

/// The parameters of `/mqtt/device`.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct DeviceQuery {
    client_id: String,
    missing: Option<String>,
}

pub(crate) async fn show(mut call: Call) -> Reply {
    let DeviceQuery { client_id, missing } = call.parameters().await?;
    let explains_missing = parsed("missing", missing)?.unwrap_or(false);
    let mqtt = call.mqtt()?;

    let (device, diagnosed) = tokio::join!(
        mqtt.admin().device(&call.caller, &client_id),
        mqtt.admin().diagnosis(&call.caller, &client_id),
    );
    let (diagnosis, unreachable) = diagnosed?;

    let has_lost_its_node = diagnosis
        .disconnects
        .first()
        .is_some_and(|end| end.reason == "node_lost");
    let mut device = match device {
        // Scripts test for a device by the status, which a failed login must not change.
        found if !explains_missing => found?,
        // The client id is known only from a rejection or from presence.
        Err(Error::NotFound(_)) if diagnosis.verdict.is_some() => Device::default(),
        // Any other device may be online at the node that does not answer.
        Err(Error::Unavailable(_)) if has_lost_its_node => Device::default(),
        found => found?,
    };
    add_unreachable(&mut device.unreachable, unreachable);

    let node = call.admin().node()?;
    let is_open = node.config.security.mqtt_allow_without_acl;
    // The users must be loaded, or their roles would be missing.
    let rights = node
        .security
        .as_ref()
        .filter(|security| security.users().check_held().is_ok())
        .and_then(|security| rights(security, &device, is_open));

    Ok(as_json(&Described {
        client_id,
        diagnosis,
        device,
        rights,
        has_presence: node.metadata.image().presence_topic().is_some(),
    }))
}

pub(crate) async fn presence(mut call: Call) -> Reply {
    let PresenceQuery { client } = call.parameters().await?;
    let mqtt = call.mqtt()?;
    let record = mqtt.admin().presence(&call.caller, &client).await?;
    Ok(as_json(&record))
}
