//! Probes the other nodes and times this node's disk, and passes the results to the state machines
//! of [`crate::machine::sideline`].

mod rates;

use std::{
    io::{self, IoSlice},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use mainstem_env::{BoxFuture, Fs, OpenMode, next_tick};
use mainstem_peers::{CallError, Handler, PeerIdentity, Peers, Rejection, Service};
use mainstem_record::BrokerId;
use parking_lot::Mutex;
use tokio::sync::watch;

use self::rates::RatesService;
use crate::{
    contact::Contact,
    controller::rejection,
    machine::sideline::{Meter, Outcome, OwnState, Probes, ROUND, Standing, Verdict, patience},
    wire::{Probe, ProbeAnswer},
};

/// The padding of a large probe, which exceeds a jumbo frame.
static PADDING: [u8; 10_000] = [0; 10_000];
/// The content of a timed write.
static PAGE: [u8; 4096] = [0; 4096];
/// The file of a timed write, in the log's directory.
const TIMED_FILE: &str = "timed.tmp";
/// The interval between two judgements while this node is unable to serve, so that it returns soon
/// after the fault.
const UNABLE_INTERVAL: Duration = Duration::from_millis(125);

/// This node's prober, which also answers the probes of other nodes.
pub(crate) struct Prober {
    contact: Contact,
    peers: Peers,
    patience: Duration,
    /// The file of timed writes. `None` on a node without segments.
    timed_file: Option<PathBuf>,
    probes: Mutex<Probes>,
    meter: Mutex<Meter>,
}

// === impl Prober ===

impl Prober {
    /// Starts to probe, unless this node has no connections to other nodes. `log_dir` is `None` on
    /// a node without segments.
    pub(crate) fn start(contact: Contact, log_dir: Option<&Path>, verdict: watch::Sender<Verdict>) {
        let Some(peers) = contact.peers.clone() else {
            return;
        };
        let host = contact.host.clone();
        let patience = patience(host.timers().session_timeout);
        let prober = Arc::new(Self {
            contact,
            peers,
            patience,
            timed_file: log_dir.map(|dir| dir.join(TIMED_FILE)),
            probes: Mutex::new(Probes::new(host.me(), patience)),
            meter: Mutex::default(),
        });
        let rates = RatesService(prober.contact.controller.clone());
        prober.peers.serve(Service::LINE_RATES, Arc::new(rates));
        prober.peers.serve(Service::PROBE, prober.clone());
        host.spawn("prober", prober.run(verdict));
    }

    async fn run(self: Arc<Self>, verdict: watch::Sender<Verdict>) {
        let Contact { env, host, .. } = &self.contact;
        let mut standing = Standing::new(host.me());
        let mut next_round = env.now();
        loop {
            let is_round = env.now() >= next_round;
            if is_round {
                next_round = next_tick(env.now(), ROUND);
                self.begin_round();
            }
            self.send_probes(is_round);

            let judged = self.judge(&mut standing, is_round);
            let is_unable = judged.unable.is_some();
            if *verdict.borrow() != judged {
                verdict.send_replace(judged);
                host.note_change();
            }

            if is_unable {
                env.sleep_until_tick(UNABLE_INTERVAL).await;
            } else {
                env.sleep(next_round.saturating_sub(env.now())).await;
            }
        }
    }

    fn begin_round(self: &Arc<Self>) {
        let host = &self.contact.host;
        let image = host.image();
        // A slow disk is found by comparison, which takes another broker.
        let is_sluggish = self.contact.disk.borrow().is_sluggish
            && self.timed_file.is_some()
            && image.stateful_nodes() > 1;

        let received = self.peers.received_bytes();
        let mut probes = self.probes.lock();
        probes.begin_round(&image, is_sluggish, &received);
        let has_started_timing = self.timed_file.is_some() && probes.start_timing();
        let report = probes.report();
        drop(probes);
        tracing::trace!(?report, "round of probes");

        if has_started_timing && let Some(path) = &self.timed_file {
            host.spawn("timed write", Arc::clone(self).time_write(path.clone()));
        }
        self.contact.controller.take_reports([report]);
        self.measure_lines(received);
    }

    fn judge(&self, standing: &mut Standing, is_round: bool) -> Verdict {
        let host = &self.contact.host;
        let own = OwnState {
            image: &host.image(),
            has_lost_controller: self.contact.has_lost_controller(),
            probes: &self.probes.lock(),
            voters: &|| self.contact.controller.voters(),
        };
        standing.judge(&own, is_round)
    }

    fn send_probes(self: &Arc<Self>, is_round: bool) {
        let host = &self.contact.host;
        let controller = host.metadata().leader();
        let mut probes = self.probes.lock();
        let report = probes.report();
        for (to, is_large) in probes.start_probes(is_round) {
            let mut reports = vec![report.clone()];
            if controller == Some(to) {
                reports.extend(probes.reports_to_relay(to).cloned());
            }
            let padding = Bytes::from_static(if is_large { &PADDING } else { &[] });
            host.spawn(
                "probe",
                Arc::clone(self).probe(to, Probe { reports, padding }),
            );
        }
    }

    async fn probe(self: Arc<Self>, to: BrokerId, probe: Probe) {
        let timeout = self.patience / 2;
        let called = self.peers.call(to, Service::PROBE, probe.encode(), timeout);
        let outcome = match called.await {
            Ok(body) => Outcome::Answered(ProbeAnswer::decode(body).ok()),
            Err(CallError::Busy | CallError::Rejected { .. }) => Outcome::Answered(None),
            Err(CallError::NoService) => Outcome::NotProbing,
            Err(_) => Outcome::Failed,
        };
        self.probes.lock().end_probe(to, outcome);
    }

    async fn time_write(self: Arc<Self>, path: PathBuf) {
        let env = &self.contact.env;
        let fs = Arc::clone(&env.fs);
        let began = env.now();
        let written = env.blocking("timed write", move || write_synced(&*fs, &path));
        // The disk's monitor reports a disk that fails.
        let written = written.await.and_then(Result::ok);
        let took = written.map(|()| env.now().saturating_sub(began));
        self.probes.lock().end_timing(took);
    }

    fn answer(&self, from: BrokerId, probe: Probe) -> ProbeAnswer {
        let own = probe
            .reports
            .iter()
            .find(|report| report.member.broker == from);
        if let Some(own) = own {
            self.probes.lock().take_report(own.clone());
        }
        self.contact.controller.take_reports(probe.reports);
        let image = self.contact.host.image();
        ProbeAnswer {
            image: image.version,
            is_sidelined: image.sidelined(from).is_some(),
            has_controller: self.contact.has_controller(),
            padding: probe.padding,
        }
    }
}

impl Handler for Prober {
    fn call<'a>(
        &'a self,
        from: &'a PeerIdentity,
        body: Bytes,
    ) -> BoxFuture<'a, Result<Bytes, Rejection>> {
        let probe = Probe::decode(body).map_err(|error| rejection(&error));
        let answer = probe.map(|probe| self.answer(from.node, probe).encode());
        Box::pin(std::future::ready(answer))
    }
}

fn write_synced(fs: &dyn Fs, path: &Path) -> io::Result<()> {
    let file = fs.open(path, OpenMode::Create)?;
    let written = file.write_all_vectored_at(&[IoSlice::new(&PAGE)], 0);
    let synced = written.and_then(|()| file.sync_data());
    synced.and(fs.remove_file(path))
}
