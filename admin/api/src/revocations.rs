//! The routes that revoke the certificates of a name, and that record a replacement.

use base64::{Engine as _, engine::general_purpose::STANDARD};
use mainstem_admin_types::certificates::{
    CertificateRecorded, CertificatesRevoked, RecordCertificate, RevokeCertificates,
};
use mainstem_broker::Caller;
use mainstem_net::PrincipalMapper;

use super::{
    Started,
    call::{BODY_BYTES_MAX, Call},
    certificate_users, comparison,
    reply::{Rejection, Reply, as_json},
};

/// The maximum size of a body with one certificate.
const CERTIFICATE_BODY_BYTES_MAX: usize = 64 << 10;

pub(super) async fn revoke(mut call: Call) -> Reply {
    let security = call.security()?;
    let RevokeCertificates { name } = call.json(BODY_BYTES_MAX).await?;
    security.revocations().revoke(&call.caller, &name).await?;

    let here = call.admin().node()?;
    let mut warnings = Vec::from_iter(cancel_delayed(here, &call.caller, &name).await);
    warnings.extend(certificate_users::revocation_warning(&here.config, &name));
    warnings.extend(balancer_warnings(here).await);
    Ok(as_json(&CertificatesRevoked { name, warnings }))
}

/// Cancels the delayed messages of a revoked name. Returns a warning unless there were none.
///
/// A delayed message does not record its certificate. So a check at its due time could not tell a
/// revoked certificate from the replacement.
async fn cancel_delayed(here: &Started, caller: &Caller, name: &str) -> Option<String> {
    let Some(broker) = &here.broker else {
        let text = "a controller cannot cancel the delayed messages of this name; if it has any, \
                    repeat the command at a broker";
        return Some(text.to_owned());
    };

    let is_revoked = certificate_users::revoked_users(&here.config, name);
    let admin = broker.mqtt().admin();
    let outcome = admin
        .cancel_delayed_of_revoked(caller, name, &is_revoked)
        .await;

    let cause = match outcome {
        Err(error) => error.to_string(),
        Ok(done) if done.more => "there are too many for one request".to_owned(),
        Ok(done) if done.cancelled + done.too_late == 0 => return None,
        Ok(done) => {
            return Some(format!(
                "delayed messages of this name: {} cancelled, {} already published",
                done.cancelled, done.too_late
            ));
        }
    };
    Some(format!(
        "delayed messages of this name may still be published ({cause}); repeat the command before \
         you issue a replacement"
    ))
}

pub(super) async fn record(mut call: Call) -> Reply {
    let security = call.security()?;
    let RecordCertificate { certificate } = call.json(CERTIFICATE_BODY_BYTES_MAX).await?;
    let invalid = || Rejection::Invalid("expected a certificate's DER in Base64".to_owned());
    let der = STANDARD.decode(certificate).map_err(|_| invalid())?;

    let here = call.admin().node()?;
    // Each listener may map the subject to another user, and any of those users may be revoked.
    let listeners = here.config.mqtt_listeners();
    let settings = listeners.iter().map(|listener| &listener.tls);
    let mut names = Vec::new();
    for tls in settings.chain([&here.config.tls]) {
        // The node would not have started if a listener used rules that are invalid.
        if let Ok(mapper) = PrincipalMapper::parse(&tls.principal_mapping_rules) {
            names.extend(mapper.certified_names(&der).ok_or_else(invalid)?);
        }
    }
    names.sort_unstable();
    names.dedup();

    let recorded = security.revocations().record(&call.caller, &names).await?;
    let warnings = if recorded {
        balancer_warnings(here).await
    } else {
        Vec::new()
    };
    Ok(as_json(&CertificateRecorded { recorded, warnings }))
}

async fn balancer_warnings(here: &Started) -> Vec<String> {
    let nodes = comparison::nodes_behind_balancer(here).await;
    let warning = nodes.first().map(|node| {
        format!(
            "a balancer ends TLS for an MQTT listener of node {node}, so the node does not see \
             those certificates. With proxy.identity, the listener rejects a revoked name even \
             with a new certificate; without it, the listener rejects nobody. Revoke the \
             certificate at the balancer, and give a replacement another name"
        )
    });
    Vec::from_iter(warning)
}
