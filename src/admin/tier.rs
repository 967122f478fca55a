//! The routes under `/tier`.

use mainstem_broker::tier_status;

use super::{
    call::Call,
    reply::{Reply, as_json},
};

pub(super) fn status(call: &Call) -> Reply {
    let image = call.admin().node()?.core.image();
    Ok(as_json(&tier_status(&image)))
}
