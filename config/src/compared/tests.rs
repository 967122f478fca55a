use std::collections::{BTreeMap, BTreeSet};

use super::*;
use crate::{Sources, broker_keys, load};

const TLS: &str = "ssl.keystore.location=k ssl.truststore.location=t";

/// `keys` has words of the form `KEY=VALUE`, where `@` stands for the prefix of named listeners.
fn loaded(keys: &str) -> Result<Config, String> {
    let secured = "mainstem.security.enable=true mainstem.bootstrap.password.file=p";
    let keys = format!("{secured} {keys}").replace('@', MQTT_LISTENERS_PREFIX);
    let pairs = keys
        .split_whitespace()
        .filter_map(|key| key.split_once('='));
    let flags = pairs.map(|(key, value)| (key.into(), value.into()));
    let sources = Sources {
        flags: flags.collect(),
        ..Sources::default()
    };
    load(sources).map_err(|errors| errors.to_string())
}

fn values(keys: &str) -> BTreeMap<String, String> {
    let settings = loaded(keys).expect(keys).compared_settings();
    let named = settings.into_iter().map(|one| (one.name, one.value));
    named.collect()
}

/// The settings that both nodes list, with different values.
fn differing(one: &str, other: &str) -> Vec<String> {
    let (mut one, other) = (values(one), values(other));
    one.retain(|name, value| other.get(name).is_some_and(|other| other != value));
    one.into_keys().collect()
}

#[test]
fn every_security_and_tls_key_is_compared_or_known_to_admit_nobody() {
    let not_compared = BTreeSet::from([
        "sasl.server.max.receive.size",
        "connection.failed.authentication.delay.ms",
        "mainstem.auth.timeout.ms",
        "mainstem.auth.pending.max",
        "mainstem.auth.threads",
        "max.connections.per.ip",
        "sasl.oauthbearer.jwks.endpoint.refresh.ms",
        "mainstem.auth.http.timeout.ms",
        "mainstem.auth.http.max.requests",
        "mainstem.auth.http.deny.cache.ms",
        "mainstem.audit.file",
        "ssl.keystore.location",
        "ssl.keystore.password",
        "mainstem.ssl.key.location",
        "ssl.key.password",
        "ssl.truststore.password",
        "mqtt.tls.listen",
        "mqtt.wss.listen",
        "admin.tls.enable",
        "cluster.tls",
    ]);
    let keys = broker_keys().iter();
    let keys = keys.filter(|key| ["Security", "TLS"].contains(&key.section));
    let others = keys
        .map(|key| key.name)
        .filter(|key| !is_compared_name(key));
    assert_eq!(others.collect::<BTreeSet<_>>(), not_compared);
}

#[test]
fn every_compared_key_exists_and_shows_its_value() {
    for (key, _) in NODE_KEYS {
        assert_ne!(broker_key(key).expect(key).kind, ConfigKind::Password);
    }
    for (key, _) in MQTT_LISTENER_KEYS {
        assert!(listener_setting(key).is_some(), "{key}");
    }
}

#[test]
fn the_order_of_a_list_is_no_difference() {
    let one = "super.users=User:a;User:b; sasl.enabled.mechanisms=PLAIN,SCRAM-SHA-256";
    let other = "super.users=User:b;User:a sasl.enabled.mechanisms=SCRAM-SHA-256,PLAIN";
    assert!(differing(one, other).is_empty());
    let both = ["sasl.enabled.mechanisms", "super.users"];
    assert_eq!(differing(one, "super.users=User:a"), both);
}

#[test]
fn a_node_without_a_role_or_a_listener_lists_nothing_of_it() {
    let full = format!(
        "{TLS} mqtt.tls.listen=:1 mqtt.ssl.client.auth=required mainstem.ssl.crl.location=c \
         mqtt.allow.anonymous=true"
    );
    let controller = "process.roles=controller cluster.seeds=localhost:2,localhost:3 \
                      cluster.secret=the-secret-of-a-test";
    assert!(differing(&full, controller).is_empty());
    assert!(differing(&full, "mqtt.listen= mqtt.ws.listen=").is_empty());
    assert_eq!(differing(&full, ""), [ALLOW_ANONYMOUS]);
}

#[test]
fn a_named_listener_lists_its_own_settings_and_the_files_that_it_inherits() {
    let listener = format!("{TLS} @a.listen=:1 @a.transport=tls @a.client.auth=required");
    let inheriting = format!("{listener} mainstem.ssl.crl.location=c");
    let own = format!("{inheriting} @a.crl.location= @a.allow.anonymous=true");
    let names = ["allow.anonymous", "crl.location"].map(|key| format!("mqtt.listeners.a.{key}"));
    assert_eq!(differing(&inheriting, &own), names);
    let unnamed = format!("{TLS} mqtt.tls.listen=:1 mqtt.ssl.client.auth=required");
    assert_eq!(differing(&inheriting, &unnamed), [CRL]);
}

#[test]
fn an_intended_difference_is_left_out_and_a_misspelt_one_is_rejected() {
    let open = "mainstem.security.enable=false";
    let names = differing("", open);
    let protocol = "listener.security.protocol.map[kafka]";
    assert_eq!(names, [protocol, "mainstem.security.enable"]);
    for intended in [names.join(","), format!("{PROTOCOL_MAP},{}", names[1])] {
        let declared = format!("{open} cluster.intended.differences={intended}");
        assert!(differing("", &declared).is_empty());
    }
    for name in [
        "mqtt.allow.anonymus",
        "data.dir",
        "@a.listen",
        "super.users,",
    ] {
        let error = loaded(&format!("cluster.intended.differences={name}")).expect_err(name);
        assert!(error.contains("cluster.intended.differences"), "{error}");
    }
}
