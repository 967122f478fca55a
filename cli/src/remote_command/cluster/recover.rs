//! `mainstem cluster recover` recovers from a lost majority, offline, in the data directory of a
//! stopped node.

use std::{path::PathBuf, process::ExitCode, time::Duration};

use clap::Args;
use mainstem_env::Env;
use mainstem_metadata::{Identity, Recovery, RecoveryPlan};
use mainstem_process::{
    data_dir::{self, DataDirError},
    escape,
};
use mainstem_record::BrokerId;
use serde::Serialize;

use crate::remote_command::{CommandError, options::ConnectionOptions, output};

/// The timeout for probing whether a supposedly lost node accepts connections.
const PROBE_MAX: Duration = Duration::from_secs(1);
/// The exit code of a run that has only shown the plan.
const NOT_CONFIRMED: u8 = 3;
/// The losses that the plan cannot list. A survivor's own metadata shows the survivor as in sync,
/// however long the survivor was disconnected.
const UNKNOWN: &str = "what the other nodes acknowledged after the survivors last reached them; every \
                       such record, in any partition, and every such metadata change is lost";

#[derive(Debug, Args)]
pub(crate) struct RecoverArguments {
    /// The data directory of a surviving node, which must be stopped.
    #[arg(long, value_name = "DIR", value_parser = mainstem_process::settings::path())]
    data_dir: PathBuf,
    /// The ids of the other nodes that have survived, separated by commas.
    #[arg(long, value_name = "IDS", value_delimiter = ',')]
    survivors: Vec<i32>,
    /// Carry the recovery out. Without this, nothing is changed.
    #[arg(long)]
    yes: bool,
}

/// The recovery plan as the command prints it.
#[derive(Serialize)]
struct Report {
    node: i32,
    last_term: u64,
    last_index: u64,
    survivors: Vec<i32>,
    lost_nodes: Vec<i32>,
    partitions: usize,
    losses: Vec<Loss>,
    brokers_needed: usize,
    /// A description of the possible losses beyond `losses`.
    unknown: &'static str,
}

/// A range of offsets in one partition that may be lost.
#[derive(Serialize)]
struct Loss {
    partition: String,
    from: i64,
    /// The exclusive end, or `None` for the end of the log.
    to: Option<i64>,
}

impl Report {
    fn of(recovery: &Recovery, plan: &RecoveryPlan) -> Self {
        let image = recovery.image();
        let (last_term, last_index) = recovery.last_entry();
        let losses = plan.losses.iter().flat_map(|loss| {
            let sealed = loss.sealed.iter().map(|(from, to)| (from.0, Some(to.0)));
            let ranges = sealed.chain(loss.open_from.map(|from| (from.0, None)));
            ranges.map(|(from, to)| Loss {
                partition: image.partition_name(loss.partition).to_string(),
                from,
                to,
            })
        });

        Self {
            node: recovery.node().0,
            last_term,
            last_index,
            survivors: plan.survivors.iter().map(|id| id.0).collect(),
            lost_nodes: plan.lost.keys().map(|id| id.0).collect(),
            partitions: image.partitions().count(),
            losses: losses.collect(),
            brokers_needed: plan.brokers_needed,
            unknown: UNKNOWN,
        }
    }

    fn lines(&self) -> Vec<String> {
        let ids = |ids: &[i32]| output::list(&ids.iter().map(i32::to_string).collect::<Vec<_>>());
        let mut lines = vec![
            format!(
                "node {} becomes the only voter; its metadata ends at term {}, index {}",
                self.node, self.last_term, self.last_index
            ),
            format!("surviving nodes: {}", ids(&self.survivors)),
            format!("nodes given up for good: {}", ids(&self.lost_nodes)),
            "may be lost: records written with acks=0, acks=1 or QoS 0, and records that a \
             survivor had not synced if it lost power"
                .to_owned(),
        ];

        lines.extend(self.losses.iter().map(|loss| {
            let to = loss
                .to
                .map_or("the end".to_owned(), |to| (to - 1).to_string());
            let partition = escape::value(&loss.partition);
            let from = loss.from;
            format!("may be lost: partition {partition}, offsets {from} to {to}")
        }));

        lines.push(format!(
            "all {} partitions continue behind a gap in their offsets",
            self.partitions
        ));
        lines.push(format!("this plan cannot know {}", self.unknown));
        lines
    }
}

impl RecoverArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let runtime = tokio::runtime::Builder::new_current_thread()
            .enable_all()
            .build()
            .map_err(CommandError::Runtime)?;
        runtime.block_on(async { self.recover(&Env::real(), options).await })
    }

    async fn recover(
        &self,
        env: &Env,
        options: &ConnectionOptions,
    ) -> Result<ExitCode, CommandError> {
        // The identity is read first, because taking the lock would create the directory.
        let identity = Identity::read(env, &self.data_dir).await;
        identity.map_err(|error| CommandError::rejected(format!("no data directory: {error}")))?;
        let _lock = data_dir::lock(env, &self.data_dir).map_err(|error| match error {
            DataDirError::InUse { .. } => CommandError::rejected(format!("{error}; stop it first")),
            error => CommandError::rejected(error),
        })?;

        let recovery = Recovery::open(env, &self.data_dir)
            .await
            .map_err(CommandError::rejected)?;
        let others: Vec<BrokerId> = self.survivors.iter().copied().map(BrokerId).collect();
        let plan = recovery.plan(&others).map_err(CommandError::rejected)?;

        for (node, address) in &plan.lost {
            if let Ok(true) = env.timeout(PROBE_MAX, accepts(env, address)).await {
                return Err(CommandError::rejected(format!(
                    "node {node} accepts connections at {address}, so it is not lost: name it in \
                     --survivors, or stop it for good"
                )));
            }
        }

        let report = Report::of(&recovery, &plan);
        output::show_or_fail(options, &report, Report::lines)?;
        if !self.yes {
            eprintln!("mainstem: nothing was changed; repeat with --yes to recover");
            return Ok(ExitCode::from(NOT_CONFIRMED));
        }

        recovery.apply(plan).await.map_err(CommandError::rejected)?;
        eprintln!(
            "mainstem: recovered; start the survivors, and new nodes with empty data directories: \
             some partitions have no leader until all survivors and at least {} broker(s) run",
            report.brokers_needed
        );
        Ok(ExitCode::SUCCESS)
    }
}

async fn accepts(env: &Env, address: &str) -> bool {
    let resolved = env.net.resolve(address).await;
    for address in resolved.unwrap_or_default() {
        if env.net.connect(address).await.is_ok() {
            return true;
        }
    }
    false
}
