use std::{collections::BTreeMap, path::Path};

use mainstem_admin_types::{
    operator::{NodeDefaults, StoredLink, StoredTopic},
    security::User,
};
use mainstem_config::MqttConfig;
use mainstem_metadata::{ConfigLayers, TopicOrigin};

use super::{
    budget::MemoryBudget,
    cluster::Cluster,
    file::SetupFile,
    line,
    plan::{Kind, Plan},
};

const ALL: [Kind; 6] = [
    Kind::Acls,
    Kind::Routes,
    Kind::Users,
    Kind::Quotas,
    Kind::Links,
    Kind::Configs,
];

fn parse(bytes: &[u8]) -> Result<SetupFile, String> {
    let file = SetupFile::parse(Path::new("f"), bytes, MemoryBudget::new(1 << 20));
    file.map_err(|mistake| format!("{}: {}", mistake.line, mistake.text))
}

fn file(text: &str) -> SetupFile {
    parse(format!("version = 1\n{text}").as_bytes()).expect(text)
}

/// Returns a secured cluster with the set-up of `text`.
fn cluster(text: &str) -> Cluster {
    let file = file(text);
    let mut cluster = Cluster::default();
    cluster.stored.bootstrap_user = Some("admin".to_owned());
    cluster.stored.caller = "operator".to_owned();
    cluster.stored.configs = file.configs;
    cluster.stored.created_topic_retention_ms = MqttConfig::default().created_topic_retention_ms;
    cluster.stored.nodes.push(NodeDefaults::default());
    for (name, topic) in file.topics {
        let mut configs = ConfigLayers::split(topic.item.configs, |_, _| false);
        let mut origin = TopicOrigin::Admin;
        if topic.item.mqtt_defaults == Some(true) {
            origin = TopicOrigin::Mqtt;
            configs
                .chosen
                .insert("retention.ms".to_owned(), "86400000".to_owned());
        }
        let stored = StoredTopic {
            origin,
            partitions: topic.item.partitions.unwrap_or(1) as usize,
            replication_factor: 1,
            has_default_replication: true,
            is_automatic: false,
            configs,
        };
        cluster.stored.topics.insert(name, stored);
    }
    for (name, link) in file.links {
        let stored = StoredLink {
            paused: link.item.paused,
            options: link.item.options,
        };
        cluster.stored.links.insert(name, stored);
    }
    for (name, user) in file.users {
        let stored = User {
            name: name.clone(),
            roles: user.item.roles,
            credentials: Vec::new(),
        };
        cluster.users.insert(name, stored);
    }
    cluster
        .routes
        .extend(file.routes.into_iter().map(|route| route.item));
    cluster.acls.extend(file.acls.into_keys());
    cluster.quotas.extend(
        file.quotas
            .into_iter()
            .map(|(entity, limits)| (entity, limits.item)),
    );
    cluster
}

fn plan(old: &str, new: &str) -> Result<Plan, String> {
    Plan::new(&file(new), &cluster(old), &ALL, &BTreeMap::new()).map_err(|error| error.to_string())
}

fn rejection(old: &str, new: &str) -> String {
    plan(old, new).map(drop).expect_err(new)
}

/// Returns the last part of each request's path, with the filter of a route.
fn steps(old: &str, new: &str) -> Vec<String> {
    let requests = plan(old, new).expect(new).requests;
    let steps = requests.iter().map(|request| {
        let path = request
            .path
            .trim_start_matches("/api/v1")
            .trim_start_matches("/mqtt");
        let body = request.body().unwrap();
        let filter = body["filter"].as_str();
        let detail = filter.or(body["acls"][0]["permission"].as_str());
        format!("{path} {}", detail.unwrap_or_default())
            .trim()
            .to_owned()
    });
    steps.collect()
}

#[test]
fn other_spellings_and_encodings_give_the_same_plan() {
    let usual = r#"version = 1
        configs = { "log.retention.ms" = "14d" }
        topics.orders = { partitions = 3, configs = { "retention.ms" = "1d", "cleanup.policy" = "compact,delete" } }
        users.pump = { roles = ["a"] }
        acls = [{ principal = "Role:a", allow = ["read", "describe-configs"], topic = "t", host = "::1" }]
        quotas = [{ user_default = true, producer_byte_rate = 1000000 }]
        links.up = { url = "mqtt://a", out = ["a/#", "b"], as = "pump", keep_alive = 60, protocol = "5" }
    "#;
    let typed = r#"Version = "1"
        [Configs]
        log.retention.MS = 1_209_600_000
        [TOPICS.orders]
        Partitions = "3"
        configs.retention.ms = "24h"
        configs.cleanup.policy = ["delete", "compact"]
        [users.pump]
        role = "a"
        [[acls]]
        principal = "Role:a"
        allow = "DescribeConfigs, READ"
        topic = "t"
        host = "0:0:0:0:0:0:0:1"
        [[quotas]]
        user = "<default>"
        producer-byte-rate = "1MB"
        [links.up]
        url = "mqtt://a"
        out = ["b", "a/#"]
        as = "pump"
        keep-alive = "1m"
        protocol = 5
        paused = "False"
    "#;
    let lines = |bytes: &[u8]| {
        let plan = Plan::new(&parse(bytes).unwrap(), &cluster(""), &[], &BTreeMap::new());
        Vec::from_iter(plan.unwrap().changes.iter().map(line))
    };
    let expected = lines(usual.as_bytes());
    assert_eq!(expected.len(), 7);
    let saved = format!("\u{feff}{}", typed.replace('\n', "\r\n"));
    let little = Vec::from_iter(saved.encode_utf16().flat_map(u16::to_le_bytes));
    let big = Vec::from_iter(saved.encode_utf16().flat_map(u16::to_be_bytes));
    for bytes in [typed.as_bytes(), saved.as_bytes(), &little, &big] {
        assert_eq!(lines(bytes), expected);
    }
    assert!(
        parse(&little[2..])
            .map(drop)
            .unwrap_err()
            .contains("save it as UTF-8")
    );
    let latin = parse(b"version = 1\n# Gr\xfc\xdfe\n")
        .map(drop)
        .unwrap_err();
    assert!(latin.starts_with("2: the file is not UTF-8"), "{latin}");
}

#[test]
fn a_mistake_names_its_line_and_cause_but_no_secret() {
    for (text, line, cause) in [
        ("[topic.a]", 2, "unknown key `topic`"),
        ("[topics.a]\npartitons = 2", 3, "unknown key `partitons`"),
        ("[topics.a.b]", 2, "needs quotes"),
        ("[topics.a]\npartitions = 0", 3, "from 1 to"),
        ("[topics.a]\npartitions = 1\nPartitions = 1", 3, "twice"),
        (
            "[topics.a.configs]\n\nretention.ms = '1GB'",
            4,
            "retention.ms",
        ),
        (
            "[topics.a.configs]\ncleanup.policy = 'sometimes'",
            3,
            "compact",
        ),
        ("[configs]\nnode.id = 2", 3, "its own configuration"),
        ("[acls]", 2, "[[acls]]"),
        ("[[acls]]\nprincipal = 'user:a'", 3, "User:NAME"),
        (
            "[[acls]]\nprincipal = 'User:a'\ntopic = 'a'\nallow = ['publish']",
            5,
            "unknown operation",
        ),
        (
            "[[acls]]\nprincipal = 'User:a'\ntopic = 'a'\nmqtt = 'a'\nallow = 'read'",
            2,
            "exactly one",
        ),
        (
            "[[acls]]\nprincipal = 'User:a'\ntopic = 'a'",
            2,
            "needs an operation",
        ),
        ("[[acls]]\nprincipal = “User:a”", 3, "curly quotes"),
        ("[users.a]\npassword = 'secret'", 3, "password_file"),
        ("[users.a]\npassword = secret", 3, "invalid TOML"),
        ("[users.'*']", 2, "reserved"),
        (
            "[[quotas]]\nuser = 'a'\nconnection_creation_rate = 1",
            4,
            "IP addresses only",
        ),
        (
            "[[routes]]\nfilter = 'a/+'\ntopic = 'a'\n[[routes]]\nfilter = 'a/{d}'\ntopic = 'b'",
            5,
            "same filter",
        ),
        (
            "[links.a]\nout = 'a'\nurl = 'mqtt://u:secret@a'",
            4,
            "no login",
        ),
        (
            "[links.a]\nurl = 'mqtt://a'\nout = 'a'\nkeep_alive = '1MB'",
            5,
            "--keep-alive",
        ),
        (
            "[schemas.a]\nfiles = [{ name = 'a.json', text = '{' }]",
            2,
            "a.json:1",
        ),
        ("[schemas.a]\nfile = 'missing.json'", 3, "missing.json"),
        (
            "[schemas.a]\nsubject = 'a'\nframe = true\non_invalid = 'count'",
            5,
            "framed",
        ),
    ] {
        let error = parse(format!("version = 1\n{text}").as_bytes())
            .map(drop)
            .expect_err(text);
        assert!(
            error.starts_with(&format!("{line}: ")) && error.contains(cause),
            "{text}: {error}"
        );
        assert!(!error.contains("secret"), "{error}");
    }
    for text in ["", "version = 2"] {
        assert!(
            parse(text.as_bytes())
                .map(drop)
                .unwrap_err()
                .contains("version = 1")
        );
    }
}

#[test]
fn denies_come_first_and_go_last_and_a_changed_link_waits() {
    let setup = |name: &str| {
        format!(
            "acls = [{{ principal = 'User:{name}', allow = 'read', deny = 'write', topic = 't' }}]
            links.up = {{ url = 'mqtt://a', out = '{name}', as = 'a' }}"
        )
    };
    let acls = ["/acls/add allow", "/acls/remove allow", "/acls/remove deny"];
    let all = [
        &["/acls/add deny", "/links/pause"][..],
        &acls,
        &["/links/alter", "/links/resume"],
    ];
    assert_eq!(steps(&setup("a"), &setup("b")), all.concat());
    let left_paused = setup("b").replace("as =", "paused = true, as =");
    assert_eq!(steps(&left_paused, &setup("b")), ["/links/resume"]);
}

#[test]
fn a_plan_that_could_let_someone_in_is_rejected() {
    let staff = "acls = [{ principal = 'Role:staff', allow = 'read', topic = 'hall' }]\n";
    let held = "acls = [{ principal = 'Role:held', deny = 'read', topic = 'hall' },
        { principal = 'User:*', allow = 'read', topic = '*' }]\n";
    let route = "routes = [{ filter = 'site/#', topic = 'hall' }]\n";
    let closed = "topics.hall.configs.mqtt.access = 'none'\n";
    let member = |role: &str| format!("users.ann.roles = [{role}]\n");
    for (old, new, cause) in [
        (staff.to_owned(), member("'staff'"), "prunes Allows"),
        (staff.to_owned(), route.to_owned(), "prunes Allows"),
        (
            format!("{staff}{closed}"),
            "[topics.hall]".to_owned(),
            "prunes Allows",
        ),
        (
            member("'staff'") + staff,
            member("") + staff + route,
            "members of Role:staff",
        ),
        (
            member("'staff'") + staff + closed,
            member("") + staff + "[topics.hall]",
            "members of Role:staff",
        ),
        (
            held.to_owned(),
            member("'held'") + held + route,
            "members of Role:held",
        ),
        (
            "[users.operator]".to_owned(),
            String::new(),
            "runs this command",
        ),
    ] {
        let error = rejection(&old, &new);
        assert!(error.contains(cause), "{new}: {error}");
    }
    let filtered = "acls = [{ principal = 'Role:staff', allow = 'read', mqtt = 'site/#' },
        { principal = 'User:ann', deny = 'read', topic = 'site' }]\n";
    let error = rejection(
        &(member("'staff'") + filtered),
        &(member("") + filtered + route),
    );
    assert!(error.contains("members of Role:staff"), "{error}");
    assert!(plan("", &(member("'held'") + held + route)).is_ok());
    assert!(plan(staff, &(member("'staff'") + staff + route)).is_ok());
}

#[test]
fn every_mqtt_topic_goes_to_its_old_or_new_kafka_topic() {
    let routes = |filters: &[&str]| {
        let entry = |filter: &&str| format!("[[routes]]\nfilter = '{filter}'\ntopic = 't'\n");
        filters.iter().map(entry).collect::<String>()
    };
    assert_eq!(
        steps(&routes(&["x/1", "x/#"]), &routes(&["a/#", "a/1"])),
        [
            "/routes/add a/1",
            "/routes/add a/#",
            "/routes/remove x/#",
            "/routes/remove x/1"
        ]
    );
    assert!(rejection(&routes(&["a/+/c"]), &routes(&["a/b/+", "a/+/c"])).contains("try first"));
    let old = routes(&["a/{d}"]) + "key = '{d}'\n";
    assert!(steps(&old, &(routes(&["a/{id}"]) + "key = '{id}'")).is_empty());
    assert!(rejection(&old, &routes(&["a/+"])).contains("from_now = true"));
    let new = routes(&["a/+"]) + "from_now = true\n";
    assert_eq!(steps(&old, &new), ["/routes/remove a/+", "/routes/add a/+"]);
    let allow = "[[acls]]\nprincipal = 'User:eve'\nallow = 'read'\ntopic = 'a'";
    assert!(rejection(&(old + allow), &(new + allow)).contains("User:eve"));
}

#[test]
fn a_loss_of_records_is_judged_by_the_values_in_force() {
    let default = |age: &str| format!("configs.log.retention.ms = '{age}'\n");
    let own = "topics.t.configs.retention.ms = '30d'\n";
    let plain = "[topics.t]\n";
    for (old, new, losses) in [
        (String::new(), default("1d") + plain, 0),
        (plain.to_owned(), default("1d"), 1),
        (default("60d") + own, default("1d") + plain, 1),
        (default("30d") + plain, default("1d") + own, 0),
        (own.to_owned(), default("30d") + plain, 0),
        (default("30d") + plain, plain.to_owned(), 1),
    ] {
        assert_eq!(
            plan(&old, &new).expect(&new).losses.len(),
            losses,
            "{old} to {new}"
        );
    }
    let (of_topic, of_cluster) = ("/topics/alter", "/cluster/configs/alter");
    assert_eq!(
        steps(&(default("30d") + plain), &(default("1d") + own)),
        [of_topic, of_cluster]
    );
    assert_eq!(
        steps(own, &(default("30d") + plain)),
        [of_cluster, of_topic]
    );
    let policy = |policy: &str| format!("topics.t.configs.cleanup.policy = '{policy}'\n");
    let error = rejection(
        &policy("compact"),
        &(default("unlimited") + &policy("delete")),
    );
    assert!(error.contains("second apply"), "{error}");
}

#[test]
fn a_shorter_default_of_any_node_counts_as_a_loss() {
    let hour = |key: &str| BTreeMap::from([(key.to_owned(), "3600000".to_owned())]);
    let none = BTreeMap::new;
    for (configured, dynamic) in [
        (hour("retention.ms"), none()),
        (none(), hour("log.retention.ms")),
    ] {
        let mut old = cluster("topics.t.configs.retention.ms = '7d'");
        old.stored.nodes.push(NodeDefaults {
            configured,
            dynamic,
        });
        let plan = Plan::new(&file("[topics.t]"), &old, &[], &BTreeMap::new());
        assert_eq!(plan.unwrap().losses.len(), 1);
    }
}

#[test]
fn a_plan_that_denies_a_user_between_two_roles_is_rejected() {
    let member = |roles: &str| format!("users.ann.roles = [{roles}]\n");
    let rule = |permission: &str| {
        format!("acls = [{{ principal = 'Role:b', {permission} = 'read', topic = 't' }}]")
    };
    for (old, new) in [
        (member("'a'"), member("'b'") + &rule("allow")),
        (member("'b'"), member("") + &rule("deny")),
        (member("") + &rule("deny"), member("'b'")),
    ] {
        assert!(
            rejection(&old, &new).contains("could skip messages"),
            "{new}"
        );
    }
    assert!(plan(&member("'a'"), &(member("'a', 'b'") + &rule("allow"))).is_ok());
    assert!(plan(&rule("deny"), &member("'b'")).is_ok());
}

#[test]
fn a_change_of_configs_counts_as_a_loss_while_a_broker_is_silent() {
    let old = "topics.t.configs.retention.ms = '1d'\n";
    let mut cluster = cluster(old);
    cluster.stored.silent_nodes.push(3);
    for (new, count) in [("[topics.t]", 1), (&format!("{old}[topics.u]"), 0)] {
        let plan = Plan::new(&file(new), &cluster, &ALL, &BTreeMap::new()).unwrap();
        assert_eq!(plan.losses.len(), count, "{new}");
    }
}

#[test]
fn a_misspelt_principal_gets_a_warning() {
    let ann = "users.ann.role = 'device'\n";
    for (principal, count) in [("User: ann", 1), ("Role:Device", 1), ("User:ann", 0)] {
        let rule = format!("acls = [{{ principal = '{principal}', deny = 'read', topic = 't' }}]");
        let warnings = plan(ann, &format!("{ann}{rule}")).expect(&rule).warnings;
        assert_eq!(warnings.len(), count, "{warnings:?}");
    }
}

#[test]
fn a_stated_or_unset_retention_is_sent_although_the_broker_has_chosen_one() {
    for (value, change) in [("24h", "retention.ms=1d"), ("unset", "retention.ms=unset")] {
        let new = format!("topics.t.configs.retention.ms = '{value}'");
        let plan = plan("topics.t.mqtt_defaults = true", &new).unwrap();

        assert_eq!(line(&plan.changes[0]), format!("change topic t: {change}"));
        assert_eq!((plan.requests.len(), plan.losses.len()), (1, 0));
    }
    assert!(steps("topics.t.mqtt_defaults = true", "[topics.t]").is_empty());
    assert!(steps("[topics.t]", "topics.t.configs.retention.ms = 'unset'").is_empty());
}

#[test]
fn a_file_that_exceeds_the_memory_is_rejected_and_a_wrong_one_at_its_first_fault() {
    let many = |item: &dyn Fn(usize) -> String| String::from_iter((0..2_000).map(item));
    let operations = many(&|_| "read,".to_owned());
    for text in [
        many(&|number| format!("[users.u{number}]\n")),
        many(&|number| format!("users.u{number}.role = 'a'\n")),
        format!(
            "users = {{ {} }}",
            many(&|number| format!("u{number} = {{}},"))
        ),
        format!("a = [{}", ",".repeat(20_000)),
        format!("acls = [{{ principal = 'User:a', topic = 't', allow = '{operations}read' }}]"),
    ] {
        let error = parse(format!("version = 1\n{text}").as_bytes()).map(drop);
        assert!(error.unwrap_err().contains("too large to plan in 1"));
    }

    for wrong in ["pump-1,21.5\n", "[\n{\"a\": 1},\n"] {
        let error = parse(wrong.repeat(10_000).as_bytes()).map(drop);
        assert!(error.unwrap_err().starts_with("1: invalid TOML"));
    }
}

#[test]
fn a_deny_that_may_deny_nobody_gets_one_warning() {
    let ann = "users.ann.role = 'device'\n";
    for (principal, resource, warning) in [
        (
            "User:*",
            "mqtt = 'a/${username}/#'",
            Some("only placeholders"),
        ),
        ("User:*", "mqtt = 'a/{clientId}'", Some("only placeholders")),
        ("User:*", "mqtt = 'a/%U'", Some("only placeholders")),
        ("User:*", "mqtt = 'a/%C'", Some("only placeholders")),
        ("User:*", "mqtt = 'a/*/b'", Some("no wildcard")),
        ("User:*", "mqtt = 'a/ b/#'", Some("has a blank")),
        ("User:*", "group = 'app-%u'", Some("no placeholders")),
        ("User:*", "transactional_id = 'tx-*'", Some("no wildcard")),
        (
            "Role:devices",
            "topic = 't'",
            Some("no stored user has the role"),
        ),
        ("User:bob", "topic = 't'", Some("not stored")),
        (
            "Role:device",
            "mqtt = '$SYS/users/%u/dev-%c/K%C3%BChler'",
            None,
        ),
        ("User:admin", "topic = '*'", None),
    ] {
        let rule = format!("[[acls]]\nprincipal = '{principal}'\ndeny = 'read,write'\n{resource}");
        let file = format!("{ann}{rule}");
        let warnings = plan(ann, &file).expect(&rule).warnings;

        assert_eq!(warnings.len(), usize::from(warning.is_some()), "{rule}");
        assert!(
            warnings.concat().contains(warning.unwrap_or_default()),
            "{warnings:?}"
        );
        assert!(plan(&file, &file).unwrap().warnings.is_empty());
    }
}

#[test]
fn the_topic_of_a_route_is_checked_and_listed() {
    let route = |filter: &str, rest: &str| format!("[[routes]]\nfilter = '{filter}'\n{rest}\n");
    let both = route("a/#", "topic = 'Readings'") + &route("b/#", "topic = 'Readings'");
    let planned = plan("[topics.readings]", &both).unwrap();
    assert_eq!(planned.changes.len(), 3);
    assert_eq!(
        line(&planned.changes[0]),
        "add topic Readings: partitions=1"
    );
    assert!(planned.warnings[0].contains("did you mean readings?"));

    assert!(rejection("", &(both + "partitions = 2")).contains("has 1 partitions, not 2"));
    assert!(rejection("", &route("a/#", "topic = 'mqtt.messages'")).contains("the broker"));
    for name in ["", "a/b"] {
        let text = format!(
            "version = 1\n{}",
            route("a/#", &format!("topic = '{name}'"))
        );
        let error = parse(text.as_bytes()).map(drop).unwrap_err();
        assert!(error.starts_with("4: topic: expected"), "{error}");
    }
}
