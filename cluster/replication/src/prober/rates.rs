//! Measures this node's lines while probes are delayed, and tells the controller their rates.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use bytes::Bytes;
use mainstem_env::BoxFuture;
use mainstem_peers::{Handler, PeerIdentity, Rejection, Service};
use mainstem_record::BrokerId;

use super::Prober;
use crate::{
    controller::{Controller, rejection},
    wire::{LineRate, LineRates, Probe},
};

/// The padding of a trial's first probe. Each further probe has twice as much.
const TRIAL_BYTES_MIN: usize = 32 << 10;
/// The padding of a trial's last probe.
const TRIAL_BYTES_MAX: usize = 1 << 20;
/// A probe that takes this long ends its trial, so that the line's real work does not wait long.
const TRIAL_PROBE_MAX: Duration = Duration::from_millis(250);

/// Serves [`Service::LINE_RATES`].
pub(super) struct RatesService(pub(super) Controller);

impl Prober {
    /// Takes the measurements of one round. `totals` has the bytes that have arrived from each peer.
    pub(super) fn measure_lines(self: &Arc<Self>, totals: BTreeMap<BrokerId, u64>) {
        let host = &self.contact.host;
        let mut meter = self.meter.lock();
        let trial = meter.begin_round(&self.probes.lock(), totals);
        let rates = meter.rates();
        drop(meter);

        if let Some(peer) = trial {
            let prober = Arc::clone(self);
            host.spawn("trial of a line", async move {
                let tried = prober.try_line(peer).await;
                prober.meter.lock().end_trial(tried);
            });
        }

        let Some(rates) = rates else {
            return;
        };
        tracing::debug!(?rates, "probes are delayed");
        match host.metadata().leader() {
            Some(to) if to == self.peers.node() => self.contact.controller.take_rates(to, rates),
            Some(to) => host.spawn("line rates", Arc::clone(self).send_rates(to, rates)),
            None => {}
        }
    }

    async fn send_rates(self: Arc<Self>, to: BrokerId, rates: LineRates) {
        let timeout = self.patience / 2;
        // The next round sends newer rates.
        let _ = self
            .peers
            .call(to, Service::LINE_RATES, rates.encode(), timeout)
            .await;
    }

    /// Sends growing probes to `peer`, whose answers repeat them. Returns the rate of the last one,
    /// because the earlier ones may pass as a burst.
    async fn try_line(&self, peer: BrokerId) -> Option<LineRate> {
        let env = &self.contact.env;
        let mut bytes = TRIAL_BYTES_MIN;
        loop {
            let probe = Probe {
                reports: Vec::new(),
                padding: vec![0; bytes].into(),
            };
            let call = self
                .peers
                .call(peer, Service::PROBE, probe.encode(), self.patience / 2);
            let began = env.now();
            call.await.ok()?;
            let took = env.now().saturating_sub(began);
            if took >= TRIAL_PROBE_MAX || bytes >= TRIAL_BYTES_MAX {
                let micros = u64::try_from(took.as_micros()).ok()?.max(1);
                return Some(LineRate {
                    peer,
                    bytes_per_second: 2 * bytes as u64 * 1_000_000 / micros,
                });
            }
            bytes *= 2;
        }
    }
}

impl Handler for RatesService {
    fn call<'a>(
        &'a self,
        from: &'a PeerIdentity,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        let rates = LineRates::decode(body).map_err(|error| rejection(&error));
        let taken = rates.map(|rates| self.0.take_rates(from.node, rates));
        Box::pin(std::future::ready(taken.map(|()| Bytes::new())))
    }
}
