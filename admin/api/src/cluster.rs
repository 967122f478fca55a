//! The routes that drain and remove nodes.

use mainstem_admin_types::cluster::{Drain, NodeQuery, Remove};
use mainstem_record::BrokerId;

use super::{
    call::{BODY_BYTES_MAX, Call},
    reply::{Rejection, Reply, as_json},
};

async fn status_of(call: &Call, node: i32) -> Reply {
    let core = call.admin().node()?.core.clone();
    let status = core.cluster_admin.drain_status(BrokerId(node)).await;
    Ok(as_json(&status?))
}

pub(super) async fn status(mut call: Call) -> Reply {
    let NodeQuery { node } = call.parameters().await?;
    let invalid = |_| Rejection::Invalid("invalid query: node must be a number".to_owned());
    let node = node.parse().map_err(invalid)?;
    status_of(&call, node).await
}

pub(super) async fn drain(mut call: Call) -> Reply {
    let Drain { node, cancel } = call.json(BODY_BYTES_MAX).await?;
    let core = call.admin().node()?.core.clone();
    core.cluster_admin
        .set_draining(BrokerId(node), !cancel)
        .await?;
    let operation = if cancel { "cancel-drain" } else { "drain" };
    call.audit(operation, &format!("node {node}"));
    status_of(&call, node).await
}

pub(super) async fn remove(mut call: Call) -> Reply {
    let asked: Remove = call.json(BODY_BYTES_MAX).await?;
    let core = call.admin().node()?.core.clone();
    let node = BrokerId(asked.node);
    if asked.validate_only {
        core.cluster_admin.check_removal(node).await?;
    } else {
        core.cluster_admin.remove_node(node, asked.force).await?;
        call.audit("remove", &format!("node {node}"));
    }
    status_of(&call, asked.node).await
}
