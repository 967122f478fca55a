//! What must hold between the keys of tiered storage.

use crate::{
    error::Problem,
    node::Config,
    tier::{S3Credentials, TierUrl},
};

const URL: &str = "mainstem.tier.url";
const ENDPOINT: &str = "mainstem.tier.s3.endpoint";

/// The store's keys are checked with tiering off too: `mainstem tier verify` uses them.
pub(super) fn check(config: &Config, fail: &mut impl FnMut(&'static str, Problem)) {
    let tier = &config.tier;
    if tier.new_topics && !tier.enable {
        let needs = Problem::Needs("remote.log.storage.system.enable");
        fail("mainstem.tier.new.topics", needs);
    }
    if tier.enable && tier.url == TierUrl::Default && config.cluster.listen_address().is_some() {
        let needs = "mainstem.tier.url in a cluster: all nodes must use one store, and the \
                     default is a directory of this node";
        fail("remote.log.storage.system.enable", Problem::Needs(needs));
    }
    if !matches!(tier.url, TierUrl::S3 { .. }) {
        // Otherwise history would silently stay on a local disk.
        if tier.s3_endpoint.is_some() {
            fail(ENDPOINT, Problem::Needs("mainstem.tier.url = s3://BUCKET"));
        }
        return;
    }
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
            fail(URL, Problem::Needs(needs));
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
