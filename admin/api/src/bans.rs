//! The routes under `/bans`.

use std::time::Duration;

use mainstem_admin_types::security::{self as api, AddBan, BanKind, RemoveBan};
use mainstem_broker::security::{Ban, BanTarget};

use super::{
    call::{BODY_BYTES_MAX, Call},
    reply::{Rejection, Reply, as_json},
    slips,
};

pub(super) fn list(call: &Call) -> Reply {
    let now_ms = call.admin().node()?.core.env.wall_ms();
    let bans: Vec<_> = call
        .security()?
        .bans()
        .list()
        .into_iter()
        .map(|ban| shown(ban, now_ms))
        .collect();
    Ok(as_json(&bans))
}

pub(super) async fn add(mut call: Call) -> Reply {
    let security = call.security()?;
    let body: AddBan = call.json(BODY_BYTES_MAX).await?;
    let target = body.kind.target(&body.value).map_err(Rejection::Invalid)?;
    slips::check(&call, Vec::from_iter(slips::in_ban(&target))).await?;

    let seconds = body.seconds.map(|seconds| u64::from(seconds.get()));
    let duration = seconds.map(Duration::from_secs);
    let ban = security.bans().add(&call.caller, target, duration).await?;
    Ok(as_json(&shown(
        ban,
        call.admin().node()?.core.env.wall_ms(),
    )))
}

pub(super) async fn remove(mut call: Call) -> Reply {
    let security = call.security()?;
    let body: RemoveBan = call.json(BODY_BYTES_MAX).await?;
    let target = body.kind.target(&body.value).map_err(Rejection::Invalid)?;
    security.bans().remove(&call.caller, target).await?;
    Ok(as_json(&body))
}

fn shown(ban: Ban, now_ms: i64) -> api::Ban {
    let (kind, value) = match ban.target {
        BanTarget::User(name) => (BanKind::User, name),
        BanTarget::Client(id) => (BanKind::Client, id),
        BanTarget::Ip(address) => (BanKind::Ip, address.to_string()),
    };
    let ms_left = |until_ms: i64| u64::try_from(until_ms.saturating_sub(now_ms)).unwrap_or(0);
    api::Ban {
        kind,
        value,
        until_ms: ban.until_ms,
        seconds_left: ban.until_ms.map(|until| ms_left(until).div_ceil(1000)),
    }
}
