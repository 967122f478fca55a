//! `mainstem mqtt rebalance`. The command asks for each step, so an interruption ends the moves.

mod plan;

use std::{process::ExitCode, thread, time::Duration};

use clap::Args;
use hyper::StatusCode;
use mainstem_admin_types::mqtt::{ClientCounts, MoveClients, RebalanceStep};
use mainstem_env::Env;
use serde::Serialize;

use self::plan::{GroupPlan, NodePlan};
use crate::remote_command::{
    CommandError,
    client::Client,
    confirm::{self, Confirmation},
    options::ConnectionOptions,
    output,
    progress::ProgressLines,
};

const PATH: &str = "/api/v1/mqtt/rebalance";
/// The pause between two steps that move nobody.
const POLL_PAUSE: Duration = Duration::from_millis(250);
/// The time that a node which has just started gets to become ready and known to the others.
const READY_WAIT: Duration = Duration::from_secs(3);
/// The time without a move or a reconnect after which the command stops waiting for moved clients.
const RECONNECT_WAIT: Duration = Duration::from_secs(10);

#[derive(Debug, Args)]
pub(crate) struct RebalanceArguments {
    /// Only print how many clients each node would disconnect.
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    confirmation: Confirmation,
}

/// The plans for the brokers and for the gateways.
struct Plans([GroupPlan; 2]);

/// The output of the command.
#[derive(Serialize)]
struct RebalanceReport<'a> {
    dry_run: bool,
    planned: usize,
    moved: usize,
    nodes: Vec<&'a NodePlan>,
}

/// One rebalance.
struct Run {
    id: u32,
    began_ms: i64,
    /// The number of moves that the operator has agreed to.
    announced: usize,
}

// === impl Plans ===

impl Plans {
    fn new(counts: &ClientCounts) -> Self {
        Self([false, true].map(|of_gateways| GroupPlan::new(&counts.nodes, of_gateways)))
    }

    fn sum(&self, of: fn(&GroupPlan) -> usize) -> usize {
        self.0.iter().map(of).sum()
    }

    fn planned(&self) -> usize {
        self.sum(|plan| plan.sum(|node| node.planned))
    }

    fn moved(&self) -> usize {
        self.sum(|plan| plan.sum(|node| node.moved))
    }

    /// Performs one step, and returns whether the step was a move.
    fn step(&mut self, client: &Client, run: &Run) -> Result<bool, CommandError> {
        let mut next = self.0.iter().find_map(GroupPlan::next_move);
        if let Some((_, to)) = &mut next {
            to.truncate(run.announced.saturating_sub(self.moved()));
        }
        next.take_if(|(_, to)| to.is_empty());

        let step = RebalanceStep {
            run: Some(run.id),
            disconnect: next.map(|(node, to)| MoveClients {
                node,
                connected_by_ms: run.began_ms,
                to,
            }),
        };
        let counts: ClientCounts = client.post(PATH, &step)?;
        for plan in &mut self.0 {
            if let Some(moves) = &step.disconnect {
                plan.note_move(moves.node, &moves.to[..counts.moved.min(moves.to.len())]);
            }
            plan.note_counts(&counts.nodes).map_err(|node| {
                CommandError::rejected(format!("node {node} no longer accepts clients"))
            })?;
        }
        Ok(step.disconnect.is_some())
    }

    /// Moves clients until none is left to move, and the moved ones have stopped arriving.
    fn carry_out(&mut self, client: &Client, run: &Run) -> Result<(), CommandError> {
        let env = Env::real();
        let mut lines = ProgressLines::new();
        let mut progress_at = env.now();
        let mut fewest_away = 0;

        loop {
            let has_moved = self.step(client, run)?;
            let away = self.sum(GroupPlan::on_their_way);
            if has_moved || away < fewest_away {
                fewest_away = away;
                progress_at = env.now();
            } else if away == 0 || env.now() >= progress_at + RECONNECT_WAIT {
                return Ok(());
            }

            lines.show(|| {
                let moved = self.moved();
                let left = self.sum(GroupPlan::left);
                format!("rebalancing: moved={moved} left={left} reconnecting={away}")
            });
            if !has_moved {
                thread::sleep(POLL_PAUSE);
            }
        }
    }

    /// Warns of what a rebalance has left undone, and fails if the moves were of little use.
    fn judge(&self) -> Result<(), CommandError> {
        let away = self.sum(GroupPlan::on_their_way);
        if away > 0 {
            let clients = output::counted(away, "moved client");
            output::warn(&format!("no new connection has come from {clients}"));
        }
        let has_failed = |plan: &GroupPlan| {
            let planned = plan.sum(|node| node.planned);
            plan.is_futile() || (planned > 0 && plan.left() >= planned)
        };
        if self.0.iter().any(has_failed) {
            return Err(CommandError::rejected(
                "stopped, because the clients keep returning to the same nodes; give them the \
                 addresses of all nodes, or a load balancer that is not sticky",
            ));
        }
        if self.sum(GroupPlan::left) > 0 {
            output::warn(
                "the nodes are not even yet, because some clients chose another node than the one they were \
                 sent to; run the command again",
            );
        }
        Ok(())
    }
}

/// Counts the clients, and warns of the nodes that take no part.
fn count(client: &Client) -> Result<ClientCounts, CommandError> {
    let env = Env::real();
    let deadline = env.now() + READY_WAIT;
    loop {
        let counts: ClientCounts = client.post(PATH, &RebalanceStep::default())?;
        if counts.unreachable.is_empty() || env.now() >= deadline {
            for absent in &counts.unreachable {
                output::warn(&format!(
                    "node {} is left out: {}",
                    absent.node, absent.error
                ));
            }
            return Ok(counts);
        }
        thread::sleep(POLL_PAUSE);
    }
}

/// Waits until no other rebalance runs, and then counts the clients.
fn begin(client: &Client, run: u32) -> Result<ClientCounts, CommandError> {
    let step = RebalanceStep {
        run: Some(run),
        disconnect: None,
    };
    let mut lines = ProgressLines::new();
    loop {
        match client.post(PATH, &step) {
            Err(error) if error.status() == Some(StatusCode::CONFLICT) => {
                lines.show(|| "waiting for another rebalance to end".to_owned());
                thread::sleep(POLL_PAUSE);
            }
            result => return result,
        }
    }
}

fn report_lines(report: &RebalanceReport<'_>) -> Vec<String> {
    let line = |node: &&NodePlan| {
        format!(
            "node={} role={} clients_before={} planned={} moved={} clients={}",
            node.node, node.role, node.clients_before, node.planned, node.moved, node.clients
        )
    };
    let summary = if report.dry_run {
        format!("would move {}", output::counted(report.planned, "client"))
    } else {
        format!("moved {}", output::counted(report.moved, "client"))
    };
    report.nodes.iter().map(line).chain([summary]).collect()
}

// === impl RebalanceArguments ===

impl RebalanceArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let client = Client::new(options)?;
        let mut plans = Plans::new(&count(&client)?);
        if plans.planned() > 0 {
            self.warn(plans.planned())?;
        }
        if self.dry_run || plans.planned() == 0 {
            return self.show(options, &plans);
        }

        let id = Env::real().random_u64() as u32;
        let counts = begin(&client, id)?;
        let run = Run {
            id,
            began_ms: counts.time_ms,
            announced: plans.planned(),
        };
        plans = Plans::new(&counts);
        let outcome = plans.carry_out(&client, &run);

        let code = self.show(options, &plans)?;
        outcome?;
        plans.judge()?;
        Ok(code)
    }

    fn warn(&self, planned: usize) -> Result<(), CommandError> {
        let clients = output::counted(planned, "client");
        let text = format!(
            "{clients} will move, and moving clients publishes their wills and ends their clean sessions"
        );
        if !self.dry_run && self.confirmation.is_needed() {
            return confirm::ask(&format!("Warning: {text}."));
        }
        output::warn(&text);
        Ok(())
    }

    fn show(&self, options: &ConnectionOptions, plans: &Plans) -> Result<ExitCode, CommandError> {
        let report = RebalanceReport {
            dry_run: self.dry_run,
            planned: plans.planned(),
            moved: plans.moved(),
            nodes: plans.0.iter().flat_map(|plan| &plan.nodes).collect(),
        };
        output::show(options, &report, report_lines)
    }
}
