//! The route that lists the names whose certificates are revoked.

use mainstem_admin_types::certificates::RevokedName;

use crate::{
    call::Call,
    reply::{Reply, as_json},
};

pub(crate) async fn revoked(call: Call) -> Reply {
    call.security()?;
    let image = call.admin().node()?.metadata.image();

    call.blocking(move || {
        let names = image.security.revoked_names.iter().map(|name| RevokedName {
            name: name.clone(),
            reissued: image.security.reissued_to(name).count(),
        });
        as_json(&Vec::from_iter(names))
    })
    .await
}
