//! The keys of tiered storage.

use super::{
    spelling_tests::warnings,
    tests::{failure, file},
    *,
};
use crate::{LocalRetention, TierUrl, TopicConfig};

const ENABLE: &str = "remote.log.storage.system.enable = true\n";
const BUCKET: &str = "mainstem.tier.url = 's3://bucket/a/b/'\n";
const KEYS: &str = "mainstem.tier.s3.access.key.id = 'dummy-id'\n\
                    mainstem.tier.s3.secret.access.key = 'dummy-secret'\n";
const ENVIRONMENT: &str = "mainstem.tier.s3.credentials = 'environment'\n";

fn endpoint(url: &str) -> String {
    format!("mainstem.tier.s3.endpoint = '{url}'\n")
}

#[track_caller]
fn accepted(parts: &[&str]) -> Config {
    load(file(&parts.concat())).expect("valid")
}

#[track_caller]
fn assert_rejected(parts: &[&str], expected: &str) {
    let message = failure(file(&parts.concat()));
    assert!(message.contains(expected), "{message}");
    assert!(!message.contains("dummy"), "{message}");
}

#[test]
fn url_is_an_absolute_directory_or_a_bucket() {
    let url = |text: &str| format!("mainstem.tier.url = '{text}'\n");
    let directory = accepted(&[&url("file:///mnt/Tier")]).tier.url;
    assert_eq!(directory, TierUrl::Directory("/mnt/Tier".into()));
    for (written, shown) in [("s3://b/", "s3://b"), ("s3://b/A/c=1/", "s3://b/A/c=1")] {
        let config = accepted(&[&url(written), KEYS]);
        assert_eq!(config.value_of("mainstem.tier.url").as_deref(), Some(shown));
    }
    let wrong = "/mnt file://mnt FILE:///Mnt gs://b s3:// s3:///a s3://b//a s3://b/../a s3://b/a?b \
                 s3://id:dummy@b";
    for text in wrong.split(' ') {
        assert_rejected(&[&url(text), KEYS], "expected file:///DIRECTORY");
    }
}

#[test]
fn default_directory_is_for_a_node_that_is_alone() {
    let seeds = "cluster.seeds = '127.0.0.1:9301'\n";
    assert_eq!(accepted(&[ENABLE]).tier.url, TierUrl::Default);
    assert_rejected(&[ENABLE, seeds], "needs mainstem.tier.url in a cluster");
    accepted(&[ENABLE, seeds, BUCKET, KEYS]);
    let new_topics = "mainstem.tier.new.topics = true\n";
    assert_rejected(&[new_topics], "needs remote.log.storage.system.enable");
}

#[test]
fn plain_http_needs_loopback_or_insecure() {
    for url in "http://127.0.0.1:9 http://localhost/ http://[::1] https://s3.test".split(' ') {
        accepted(&[BUCKET, KEYS, &endpoint(url)]);
    }
    for url in ["http://192.0.2.1:9", "http://localhost.test"] {
        assert_rejected(&[BUCKET, KEYS, &endpoint(url)], "--insecure");
        accepted(&[BUCKET, KEYS, &endpoint(url), "insecure = true\n"]);
    }
    for url in "s3.test https:// https://s3.test/b http://localhost:dummy@s3.test".split(' ') {
        assert_rejected(&[BUCKET, KEYS, &endpoint(url)], "expected https://HOST");
    }
    assert_rejected(&[&endpoint("https://s3.test")], "needs mainstem.tier.url");
}

#[test]
fn credentials_have_one_source_and_are_never_shown() {
    let only_id = KEYS.lines().next().expect("a line");
    assert_rejected(&[BUCKET], "needs mainstem.tier.s3.access.key.id");
    assert_rejected(&[BUCKET, only_id], "mainstem.tier.s3.secret.access.key");
    assert_rejected(&[BUCKET, KEYS, ENVIRONMENT], "does not use");
    assert_rejected(&[BUCKET, &KEYS.replace('-', " ")], "(not shown)");
    accepted(&[BUCKET, ENVIRONMENT]);
    let config = accepted(&[BUCKET, KEYS]);
    assert_eq!(config.tier.s3_access_key_id.text(), Some("dummy-id"));
    assert!(!format!("{config:?}").contains("dummy"));
}

#[test]
fn region_of_aws_counts_only_for_environment_credentials_and_without_the_key() {
    let region = |parts: &[&str], names: &[&str]| {
        let mut sources = file(&parts.concat());
        for name in names {
            sources.env.push(((*name).to_owned(), name.to_lowercase()));
        }
        load(sources).expect("valid").tier.s3_region
    };
    let both = ["AWS_DEFAULT_REGION", "AWS_REGION"];
    let key = "mainstem.tier.s3.region = 'ours'\n";
    assert_eq!(region(&[BUCKET, ENVIRONMENT], &both), "aws_region");
    assert_eq!(
        region(&[BUCKET, ENVIRONMENT], &both[..1]),
        "aws_default_region"
    );
    assert_eq!(region(&[BUCKET, ENVIRONMENT], &[]), "us-east-1");
    assert_eq!(region(&[BUCKET, ENVIRONMENT, key], &both), "ours");
    assert_eq!(region(&[BUCKET, KEYS], &both), "us-east-1");
}

#[test]
fn keys_that_shape_requests_must_fit_the_others() {
    let hosted = "mainstem.tier.s3.addressing = 'virtual'\n";
    accepted(&[BUCKET, KEYS, hosted, &endpoint("https://s3.test")]);
    for (url, expected) in [
        ("https://127.0.0.1:9", "not an IP address"),
        ("https://[::1]", "not an IP address"),
        ("http://localhost:9", "--insecure"),
    ] {
        assert_rejected(&[BUCKET, KEYS, hosted, &endpoint(url)], expected);
    }
    let token = "mainstem.tier.s3.session.token = 'dummy-token'\n";
    assert!(!format!("{:?}", accepted(&[BUCKET, KEYS, token])).contains("dummy"));
    assert_rejected(&[BUCKET, ENVIRONMENT, token], "credentials = static");
    let key = "mainstem.tier.s3.sse.kms.key.id = 'alias/records'\n";
    let algorithm = |name: &str| format!("mainstem.tier.s3.sse.algorithm = '{name}'\n");
    accepted(&[BUCKET, KEYS, key, &algorithm("aws:kms")]);
    assert_rejected(&[BUCKET, KEYS, key, &algorithm("AES256")], "= aws:kms");
    assert_rejected(&[BUCKET, KEYS, &algorithm("kms")], "expected AES256");
}

#[test]
fn kafkas_keys_are_taken_and_its_plug_ins_ignored() {
    let loaded = load_in_detail(file(
        "remote.log.storage.system.enable=true\nremote.fetch.max.wait.ms=70\n\
         remote.log.storage.manager.class.name='org.example.Plugin'\n",
    ));
    assert!(warnings(&loaded).concat().contains("set mainstem.tier.url"));
    let tier = loaded.config.expect("valid").tier;
    assert_eq!((tier.enable, tier.fetch_wait_ms_max), (true, 70));
}

#[test]
fn local_retention_never_exceeds_the_total() {
    for (local, total, expected) in [
        (-2, 9, 9),
        (-2, -1, -1),
        (-1, 9, 9),
        (-1, -1, -1),
        (0, -1, 0),
        (5, 9, 5),
        (10, 9, 9),
    ] {
        let config = TopicConfig {
            local_retention_ms: local,
            retention_ms: total,
            local_retention_bytes: local,
            retention_bytes: total,
            ..TopicConfig::default()
        };
        let ms = expected;
        let bytes = expected;
        assert_eq!(config.local_retention(), LocalRetention { ms, bytes });
    }
}

#[test]
fn either_copy_lag_lets_a_segment_be_uploaded() {
    for (lag_ms, lag_bytes, local_ms, expected) in [
        (0, -1, -2, true),
        (100, -1, -2, true),
        (101, -1, -2, false),
        (101, 50, -2, true),
        (101, 51, -2, false),
        (-1, -1, 101, false),
        (-1, -1, 100, true),
        (-1, -1, -2, true),
    ] {
        let config = TopicConfig {
            remote_copy_lag_ms: lag_ms,
            remote_copy_lag_bytes: lag_bytes,
            local_retention_ms: local_ms,
            retention_ms: -1,
            ..TopicConfig::default()
        };
        let passed = config.has_copy_lag_passed(100, 50);
        assert_eq!(passed, expected, "{lag_ms} {lag_bytes} {local_ms}");
    }
}
