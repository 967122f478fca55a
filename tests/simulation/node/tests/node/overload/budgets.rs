//! Watches the memory budgets of all incarnations of the nodes.

use mainstem_env::{Memory, MemoryKind};
use mainstem_simulation::{HostId, Process};

use super::LARGE_BYTES;
use crate::nodes::Nodes;

/// The overhead of a message, a request or a turn of reading, at most.
const OVERHEAD_BYTES: usize = 64 << 10;
/// The MQTT connections of a run that publish, and the input that each may always hold.
const PUBLISHERS: usize = 40;
const PUBLISHER_BYTES: usize = 5 << 10;
/// The MQTT connections of a run that subscribe, and the small messages that each may always hold.
const READERS: usize = 45;
const READER_BYTES: usize = 32 << 10;
/// The subscribers of large messages. Each is charged in full for one that it shares with others,
/// and the load of a retained one counts twice.
const LARGE_READERS: usize = 17;
/// A chunk of a segment that another node copies.
const CHUNK_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(super) struct Budgets(Vec<Budget>);

struct Budget {
    host: HostId,
    incarnation: u64,
    process: Process,
    memory: Memory,
    is_killed: bool,
    /// The highest use of each kind, in the order of [`MemoryKind::ALL`].
    peaks: [usize; MemoryKind::ALL.len()],
}

/// Returns the most bytes that `kind` may hold: its share, one overdraft, and the slack of its kind.
/// `large_bytes` is the size of the run's largest MQTT message.
fn allowed(memory: &Memory, kind: MemoryKind, large_bytes: usize, peers: usize) -> usize {
    let share = memory.share(kind).bytes_max();
    let message = LARGE_BYTES + OVERHEAD_BYTES;
    match kind {
        MemoryKind::Login => share + 2 * OVERHEAD_BYTES,
        MemoryKind::Input => {
            // A buffer counts twice, and a publish that is forwarded once more.
            let read = share + 2 * large_bytes + OVERHEAD_BYTES + PUBLISHERS * PUBLISHER_BYTES;
            read + if peers > 0 { read / 2 } else { 0 }
        }
        MemoryKind::Delivery => share + READERS * READER_BYTES + LARGE_READERS * large_bytes,
        // Each peer has a stream in each direction, and may copy a segment.
        MemoryKind::Replication => share + peers * (2 * message + CHUNK_BYTES),
        MemoryKind::Cache => memory.bytes_max() + message,
        // The second message is the last one of a read, which is charged once it exists.
        _ => share + 2 * message,
    }
}

impl Budgets {
    /// Adds the nodes that have started since the last call.
    pub(super) fn follow(&mut self, nodes: &Nodes) {
        for (host, incarnation, node) in nodes.living() {
            let mut known = self.0.iter();
            if !known.any(|budget| (budget.host, budget.incarnation) == (host, incarnation)) {
                self.0.push(Budget {
                    host,
                    incarnation,
                    process: nodes.process(host).expect("the node lives"),
                    memory: node.env.memory().clone(),
                    is_killed: false,
                    peaks: Default::default(),
                });
            }
        }
    }

    /// Notes that a node is killed. Its memory returns to the system, whatever its objects hold.
    pub(super) fn note_kill(&mut self, host: HostId) {
        for budget in &mut self.0 {
            budget.is_killed |= budget.host == host;
        }
    }

    /// Drops what is left of the incarnations that have ended.
    pub(super) fn reap(&self) {
        for budget in &self.0 {
            budget.process.reap();
        }
    }

    pub(super) fn sample(&mut self) {
        for budget in &mut self.0 {
            for (kind, peak) in MemoryKind::ALL.into_iter().zip(&mut budget.peaks) {
                *peak = budget.memory.share(kind).used().max(*peak);
            }
        }
    }

    /// Describes each share that has exceeded its size by more than its overdraft and the slack.
    pub(super) fn exceeded(&self, large_bytes: usize, peers: usize) -> Vec<String> {
        let mut found = Vec::new();
        for budget in &self.0 {
            for (kind, peak) in MemoryKind::ALL.into_iter().zip(budget.peaks) {
                let allowed = allowed(&budget.memory, kind, large_bytes, peers);
                if peak > allowed {
                    let host = budget.host;
                    found.push(format!("{host:?} held {peak} of {kind:?}, over {allowed}"));
                }
            }
        }
        found
    }

    /// Whether some node has used at least half of its share of `kind`.
    pub(super) fn was_used(&self, kind: MemoryKind) -> bool {
        let is_used = |budget: &Budget| {
            budget.peaks[kind as usize] >= budget.memory.share(kind).bytes_max() / 2
        };
        self.0.iter().any(is_used)
    }

    /// Describes the shares of these kinds that hold anything now.
    pub(super) fn held(&self, is_counted: impl Fn(MemoryKind) -> bool) -> Vec<String> {
        let mut found = Vec::new();
        for budget in self.0.iter().filter(|budget| !budget.is_killed) {
            for kind in MemoryKind::ALL {
                let share = budget.memory.share(kind);
                if is_counted(kind) && share.used() > 0 {
                    found.push(format!(
                        "{:?}/{}: {share:?}",
                        budget.host, budget.incarnation
                    ));
                }
            }
        }
        found
    }

    /// Describes the highest use of each kind on any node.
    pub(super) fn describe_peaks(&self) -> String {
        let describe = |kind: MemoryKind| {
            let peaks = self.0.iter().map(|budget| budget.peaks[kind as usize]);
            format!("{} {} KiB", kind.name(), peaks.max().unwrap_or(0) >> 10)
        };
        MemoryKind::ALL.map(describe).join(", ")
    }
}
