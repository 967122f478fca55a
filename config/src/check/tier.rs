//! Checks the constraints between the keys of tiered storage.

use crate::{
    error::Problem,
    node::Config,
    tier::{S3Addressing, S3Credentials, TierConfig, TierUrl},
};

const URL: &str = "mainstem.tier.url";
const ENDPOINT: &str = "mainstem.tier.s3.endpoint";

/// Checks the store's keys even if tiering is off, because `mainstem tier verify` uses the store
/// too.
pub(super) fn check(config: &Config, fail: &mut impl FnMut(&'static str, Problem)) {
    let tier = &config.tier;
    check_requests(tier, fail);

    if tier.new_topics && !tier.enable {
        let needs = Problem::Needs("remote.log.storage.system.enable");
        fail("mainstem.tier.new.topics", needs);
    }
    if tier.enable && tier.url == TierUrl::Default && config.cluster.listen_address().is_some() {
        let needs = "mainstem.tier.url in a cluster: all nodes must use one store, and the \
                     default is a directory of this node";
        fail("remote.log.storage.system.enable", Problem::Needs(needs));
    }

    let urls = [
        (URL, &tier.url),
        ("mainstem.backup.url", &config.backup.url),
    ];
    let in_s3 = urls
        .into_iter()
        .find(|(_, url)| matches!(url, TierUrl::S3 { .. }));
    // An unused endpoint is an error, or history would silently stay on a local disk.
    let is_unused = in_s3.is_none() || (tier.enable && tier.url == TierUrl::Default);
    if is_unused && tier.s3_endpoint.is_some() {
        fail(ENDPOINT, Problem::Needs("mainstem.tier.url = s3://BUCKET"));
    }

    let Some((url_key, _)) = in_s3 else {
        return;
    };
    if tier.is_endpoint_exposed() && !config.insecure {
        let why = "http:// sends records to another machine unencrypted: use https://, or add \
                   --insecure to allow it";
        fail(ENDPOINT, Problem::Other(why.to_owned()));
    }

    let keys = [&tier.s3_access_key_id, &tier.s3_secret_access_key].map(|key| key.text().is_some());
    match tier.s3_credentials {
        S3Credentials::Static if keys != [true, true] => {
            let needs = "mainstem.tier.s3.access.key.id and mainstem.tier.s3.secret.access.key, or \
                         mainstem.tier.s3.credentials = environment";
            fail(url_key, Problem::Needs(needs));
        }
        S3Credentials::Environment if keys != [false, false] => {
            let why = "`environment` does not use mainstem.tier.s3.access.key.id and \
                       mainstem.tier.s3.secret.access.key: remove them, or use `static`";
            fail(
                "mainstem.tier.s3.credentials",
                Problem::Other(why.to_owned()),
            );
        }
        _ => {}
    }
}

/// Checks the keys that affect S3 requests.
fn check_requests(tier: &TierConfig, fail: &mut impl FnMut(&'static str, Problem)) {
    if tier.s3_addressing == S3Addressing::Virtual && tier.is_endpoint_numeric() {
        let needs = Problem::Needs("a host name in mainstem.tier.s3.endpoint, not an IP address");
        fail("mainstem.tier.s3.addressing", needs);
    }
    if tier.s3_session_token.text().is_some() && tier.s3_credentials != S3Credentials::Static {
        let needs = Problem::Needs("mainstem.tier.s3.credentials = static");
        fail("mainstem.tier.s3.session.token", needs);
    }
    let algorithm = tier.s3_sse_algorithm.as_deref().unwrap_or_default();
    if tier.s3_sse_kms_key_id.is_some() && !algorithm.starts_with("aws:kms") {
        let needs = Problem::Needs("mainstem.tier.s3.sse.algorithm = aws:kms or aws:kms:dsse");
        fail("mainstem.tier.s3.sse.kms.key.id", needs);
    }
}
