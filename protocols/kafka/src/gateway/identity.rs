//! Below feature level 3, the opening of a channel carries only the user's name, which could by now
//! belong to another user.
//!
//! The broker binds the channel to the user that has the name. The gateway then confirms that the
//! client's user still exists. That proves that both mean the same user, and not a removed user and
//! a successor.

use std::time::Duration;

use mainstem_broker_kafka::{
    Caller, Channel, FeatureLevel,
    security::{UserId, Users},
};
use tokio::io::AsyncWriteExt;

use super::upstream::receive;
use crate::context::Context;

/// The longest wait of each end for the current users. Long enough for a failover of the users'
/// topic.
const WAIT_MAX: Duration = Duration::from_secs(10);
/// An ApiVersions v0 frame without a client id. A broker answers only after binding the channel.
const PROBE: [u8; 14] = [0, 0, 0, 10, 0, 18, 0, 0, 0, 0, 0, 0, 0, 0];

/// The stored users, or `None` if the caller's rights cannot depend on a stored user.
fn users_for<'a>(context: &'a Context, caller: &Caller) -> Option<&'a Users> {
    let security = context.broker.security()?;
    let principal = &caller.principal;
    let is_exempt = principal.is_anonymous() || security.authorizer().is_super_user(principal);
    (!is_exempt).then(|| security.users())
}

/// At the broker, binds a channel's caller to the current user of that name. Returns whether the
/// channel may be served.
pub(crate) async fn bind(context: &Context, caller: &mut Caller) -> bool {
    let Some(users) = users_for(context, caller) else {
        return true;
    };
    let caught_up = context.env.timeout(WAIT_MAX, users.catch_up()).await;
    caller.user_id = users.id_of(caller.principal.name()).map(|id| id.0);
    caught_up.is_ok()
}

/// At the gateway, confirms the user of a channel that was opened at `level`. Returns whether the
/// channel may be used.
pub(super) async fn confirm(
    context: &Context,
    caller: &Caller,
    level: FeatureLevel,
    mut channel: &Channel,
) -> bool {
    if level >= FeatureLevel::V3 {
        return true;
    }
    let Some((users, id)) = users_for(context, caller).zip(caller.user_id) else {
        return true;
    };

    let is_present = async {
        channel.write_all(&PROBE).await.ok()?;
        receive(channel).await?;
        users.catch_up().await;
        Some(!users.is_removed(caller.principal.name(), UserId(id)))
    };
    let is_present = context.env.timeout(WAIT_MAX, is_present).await;
    matches!(is_present, Ok(Some(true)))
}
