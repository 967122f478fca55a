//! The command line's commands and arguments, as clap definitions.

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, CommandFactory as _, FromArgMatches as _, Parser, Subcommand};
use mainstem_config::{IMAGE_ENTRYPOINT, IMAGE_VARIABLE, Sources};
use mainstem_process::settings::{config_from_environment, path};
use mainstem_record::PartitionId;

use crate::{
    help,
    init::InitArguments,
    log_command,
    manual::Shell,
    near_miss,
    remote_command::{
        self, Invocation, acl::AclAction, ban::BanAction, cert::CertAction, cluster::ClusterAction,
        debug::DebugAction, group::GroupAction, mqtt::MqttAction, profile::ProfileAction,
        quota::QuotaAction, schema::SchemaAction, tier::TierAction, topic::TopicAction,
        user::UserAction,
    },
};

const EXIT_CODES: &str = "Exit codes: 0 done, 1 failed, 2 usage error.";

/// One broker for MQTT devices and Kafka clients, over one segment log.
#[derive(Debug, Parser)]
#[command(name = "mainstem", version, max_term_width = 100)]
pub(crate) struct Cli {
    #[command(subcommand)]
    pub(crate) command: Command,
}

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Run a temporary node with a simulated fleet, to look around.
    ///
    /// The node listens on 127.0.0.1, on each default port that is free and otherwise on another.
    /// The demo reads no configuration file and no MAINSTEM_ variable. Ctrl-C stops the node and
    /// removes its data. In the container image, the default ports are open on all interfaces.
    Demo(mainstem_demo::demo::DemoArguments),
    /// Create the configuration and certificates of a secured node.
    ///
    /// The directory also gets an admin password. Overwrites nothing. Exit codes: 0 success, 1 nothing
    /// was written, 2 usage error.
    Init(InitArguments),
    /// Create a node's configuration and data from another broker's.
    #[command(subcommand)]
    Import(mainstem_import::ImportCommand),
    /// Run a node until SIGTERM or SIGINT.
    Serve(Box<crate::temporary::ServeCommand>),
    /// Check a configuration file, or show the effective configuration.
    #[command(subcommand)]
    Config(ConfigCommand),
    /// Manage Kafka topics; produce, consume, search and plot records.
    #[command(after_help = EXIT_CODES)]
    Topic(Invocation<TopicAction>),
    /// Give a topic a Protobuf, Avro or JSON schema for its payloads.
    #[command(
        after_help = "Exit codes: 0 done, 1 failed, 2 usage error, 3 `check` finds invalid records."
    )]
    Schema(Invocation<SchemaAction>),
    /// Show consumer groups and their lag, or reset their offsets.
    #[command(after_help = EXIT_CODES)]
    Group(Invocation<GroupAction>),
    /// Add, change, remove, list or import users.
    #[command(after_help = EXIT_CODES)]
    User(Invocation<UserAction>),
    /// Add, remove, list, check or import access rules.
    #[command(after_help = "Exit codes: 0 done, 1 failed, 2 usage error, 3 `check` denies.")]
    Acl(Invocation<AclAction>),
    /// Set, remove or list client quotas.
    #[command(after_help = EXIT_CODES)]
    Quota(Invocation<QuotaAction>),
    /// Ban users, client ids or IP addresses.
    #[command(after_help = EXIT_CODES)]
    Ban(Invocation<BanAction>),
    /// Issue, renew, revoke and list TLS certificates.
    #[command(after_help = EXIT_CODES)]
    Cert(Invocation<CertAction>),
    /// Publish and subscribe; inspect devices and retained messages.
    #[command(after_help = EXIT_CODES)]
    Mqtt(Invocation<MqttAction>),
    /// Copy messages to and from another MQTT broker or Kafka cluster.
    #[command(after_help = EXIT_CODES)]
    Link(Invocation<crate::remote_command::link::LinkAction>),
    /// Check health, change broker configs, drain and remove nodes.
    Cluster(Invocation<ClusterAction>),
    /// Print the set-up of a cluster as a file for `apply`.
    ///
    /// The file is TOML, and has the cluster's configs, topics, schemas, routes, users, ACLs, quotas
    /// and links. It has no password. The command needs a super user.
    #[command(after_help = EXIT_CODES)]
    Export(remote_command::setup::ExportArguments),
    /// Print what `apply` would change, and change nothing.
    #[command(
        after_help = "Exit codes: 0 nothing differs, 1 failed or rejected, 2 usage error or invalid file, 3 `apply` would make changes."
    )]
    Diff(remote_command::setup::DiffArguments),
    /// Make a cluster's set-up match a file.
    ///
    /// An object that the file lists gets exactly the listed properties. Other objects stay, unless
    /// --prune names their kind. No topic is ever deleted. The command stops at the first failure, and
    /// repeating it finishes the work. It needs a super user.
    #[command(
        after_help = "Exit codes: 0 done, 1 failed or rejected, 2 usage error or invalid file."
    )]
    Apply(remote_command::setup::ApplyArguments),
    /// Back a running cluster up to an object store or a file.
    ///
    /// Both hold topics, configs, routes, users, ACLs, group offsets, MQTT sessions and retained
    /// messages. With --to, the backup also holds the records of topics, and sends only those that the
    /// store lacks. Repeating the command resumes an interrupted backup.
    #[command(
        after_help = "Exit codes: 0 done, 1 failed, 2 usage error, 3 the backup lacks records."
    )]
    Backup(crate::remote_command::backup::BackupArguments),
    /// Restore a backup into a running, empty cluster.
    #[command(after_help = EXIT_CODES)]
    Restore(crate::remote_command::backup::RestoreArguments),
    /// Inspect and manage tiered storage.
    Tier(Invocation<TierAction>),
    /// Collect what a bug report needs from a running cluster.
    #[command(after_help = EXIT_CODES)]
    Debug(Invocation<DebugAction>),
    /// Store the address and login of a cluster under a name.
    #[command(after_help = EXIT_CODES)]
    Profile(Invocation<ProfileAction>),
    /// Measure rate, latency and losses of any MQTT or Kafka broker.
    ///
    /// With --mqtt and --kafka, devices publish at QoS 1 and a Kafka consumer reads their messages.
    /// Unless both addresses belong to one Mainstem cluster, a bridge must copy the payloads of
    /// mainstem-bench/# to the Kafka topic mainstem-bench. With --mqtt alone, an MQTT subscriber
    /// reads them. With --kafka alone, a producer with acks=all sends them.
    ///
    /// A run writes only to the topic mainstem-bench, and leaves its records there. The load competes
    /// with the brokers' other clients, and subscribers of # get it too. At a Mainstem node with real
    /// data, give --kafka too: a topic that a publish creates competes for the disk share of such topics.
    #[command(
        after_help = "Exit codes: 0 every message arrived, 1 failed, 2 usage error, 3 a message did not arrive."
    )]
    Bench(Box<mainstem_demo::bench::BenchArguments>),
    /// Inspect the log files of a running or stopped node, read-only.
    #[command(subcommand)]
    Log(LogCommand),
    /// Print the completion script for a shell.
    ///
    /// For example, `source <(mainstem completions bash)`.
    Completions {
        /// The shell.
        shell: Shell,
    },
    /// Write the man pages: mainstem.1, and one for each subcommand.
    Man {
        /// Created if it is missing. Pages in it are overwritten.
        #[arg(value_parser = path())]
        directory: PathBuf,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum LogCommand {
    /// Verify every record batch, index, digest and synced position, and report corruption.
    ///
    /// Prints one line per finding, then a summary. `damage`: durably stored data is corrupt or
    /// missing; the line gives the file, byte position and offsets. This includes an offset gap
    /// between two segments, and a missing segment that is known to have been synced. `unreadable`:
    /// a file system error prevented the check. `note`: expected after a crash or on a running
    /// node, such as a torn write above the synced position, which the next start truncates.
    /// Killing a node causes no damage.
    ///
    /// Cluster metadata is not read, so the loss of a partition's oldest segments looks like
    /// retention, and the loss of a whole partition looks like a deleted topic. On a node of a
    /// cluster, a gap between intact segments is a note, because another node may hold the records.
    ///
    /// Exit codes: 0 no damage, 1 read error, 2 usage error, 3 damage found.
    Verify(VerifyArguments),
    /// Print the contents of the log files: synced positions, segments, index files, producer state
    /// and record batches.
    ///
    /// Prints one line per item: its kind, then `name=value` pairs. Corrupt batches are marked and
    /// skipped.
    ///
    /// Exit codes: 0 success, 1 read error, 2 usage error.
    Dump(DumpArguments),
}

#[derive(Debug, Args)]
pub(crate) struct VerifyArguments {
    /// A node's data directory, or its log directory.
    #[arg(value_parser = path())]
    pub(crate) dir: PathBuf,
    /// Print one JSON object per line instead of text.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Args)]
pub(crate) struct DumpArguments {
    /// A node's data directory, or its log directory.
    #[arg(value_parser = path())]
    pub(crate) dir: PathBuf,
    /// Dump only this partition, given as in its directory path.
    #[arg(long, value_name = "TOPIC-ID/INDEX", value_parser = log_command::parse_partition)]
    pub(crate) partition: Option<PartitionId>,
    /// Omit record batches and journal records.
    #[arg(long, conflicts_with = "records")]
    pub(crate) no_batches: bool,
    /// Print the records of each batch: offset, timestamp, key, sizes and header names.
    #[arg(long)]
    pub(crate) records: bool,
    /// Print every entry in each section of the index files.
    #[arg(long)]
    pub(crate) index: bool,
    /// Print one JSON object per line instead of text.
    #[arg(long)]
    pub(crate) json: bool,
}

#[derive(Debug, Subcommand)]
pub(crate) enum ConfigCommand {
    /// Validate a configuration file and report every unknown key and invalid value.
    ///
    /// A TLS or bootstrap password file that is bad or missing on this machine is a warning.
    Check {
        /// The configuration file: TOML, or Kafka's server.properties.
        #[arg(value_parser = path())]
        file: PathBuf,
        /// Print JSON instead of text.
        #[arg(long)]
        json: bool,
    },
    /// Print every key with its effective value and its source, for the same file, environment and
    /// flags as `serve` takes. Secrets are hidden.
    Show(Box<ShowArguments>),
}

#[derive(Debug, Args)]
pub(crate) struct ShowArguments {
    /// The same as --config.
    #[arg(value_parser = path(), conflicts_with = "config")]
    pub(crate) file: Option<PathBuf>,
    #[command(flatten)]
    pub(crate) serve: ServeArguments,
    /// Print JSON instead of TOML.
    #[arg(long)]
    pub(crate) json: bool,
}

/// Flags override environment variables (`MAINSTEM_DATA_DIR` for data.dir and so on), which
/// override the configuration file.
#[derive(Debug, Args)]
pub struct ServeArguments {
    /// Configuration file: TOML, or Kafka's server.properties. Every key is described in
    /// config/mainstem.toml [default: the variable MAINSTEM_CONFIG].
    #[arg(long, value_name = "FILE", value_parser = path())]
    pub(crate) config: Option<PathBuf>,
    /// Data directory, created on the first start [default: ./data].
    #[arg(long, value_name = "DIR")]
    pub(crate) data_dir: Option<PathBuf>,
    /// Node id in the cluster; cannot change once the data directory exists [default: 1].
    #[arg(long, value_name = "N")]
    node_id: Option<String>,
    /// Inter-node listen address [default: none, or 127.0.0.1:9301 with --cluster-seeds].
    #[arg(long, value_name = "ADDRESS")]
    cluster_listen: Option<String>,
    /// Inter-node addresses of the initial nodes, the same list on every node. Once all have
    /// started they bootstrap the cluster; later nodes join through any of them. Non-loopback
    /// addresses also require cluster.secret.
    #[arg(long, value_name = "HOST:PORT,...")]
    cluster_seeds: Option<String>,
    /// Kafka listen address. Every listen address is HOST:PORT, or :PORT for all interfaces; port 0
    /// picks a free port, and an empty address switches the listener off [default: 127.0.0.1:9092].
    #[arg(long, value_name = "ADDRESS")]
    kafka_listen: Option<String>,
    /// MQTT listen address [default: 127.0.0.1:1883].
    #[arg(long, value_name = "ADDRESS")]
    mqtt_listen: Option<String>,
    /// MQTT over WebSocket listen address [default: 127.0.0.1:8083].
    #[arg(long, value_name = "ADDRESS")]
    mqtt_ws_listen: Option<String>,
    /// MQTT over TLS listen address, usually with port 8883 [default: none].
    #[arg(long, value_name = "ADDRESS")]
    mqtt_tls_listen: Option<String>,
    /// MQTT over secure WebSocket listen address, usually with port 8084 [default: none].
    #[arg(long, value_name = "ADDRESS")]
    mqtt_wss_listen: Option<String>,
    /// Admin HTTP listen address for metrics, health and status [default: 127.0.0.1:9404].
    #[arg(long, value_name = "ADDRESS")]
    admin_listen: Option<String>,
    /// Host and port advertised to Kafka clients [default: the listen address].
    #[arg(long, value_name = "HOST:PORT")]
    kafka_advertise: Option<String>,
    /// Allow listeners on non-loopback addresses without security or without TLS. It turns no
    /// check off.
    #[arg(long)]
    insecure: bool,
    /// Set any configuration key, for example --set num.partitions=4. May be repeated.
    #[arg(long, value_name = "KEY=VALUE")]
    pub(crate) set: Vec<String>,
    /// True if the entrypoint of the container image starts the node.
    #[arg(skip)]
    pub(crate) is_entrypoint: bool,
}

/// Parses the process's arguments. The error is a usage error, or the requested help.
pub(crate) fn try_parse(arguments: Vec<OsString>) -> Result<Cli, clap::Error> {
    let words = remote_command::hoist_command(arguments);
    let words = remote_command::topic::rename_topic_configs(words);
    let words = remote_command::link::rename_ca(words);

    let command = help::complete(with_aliases(Cli::command()));
    let matches = command
        .try_get_matches_from(&words)
        .map_err(|error| near_miss::with_tips(error, &Cli::command(), &words))?;
    Cli::from_arg_matches(&matches)
}

/// Makes `remove` and `delete` aliases of each other in all subcommands.
fn with_aliases(mut command: clap::Command) -> clap::Command {
    for (name, alias) in [("remove", "delete"), ("delete", "remove")] {
        if command.find_subcommand(alias).is_none() {
            command = command.mut_subcommands(|one| {
                if one.get_name() == name {
                    one.alias(alias)
                } else {
                    one
                }
            });
        }
    }
    command.mut_subcommands(with_aliases)
}

/// Splits `--set` options into keys and values.
pub(crate) fn settings(pairs: &[String]) -> Vec<(String, String)> {
    let settings = pairs.iter().map(|pair| {
        // Without `=` the value is empty, but a typing mistake must not switch a listener off.
        let is_listener = pair.ends_with(".listen") && pair != "cluster.listen";
        let missing = if is_listener { "(missing)" } else { "" };
        let (key, value) = pair.split_once('=').unwrap_or((pair, missing));
        (key.trim().to_owned(), value.trim().to_owned())
    });
    settings.collect()
}

// === impl ServeArguments ===

impl ServeArguments {
    /// Returns the configuration file named by `--config`, or else by the environment.
    pub fn file(&self) -> Option<PathBuf> {
        self.config.clone().or_else(config_from_environment)
    }

    /// Returns the configuration sources from the environment and the flags. The file is not
    /// included.
    pub fn sources(&self) -> Sources {
        let mut flags = settings(&self.set);
        let data_dir = self
            .data_dir
            .as_ref()
            .map(|dir| dir.to_string_lossy().into_owned());
        let named = [
            ("data.dir", &data_dir),
            ("node.id", &self.node_id),
            ("cluster.listen", &self.cluster_listen),
            ("cluster.seeds", &self.cluster_seeds),
            ("kafka.listen", &self.kafka_listen),
            ("mqtt.listen", &self.mqtt_listen),
            ("mqtt.ws.listen", &self.mqtt_ws_listen),
            ("mqtt.tls.listen", &self.mqtt_tls_listen),
            ("mqtt.wss.listen", &self.mqtt_wss_listen),
            ("admin.listen", &self.admin_listen),
            ("kafka.advertise", &self.kafka_advertise),
        ];
        for (key, value) in named {
            flags.extend(value.clone().map(|value| (key.to_owned(), value)));
        }
        if self.insecure {
            flags.push(("insecure".to_owned(), "true".to_owned()));
        }

        let mut env = mainstem_config::process_env();
        if self.is_entrypoint {
            env.push((IMAGE_VARIABLE.to_owned(), IMAGE_ENTRYPOINT.to_owned()));
        }

        Sources {
            file: None,
            env,
            flags,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_consistent() {
        with_aliases(Cli::command()).debug_assert();
    }

    #[test]
    fn remove_and_delete_stand_for_each_other() {
        let parsed = |line: String| {
            let matches = with_aliases(Cli::command()).try_get_matches_from(line.split(' '));
            let cli = Cli::from_arg_matches(&matches.expect(&line));
            format!("{:?}", cli.expect(&line))
        };
        for command in [
            "topic",
            "group",
            "user",
            "profile",
            "mqtt sessions",
            "mqtt retained",
        ] {
            assert_eq!(
                parsed(format!("m {command} remove a")),
                parsed(format!("m {command} delete a"))
            );
        }
    }
}
