//! The rules for the keys that decide an MQTT client's identity: `mqtt.client.id.override` and
//! `mqtt.proxy.identity`.

use crate::{
    error::Problem, mqtt_listeners::MqttListener, node::Config, tls::UserFrom, value::Allowed,
};

pub(crate) const OVERRIDE_KEY: &str = "mqtt.client.id.override";
pub(crate) const PROXY_KEY: &str = "mqtt.proxy.identity";
const USER: &str = "%u";
const CLIENT: &str = "%c";
const SECURITY: &str = "mainstem.security.enable";

pub(crate) const OVERRIDE_TEMPLATE: Allowed = Allowed::Matching(
    is_override,
    "empty, or a template such as %u or %u:%c, with one %u, at most one %c, a separator between \
     them, and neither * nor ${",
);

/// Whether `text` is empty, or a template in whose ids the user's name can always be told from the
/// client's own id.
fn is_override(text: &str) -> bool {
    // EMQX writes `${clientid}`, and `mqtt.client.id.pattern` writes `*`, where `%c` is meant.
    let mistakes = ["${", "*", "%u%c", "%c%u"];
    text.is_empty()
        || (text.matches(USER).count() == 1
            && text.matches(CLIENT).count() <= 1
            && !mistakes.iter().any(|mistake| text.contains(mistake))
            && !text.contains(char::is_control))
}

/// Returns the problem of a client id override, given the listeners that `config` already has.
pub(crate) fn override_problem(config: &Config, template: Option<&str>) -> Option<Problem> {
    let template = template?;
    if !config.cluster.roles.serves_clients() {
        return None;
    }
    if !config.security.enable {
        return Some(Problem::Needs(SECURITY));
    }

    let listeners = config.mqtt_listeners();
    let mut others = listeners
        .iter()
        .filter_map(|listener| listener.client_id_override.as_deref());
    // Under `%u` and `%u:%c`, the users `a:b` and `a` can both have the id `a:b`. Then only the
    // session's owner keeps them apart.
    let may_share = config.security.mqtt_allow_user_change && others.any(|other| other != template);
    let why = "with mqtt.allow.user.change, all listeners that override client ids need the same \
               template, because two templates can give two users the same id";
    may_share.then(|| Problem::Other(why.to_owned()))
}

/// Returns the problem of a listener that takes its users from PROXY headers.
pub(crate) fn proxy_problem(config: &Config, listener: &MqttListener) -> Option<Problem> {
    let needs = [
        (config.security.enable, SECURITY),
        (listener.proxy_protocol, "proxy.protocol"),
        (
            !listener.proxy_trusted.is_empty(),
            "proxy.trusted.addresses, because with an empty list every client could name any user",
        ),
        (
            listener.tls.mqtt_user_from == UserFrom::Certificate,
            "user.from = certificate",
        ),
    ];
    let (_, lacking) = needs.into_iter().find(|(is_met, _)| !is_met)?;
    listener.proxy_identity.then_some(Problem::Needs(lacking))
}

#[cfg(test)]
mod tests {
    use crate::{Config, Sources, load};

    const OPEN: &str = "mainstem.security.enable=false";

    /// `keys` has words of the form `KEY=VALUE`, where `@` stands for the keys of the listener `a`.
    fn loaded(keys: &str) -> Result<Config, String> {
        let secured = "mainstem.security.enable=true mainstem.bootstrap.password.file=p";
        let keys = format!("{secured} @listen=localhost:1 {keys}");
        let keys = keys.replace('@', "mqtt.listeners.a.");
        let pairs = keys.split(' ').filter_map(|word| word.split_once('='));
        let sources = Sources {
            flags: pairs.map(|(key, text)| (key.into(), text.into())).collect(),
            ..Sources::default()
        };
        load(sources).map_err(|errors| errors.to_string())
    }

    fn assert_rejected(keys: &str, key: &str) {
        let error = loaded(keys).expect_err(keys);
        let key = key.replace('@', "mqtt.listeners.a.");
        assert!(error.contains(&format!("{key}: ")), "{error}");
    }

    #[test]
    fn an_override_that_could_give_two_users_one_id_is_rejected() {
        for key in ["mqtt.client.id.override", "@client.id.override"] {
            for template in ["", "%u", "%u:%c", "dev-%c.%u"] {
                let config = loaded(&format!("{key}={template}")).expect(template);
                let found = config.named_mqtt_listeners[0].client_id_override.as_deref();
                assert_eq!(found.unwrap_or_default(), template);
            }
            for template in "a %c %u%c %c%u %u:%u %c:%u:%c %u:* %u:${clientid} %u\ta".split(' ') {
                assert_rejected(&format!("{key}={template}"), key);
            }
            assert_rejected(&format!("{OPEN} {key}=%u"), key);
        }
        let two = "mqtt.client.id.override=%u @client.id.override=%u:%c";
        loaded(two).expect("a session belongs to its user");
        let changing = format!("{two} mqtt.allow.user.change=true");
        assert_rejected(&changing, "@client.id.override");
    }

    #[test]
    fn only_listed_proxies_may_name_users() {
        for prefix in ["mqtt.", "@"] {
            let key = format!("{prefix}proxy.identity");
            let trusted = format!("{prefix}proxy.trusted.addresses");
            let valid = format!("{key}=true {prefix}proxy.protocol=true {trusted}=10.0.0.1");
            let config = loaded(&valid).expect("valid");
            assert_eq!(config.named_mqtt_listeners[0].proxy_identity, prefix == "@");
            let mut compared = config.compared_settings().into_iter();
            assert!(
                compared.any(|one| one.name.ends_with("proxy.identity") && one.value == "true")
            );
            assert_rejected(&format!("{key}=true"), &key);
            assert_rejected(&format!("{valid} {trusted}="), &key);
            assert_rejected(&format!("{valid} {OPEN}"), &key);
        }
        let by_password = "mqtt.proxy.identity=true mqtt.proxy.protocol=true \
                           mqtt.proxy.trusted.addresses=::1 mqtt.tls.user.from=password";
        assert_rejected(by_password, "mqtt.proxy.identity");
        assert_rejected("kafka.proxy.identity=true", "kafka.proxy.identity");
    }
}
