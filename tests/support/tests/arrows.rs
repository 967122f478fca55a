//! Dependencies between our crates point one way: what `ARCHITECTURE.md` draws is what cargo sees.

use std::{
    collections::{BTreeMap, BTreeSet},
    path::Path,
    process::Command,
};

use mainstem_tests::workspace_root;

/// Crate -> our crates that it may depend on. What is not here may depend on none.
const ALLOWED: &[(&str, &[&str])] = &[
    ("mainstem-env", &[]),
    ("mainstem-payload", &[]),
    ("mainstem-sparkplug", &["mainstem-payload"]),
    ("mainstem-record", &["mainstem-env"]),
    ("mainstem-config", &["mainstem-env", "mainstem-record"]),
    // The log is told what to do: it never reads metadata or the configuration.
    ("mainstem-log", &["mainstem-env", "mainstem-record"]),
    // Nor does the tier.
    (
        "mainstem-tier",
        &["mainstem-env", "mainstem-record", "mainstem-log"],
    ),
    // Connections carry bodies that they do not read: no metadata and no log.
    ("mainstem-peers", &["mainstem-env", "mainstem-record"]),
    (
        "mainstem-metadata",
        &[
            "mainstem-env",
            "mainstem-record",
            "mainstem-config",
            "mainstem-peers",
        ],
    ),
    (
        "mainstem-clock",
        &[
            "mainstem-env",
            "mainstem-record",
            "mainstem-peers",
            "mainstem-metadata",
        ],
    ),
    // Machines of the seal protocol: what is committed is metadata's to decide.
    (
        "mainstem-replication",
        &[
            "mainstem-env",
            "mainstem-record",
            "mainstem-config",
            "mainstem-peers",
            "mainstem-log",
            "mainstem-metadata",
        ],
    ),
    // The broker's layers fill in the API's types.
    (
        "mainstem-admin-types",
        &[
            "mainstem-env",
            "mainstem-record",
            "mainstem-config",
            "mainstem-metadata",
        ],
    ),
    // The broker's layers, each of which may also use `BELOW_BROKER`.
    ("mainstem-broker-core", &[]),
    ("mainstem-broker-mapping", &["mainstem-broker-core"]),
    ("mainstem-broker-follower", &["mainstem-broker-mapping"]),
    ("mainstem-broker-groups", &["mainstem-broker-core"]),
    (
        "mainstem-broker-security",
        &["mainstem-broker-core", "mainstem-broker-mapping"],
    ),
    // The parts of the MQTT engine that need no session.
    (
        "mainstem-broker-mqtt-base",
        &["mainstem-broker-core", "mainstem-broker-mapping"],
    ),
    (
        "mainstem-broker-mqtt-routes",
        &[
            "mainstem-broker-core",
            "mainstem-broker-mapping",
            "mainstem-broker-security",
            "mainstem-broker-mqtt-base",
        ],
    ),
    (
        "mainstem-broker-mqtt-retained",
        &[
            "mainstem-broker-core",
            "mainstem-broker-mapping",
            "mainstem-broker-mqtt-base",
            "mainstem-broker-mqtt-routes",
        ],
    ),
    (
        "mainstem-broker-mqtt-delayed",
        &[
            "mainstem-broker-core",
            "mainstem-broker-mapping",
            "mainstem-broker-security",
            "mainstem-broker-mqtt-base",
        ],
    ),
    (
        "mainstem-broker-mqtt",
        &[
            "mainstem-broker-mqtt-base",
            "mainstem-broker-mqtt-routes",
            "mainstem-broker-mqtt-retained",
            "mainstem-broker-mqtt-delayed",
            "mainstem-broker-follower",
            "mainstem-broker-core",
            "mainstem-broker-mapping",
            "mainstem-broker-security",
        ],
    ),
    (
        "mainstem-broker-kafka",
        &[
            "mainstem-broker-core",
            "mainstem-broker-groups",
            "mainstem-broker-security",
        ],
    ),
    (
        "mainstem-broker",
        &[
            "mainstem-broker-kafka",
            "mainstem-broker-core",
            "mainstem-broker-mapping",
            "mainstem-broker-groups",
            "mainstem-broker-security",
            "mainstem-broker-mqtt",
        ],
    ),
    (
        "mainstem-net",
        &["mainstem-env", "mainstem-record", "mainstem-config"],
    ),
    // Kafka and MQTT meet as records of a partition, never as code.
    (
        "mainstem-kafka",
        &[
            "mainstem-env",
            "mainstem-config",
            "mainstem-record",
            "mainstem-net",
            "mainstem-broker-kafka",
        ],
    ),
    (
        "mainstem-mqtt",
        &[
            "mainstem-env",
            "mainstem-record",
            "mainstem-config",
            "mainstem-broker",
            "mainstem-net",
            "mainstem-admin-types",
        ],
    ),
    // Links are clients of both protocols.
    (
        "mainstem-links",
        &[
            "mainstem-env",
            "mainstem-net",
            "mainstem-record",
            "mainstem-config",
            "mainstem-log",
            "mainstem-metadata",
            "mainstem-broker-core",
            "mainstem-broker-mapping",
            "mainstem-broker-follower",
            "mainstem-broker",
            "mainstem-kafka",
            "mainstem-mqtt",
            "mainstem-admin-types",
        ],
    ),
    (
        "mainstem-http-client",
        &[
            "mainstem-payload",
            "mainstem-env",
            "mainstem-config",
            "mainstem-broker-security",
        ],
    ),
    // The operator's side, on which neither the broker nor a protocol depends.
    (
        "mainstem-admin-backup",
        &[
            "mainstem-env",
            "mainstem-config",
            "mainstem-record",
            "mainstem-log",
            "mainstem-tier",
            "mainstem-metadata",
            "mainstem-replication",
            "mainstem-broker-core",
            "mainstem-broker-mapping",
            "mainstem-broker-security",
            "mainstem-broker-groups",
            "mainstem-broker-mqtt",
            "mainstem-broker",
            "mainstem-admin-types",
        ],
    ),
    (
        "mainstem-admin-operator",
        &[
            "mainstem-env",
            "mainstem-config",
            "mainstem-record",
            "mainstem-log",
            "mainstem-peers",
            "mainstem-metadata",
            "mainstem-broker-core",
            "mainstem-broker-mapping",
            "mainstem-payload",
            "mainstem-broker-security",
            "mainstem-broker-groups",
            "mainstem-broker-mqtt",
            "mainstem-sparkplug",
            "mainstem-broker",
            "mainstem-admin-backup",
            "mainstem-admin-types",
            "mainstem-http-client",
        ],
    ),
    // The parts of the binary. None of them wires a node, which is left to `mainstem`.
    (
        "mainstem-process",
        &[
            "mainstem-env",
            "mainstem-config",
            "mainstem-metadata",
            "mainstem-broker-core",
            "mainstem-broker-security",
            "mainstem-net",
        ],
    ),
    (
        "mainstem-admin-api",
        &[
            "mainstem-env",
            "mainstem-config",
            "mainstem-record",
            "mainstem-log",
            "mainstem-peers",
            "mainstem-metadata",
            "mainstem-replication",
            "mainstem-broker",
            "mainstem-net",
            "mainstem-links",
            "mainstem-process",
            "mainstem-admin-backup",
            "mainstem-admin-operator",
            "mainstem-admin-types",
            "mainstem-broker-core",
        ],
    ),
    // The demo's clients reach a node only through its listeners.
    (
        "mainstem-demo",
        &[
            "mainstem-payload",
            "mainstem-env",
            "mainstem-config",
            "mainstem-links",
            "mainstem-process",
            "mainstem-http-client",
        ],
    ),
    (
        "mainstem-mosquitto",
        &["mainstem-config", "mainstem-broker"],
    ),
    (
        "mainstem-import",
        &[
            "mainstem-env",
            "mainstem-config",
            "mainstem-broker",
            "mainstem-links",
            "mainstem-process",
            "mainstem-mosquitto",
        ],
    ),
    (
        "mainstem-cli",
        &[
            "mainstem-payload",
            "mainstem-sparkplug",
            "mainstem-env",
            "mainstem-config",
            "mainstem-record",
            "mainstem-log",
            "mainstem-tier",
            "mainstem-metadata",
            "mainstem-broker",
            "mainstem-net",
            "mainstem-links",
            "mainstem-process",
            "mainstem-admin-api",
            "mainstem-demo",
            "mainstem-import",
            "mainstem-mosquitto",
            "mainstem-http-client",
            "mainstem-admin-backup",
            "mainstem-admin-operator",
            "mainstem-admin-types",
        ],
    ),
    (
        "mainstem",
        &[
            "mainstem-http-client",
            "mainstem-process",
            "mainstem-admin-api",
            "mainstem-demo",
            "mainstem-import",
            "mainstem-cli",
            "mainstem-clock",
            "mainstem-env",
            "mainstem-record",
            "mainstem-config",
            "mainstem-log",
            "mainstem-tier",
            "mainstem-peers",
            "mainstem-metadata",
            "mainstem-replication",
            "mainstem-broker",
            "mainstem-net",
            "mainstem-links",
            "mainstem-kafka",
            "mainstem-mqtt",
            "mainstem-admin-backup",
            "mainstem-admin-operator",
            "mainstem-admin-types",
        ],
    ),
    // A world for tests: nobody but tests depends on it.
    ("mainstem-simulation", &["mainstem-env"]),
    // Whole nodes inside a test's process.
    (
        "mainstem-test-rig",
        &[
            "mainstem",
            "mainstem-env",
            "mainstem-config",
            "mainstem-metadata",
        ],
    ),
    // Tests only: it depends on nothing outside of them.
    ("mainstem-simulation-node", &[]),
    ("mainstem-simulation-cluster", &[]),
    ("mainstem-broker-tests", &[]),
    ("mainstem-features", &[]),
    // Hostile bytes for the log, the record model, peers, clients, logins and imports, in that world.
    (
        "mainstem-fuzz",
        &[
            "mainstem-mosquitto",
            "mainstem-sparkplug",
            "mainstem-payload",
            "mainstem",
            "mainstem-links",
            "mainstem-broker",
            "mainstem-env",
            "mainstem-record",
            "mainstem-log",
            "mainstem-tier",
            "mainstem-peers",
            "mainstem-metadata",
            "mainstem-replication",
            "mainstem-simulation",
            "mainstem-test-rig",
            "mainstem-tests",
        ],
    ),
    // Whole-binary tests know the product from outside only.
    ("mainstem-tests", &[]),
    // A whole node is measured with devices in its own process.
    (
        "mainstem-devices-bench",
        &[
            "mainstem",
            "mainstem-env",
            "mainstem-config",
            "mainstem-metadata",
            "mainstem-process",
            "mainstem-admin-api",
        ],
    ),
    // The log by itself is measured without metadata, protocols and RocksDB.
    (
        "mainstem-log-bench",
        &["mainstem-env", "mainstem-record", "mainstem-log"],
    ),
];

const BELOW_BROKER: &[&str] = &[
    "mainstem-admin-types",
    "mainstem-sparkplug",
    "mainstem-payload",
    "mainstem-env",
    "mainstem-record",
    "mainstem-config",
    "mainstem-log",
    "mainstem-tier",
    "mainstem-peers",
    "mainstem-metadata",
    "mainstem-replication",
];

/// An outside crate that only these of ours may use.
const CONFINED: &[(&str, &[&str])] = &[
    ("rocksdb", &["mainstem-metadata"]),
    ("openraft", &["mainstem-metadata"]),
    (
        "kafka-protocol",
        &[
            "mainstem-kafka",
            "mainstem-links",
            "mainstem-demo",
            "mainstem-fuzz",
        ],
    ),
    ("tungstenite", &["mainstem-mqtt"]),
    ("hmac", &["mainstem-peers"]),
    ("sha2", &["mainstem-peers"]),
    ("axum", &["mainstem-admin-api"]),
    (
        "clap",
        &[
            "mainstem-cli",
            "mainstem-demo",
            "mainstem-import",
            "mainstem-mosquitto",
            "mainstem-process",
        ],
    ),
];

/// The record model, the configuration, the API's types and the mapping run without a runtime.
const WITHOUT_TOKIO: &[&str] = &[
    "mainstem-record",
    "mainstem-config",
    "mainstem-admin-types",
    "mainstem-broker-mapping",
];

/// What cargo prints for these arguments, in the workspace.
fn cargo(arguments: &str) -> String {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let output = Command::new(cargo)
        .args(arguments.split(' '))
        .arg("--offline")
        .current_dir(workspace_root())
        .output()
        .expect("cargo runs");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    String::from_utf8(output.stdout).expect("text")
}

/// What cargo knows of the workspace.
fn workspace() -> serde_json::Value {
    serde_json::from_str(&cargo("metadata --format-version 1 --no-deps")).expect("JSON")
}

/// Crate -> what it depends on outside its own tests.
fn dependencies() -> BTreeMap<String, BTreeSet<String>> {
    let metadata = workspace();
    let text = |value: &serde_json::Value| value.as_str().expect("text").to_owned();
    let packages = metadata["packages"]
        .as_array()
        .expect("packages")
        .iter()
        .map(|package| {
            let needed = package["dependencies"]
                .as_array()
                .expect("dependencies")
                .iter();
            let normal = needed.filter(|dependency| dependency["kind"] != "dev");
            (
                text(&package["name"]),
                normal.map(|dependency| text(&dependency["name"])).collect(),
            )
        });
    packages.collect()
}

#[test]
fn dependencies_point_one_way() {
    let allowed: BTreeMap<&str, &[&str]> = ALLOWED.iter().copied().collect();
    let mut wrong = Vec::new();
    for (name, needed) in dependencies() {
        let Some(allowed) = allowed.get(name.as_str()) else {
            wrong.push(format!(
                "{name} has no place among the layers: add it to this test"
            ));
            continue;
        };
        for other in needed.iter().filter(|other| other.starts_with("mainstem")) {
            let is_below =
                name.starts_with("mainstem-broker") && BELOW_BROKER.contains(&other.as_str());
            if !is_below && !allowed.contains(&other.as_str()) {
                wrong.push(format!("{name} -> {other}"));
            }
        }
    }
    assert!(
        wrong.is_empty(),
        "arrows the other way:\n{}",
        wrong.join("\n")
    );
}

/// The folders of the product, from the highest layer to the lowest. A crate belongs to the last
/// one that contains it.
const LAYERS: &[&str] = &[
    "cli",
    "admin",
    "process",
    "protocols",
    "broker",
    "admin/types",
    "cluster",
    "config",
    "storage",
    "env",
];

/// An entry in `ALLOWED` cannot excuse an arrow between folders that points up.
#[test]
fn no_folder_imports_from_a_higher_layer() {
    let metadata = workspace();
    let root = metadata["workspace_root"].as_str().expect("a path");
    let packages = metadata["packages"].as_array().expect("packages");
    let layer_of = |name: &str| {
        let package = packages.iter().find(|package| package["name"] == name)?;
        let manifest = Path::new(package["manifest_path"].as_str().expect("a path"));
        let manifest = manifest.strip_prefix(root).expect("in the workspace");
        LAYERS.iter().rposition(|layer| manifest.starts_with(layer))
    };
    let layer = |name| layer_of(name).expect("a layer");
    assert!(layer("mainstem-net") < layer("mainstem-broker"));
    let mut wrong = Vec::new();
    for (name, needed) in dependencies() {
        for other in needed {
            if let (Some(from), Some(to)) = (layer_of(&name), layer_of(&other))
                && to < from
            {
                let (from, to) = (LAYERS[from], LAYERS[to]);
                wrong.push(format!("{from} -> {to}: {name} -> {other}"));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

#[test]
fn outside_crates_stay_where_they_belong() {
    let mut wrong = Vec::new();
    for (name, needed) in dependencies() {
        for (crate_name, users) in CONFINED {
            if needed.contains(*crate_name) && !users.contains(&name.as_str()) {
                wrong.push(format!("{name} -> {crate_name}"));
            }
        }
        if WITHOUT_TOKIO.contains(&name.as_str()) && needed.contains("tokio") {
            wrong.push(format!("{name} -> tokio"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// Every package that the tests of a selection are built from, with its features.
fn variants(selection: &str) -> BTreeSet<String> {
    let tree = cargo(&format!(
        "tree {selection} --prefix none --format {{p}}:{{f}}"
    ));
    let lines = tree.lines().map(|line| line.trim_end_matches(" (*)"));
    lines.map(str::to_owned).collect()
}

#[test]
fn tests_of_one_crate_compile_no_second_variant_of_anything() {
    let whole = variants("--workspace");
    for name in dependencies().keys() {
        let own = variants(&format!("-p {name} -p mainstem-features"));
        let other: Vec<_> = own.difference(&whole).collect();
        assert!(
            other.is_empty(),
            "{name}: add the missing features to tests/features/Cargo.toml: {other:#?}"
        );
    }
}

#[test]
fn tests_of_the_brokers_layers_compile_no_protocol() {
    for layer in [
        "",
        "-core",
        "-mapping",
        "-security",
        "-groups",
        "-kafka",
        "-mqtt",
    ] {
        let used = variants(&format!("-p mainstem-broker{layer}"));
        assert!(used.iter().any(|it| it.starts_with("mainstem-log ")));
        assert!(
            !used.iter().any(|it| it.starts_with("mainstem-net ")),
            "mainstem-broker{layer}"
        );
    }
}

#[test]
fn the_kafka_server_compiles_without_the_mqtt_engine() {
    let used = variants("-p mainstem-kafka --edges no-dev");
    let uses = |name: &str| used.iter().any(|package| package.starts_with(name));
    assert!(uses("mainstem-broker-groups "));
    assert!(!uses("mainstem-broker-mqtt "));
}

#[test]
fn protocols_do_not_reach_through_the_facade() {
    let mut paths = vec![
        workspace_root().join("protocols/kafka/src"),
        workspace_root().join("protocols/links/src"),
        workspace_root().join("protocols/mqtt/src"),
    ];
    while let Some(path) = paths.pop() {
        if path.is_dir() {
            let entries = std::fs::read_dir(path).expect("a directory");
            paths.extend(entries.map(|entry| entry.expect("an entry").path()));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = std::fs::read_to_string(&path).expect("a source file");
            assert!(
                !source.contains(".core()"),
                "{} calls `core()`: give the facade a method instead",
                path.display()
            );
        }
    }
}

/// `make test-long` also looks for their symbols in the release binary.
#[test]
fn planted_bugs_are_not_in_the_release_profile() {
    let manifest = std::fs::read_to_string(workspace_root().join("Cargo.toml")).expect("manifest");
    let tables = manifest.split("\n[");
    let release: Vec<_> = tables
        .filter(|table| table.starts_with("profile.release"))
        .collect();
    assert!(!release.is_empty(), "no release profile");
    for table in release {
        assert!(!table.contains("debug-assertions"), "{table}");
    }
}
