//! The order in which a leader enqueues the batches that one node forwards to one partition.
//!
//! Calls are served in any order, and any call may be lost. A batch that was sent while another was
//! in flight names that batch as predecessor. The leader enqueues a batch only directly after the
//! predecessor, and in the same [`AppendChain`]. So a pipeline is stored like one long batch: as a
//! prefix, in order.

use mainstem_log::AppendChain;
use mainstem_record::Incarnation;

/// The position of a batch among the batches of one sender.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct BatchPosition {
    pub(crate) incarnation: Incarnation,
    /// A number that grows with each batch of the incarnation. A retry gets a new number.
    pub(crate) number: u64,
    /// The number of the previous batch, if that batch was still in flight.
    pub(crate) predecessor: Option<u64>,
}

/// The reason why a batch is not enqueued.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutOfTurn {
    /// The batch's predecessor has not arrived.
    Early,
    /// A later batch was enqueued, so the sender has abandoned this one.
    Stale,
    /// The batch's predecessor has failed, or is not the newest batch.
    Gap,
}

/// The newest batch that was enqueued.
#[derive(Debug, Default)]
pub(super) struct BatchSequencer {
    /// The incarnation and the number of the newest batch.
    newest: (u64, u64),
    /// The chain for a successor. `None` if no batch may follow the newest.
    chain: Option<AppendChain>,
}

// === impl BatchSequencer ===

impl BatchSequencer {
    /// Makes `batch` the newest batch, and returns the chain for the batch's appends. Fails if the
    /// batch is out of order.
    pub(super) fn admit(&mut self, batch: BatchPosition) -> Result<AppendChain, OutOfTurn> {
        let this = (batch.incarnation.0, batch.number);
        if this <= self.newest {
            return Err(OutOfTurn::Stale);
        }

        let candidate = match batch.predecessor.map(|number| (this.0, number)) {
            None => Some(AppendChain::default()),
            Some(named) if named > self.newest => return Err(OutOfTurn::Early),
            Some(named) if named == self.newest => self.chain.clone(),
            Some(_) => None,
        };
        let chain = candidate
            .filter(|chain| chain.failure().is_none())
            .ok_or(OutOfTurn::Gap)?;

        (self.newest, self.chain) = (this, None);
        Ok(chain)
    }

    /// Lets a successor follow the newest batch in `chain`. Call this only if no append of the
    /// newest batch needs a retry.
    pub(super) fn enqueued(&mut self, chain: AppendChain) {
        self.chain = Some(chain);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use mainstem_log::AppendError;

    use super::*;

    /// The number, predecessor and content of three pipelined batches and of a retry of the first two.
    const BATCHES: [(u64, Option<u64>, usize); 5] = [
        (1, None, 0),
        (2, Some(1), 1),
        (3, Some(2), 2),
        (4, None, 0),
        (5, Some(4), 1),
    ];
    /// A batch arrives, or the write of the oldest enqueued one succeeds, or it fails.
    const EVENTS: usize = BATCHES.len() + 2;
    const STEPS: u32 = 6;

    /// The contents of the log after the events that the digits of `history` name, and the remaining writes.
    fn log_after(mut history: usize, names_predecessors: bool) -> Vec<usize> {
        let (mut sequence, mut enqueued) = (BatchSequencer::default(), VecDeque::new());
        let mut log = Vec::new();
        let mut write = |(chain, content): (AppendChain, usize)| {
            log.extend(chain.failure().is_none().then_some(content));
        };
        for _ in 0..STEPS {
            let event = history % EVENTS;
            history /= EVENTS;
            if let Some(&(number, predecessor, content)) = BATCHES.get(event) {
                let position = BatchPosition {
                    incarnation: Incarnation(1),
                    number,
                    predecessor: predecessor.filter(|_| names_predecessors),
                };
                if let Ok(chain) = sequence.admit(position) {
                    sequence.enqueued(chain.clone());
                    enqueued.push_back((chain, content));
                }
            } else if let Some(oldest) = enqueued.pop_front() {
                if event == EVENTS - 1 {
                    oldest.0.fail(AppendError::NoSpace);
                }
                write(oldest);
            }
        }
        enqueued.into_iter().for_each(write);
        log
    }

    fn logs(names_predecessors: bool) -> impl Iterator<Item = Vec<usize>> {
        (0..EVENTS.pow(STEPS)).map(move |history| log_after(history, names_predecessors))
    }

    /// Whether each content directly follows the one before it, or begins a retry.
    fn is_in_order(log: &[usize]) -> bool {
        let follows = |at: usize| at > 0 && log[at - 1] + 1 == log[at];
        (0..log.len()).all(|at| log[at] == 0 || follows(at))
    }

    #[test]
    fn no_loss_failure_or_arrival_order_reorders_a_pipeline() {
        assert_eq!(logs(true).find(|log| !is_in_order(log)), None);
        assert!(logs(true).any(|log| log == [0, 1, 2, 0, 1]));
    }

    #[test]
    fn batch_that_was_not_wholly_enqueued_has_no_successor() {
        let position = |number, predecessor| BatchPosition {
            incarnation: Incarnation(1),
            number,
            predecessor,
        };
        let mut sequence = BatchSequencer::default();
        assert!(sequence.admit(position(1, None)).is_ok());
        let successor = sequence.admit(position(2, Some(1)));
        assert_eq!(successor.err(), Some(OutOfTurn::Gap));
    }

    #[test]
    fn pipeline_without_predecessors_is_reordered() {
        assert!(logs(false).any(|log| !is_in_order(&log)));
    }
}
