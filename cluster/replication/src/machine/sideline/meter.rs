//! Measures the bytes that one node's lines move, by which the controller tells a thin line from a
//! busy one.
//!
//! A full line moves all that it can. Any other line shows that only in a *trial*, in which the node
//! fills it with large probes for a moment.
//!
//! While a node knows of a delay anywhere, it tells the controller in each round how many bytes
//! have arrived from each peer, and from time to time tries the line to its least delayed peer. The
//! rates travel on the control lane, so they do not wait behind the work.

use std::collections::{BTreeMap, VecDeque};

use mainstem_record::BrokerId;

use super::Probes;
use crate::wire::{LineRate, LineRates};

/// The number of recent rounds of which the best one gives a line's rate.
const ROUNDS_KEPT: usize = 3;
/// The number of rounds between two trials. The controller waits longer before it judges delays, so
/// it never compares them with a trial from before they began.
const TRIAL_EVERY: u32 = 5;

/// One node's measurements.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// The total bytes from each peer, at the bounds of the last rounds. The oldest come first.
    totals: VecDeque<BTreeMap<BrokerId, u64>>,
    /// The number of rounds for which the latest delays still count.
    remembered: u32,
    /// The number of rounds until the next trial. Before the first, only those with delays count.
    until_trial: u32,
    is_trying: bool,
    tried: Option<LineRate>,
}

impl Meter {
    /// Begins a round with the total bytes that have arrived from each peer. Returns the peer whose
    /// line is to be tried now.
    pub(crate) fn begin_round(
        &mut self,
        probes: &Probes,
        mut totals: BTreeMap<BrokerId, u64>,
    ) -> Option<BrokerId> {
        totals.retain(|id, _| probes.has_line_to(*id));
        if self.totals.len() > ROUNDS_KEPT {
            self.totals.pop_front();
        }
        self.totals.push_back(totals);

        if self.remembered == 0 {
            self.until_trial = probes.patience();
            self.tried = None;
        }
        let delays = probes.delays_by_node();
        if !delays.is_empty() || self.tried.is_some() {
            self.until_trial = self.until_trial.saturating_sub(1);
        }
        if self.until_trial == 0 {
            self.tried = None;
        }

        if delays.is_empty() {
            self.remembered = self.remembered.saturating_sub(1);
            return None;
        }
        self.remembered = probes.patience();

        if self.until_trial > 0 || self.is_trying {
            return None;
        }
        let peer = probes.least_delayed(&delays)?;
        self.until_trial = TRIAL_EVERY;
        self.is_trying = true;
        Some(peer)
    }

    /// Records the result of a trial. `None` if the trial has failed.
    pub(crate) fn end_trial(&mut self, tried: Option<LineRate>) {
        self.is_trying = false;
        self.tried = tried;
    }

    /// Returns the rates for the controller, which needs them only while probes are delayed.
    pub(crate) fn rates(&self) -> Option<LineRates> {
        if self.remembered == 0 {
            return None;
        }

        let newest = self.totals.back()?;
        let rate_of = |peer: &BrokerId| {
            let totals = self.totals.iter().filter_map(|totals| totals.get(peer));
            let rounds = totals.clone().zip(totals.skip(1));
            let moved = rounds.map(|(before, after)| after.saturating_sub(*before));
            LineRate {
                peer: *peer,
                bytes_per_second: moved.max().unwrap_or(0),
            }
        };
        Some(LineRates {
            received: newest.keys().map(rate_of).collect(),
            tried: self.tried,
        })
    }
}
