//! The phases of a run, and the state that its clients share.
//!
//! A run starts its receiver, proves the route with a probe, connects the senders, sends, and then
//! waits for late messages. A failed connection ends the run without figures, because the losses
//! would be unknown.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use mainstem_env::Env;
use mainstem_links::client::{ClientError, Endpoint};
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    arguments::Route,
    cpu::{Cpu, Usage},
    kafka,
    ledger::{Counts, Figures, Ledger},
    load::Load,
    mqtt,
    progress::ProgressBar,
};

/// The interval at which the run looks at the counts.
const TICK: Duration = Duration::from_millis(100);
/// The time for which the run listens for duplicates after the last message.
const DUPLICATES_WAIT: Duration = Duration::from_millis(500);

pub(super) struct Run {
    pub(super) env: Env,
    pub(super) load: Load,
    /// The value of `--wait`.
    pub(super) wait: Duration,
    pub(super) ledger: Mutex<Ledger>,
    /// The number of devices that have connected.
    pub(super) connected: AtomicU64,
    /// Set when the receiver has seen the probe.
    pub(super) probed: SetOnce<()>,
    /// Cancelled when the clients are to disconnect.
    pub(super) stop: CancellationToken,
    /// The instant at which the schedule starts.
    start: SetOnce<Duration>,
    /// The first failure of a client.
    failure: SetOnce<ClientError>,
    clients: TaskTracker,
}

/// Returns a function that names the broker in an error.
pub(super) fn at(endpoint: &Endpoint) -> impl Fn(ClientError) -> ClientError + use<> {
    let url = endpoint.url().to_owned();
    move |error| ClientError(format!("{url}: {error}"))
}

impl Run {
    pub(super) fn new(env: Env, load: Load, wait: Duration) -> Arc<Self> {
        Arc::new(Self {
            env,
            wait,
            ledger: Mutex::new(Ledger::new(&load)),
            load,
            connected: AtomicU64::new(0),
            probed: SetOnce::new(),
            stop: CancellationToken::new(),
            start: SetOnce::new(),
            failure: SetOnce::new(),
            clients: TaskTracker::new(),
        })
    }

    /// Returns the figures, and the CPU time of `nodes` or the reason why that is unknown.
    pub(super) async fn measure(
        self: &Arc<Self>,
        route: &Route,
        nodes: &BTreeSet<String>,
    ) -> Result<(Figures, Result<Cpu, String>), ClientError> {
        let phases = async {
            self.connect(route).await?;
            let before = Usage::read(&self.env, nodes).await;
            self.send().await;
            self.wait_for_late_messages().await;
            let figures = self.ledger.lock().figures(&self.load);
            let cpu = match before {
                Ok(before) => before.cpu_since(&self.env, nodes, &figures.messages).await,
                Err(reason) => Err(reason),
            };
            Ok((figures, cpu))
        };
        let result = tokio::select! {
            biased;
            failure = self.failure.wait() => Err(failure.clone()),
            result = phases => result,
            never = self.show_progress() => match never {},
        };
        self.stop.cancel();
        self.clients.close();
        self.clients.wait().await;
        result
    }

    async fn connect(self: &Arc<Self>, route: &Route) -> Result<(), ClientError> {
        let endpoint = match route {
            Route::Kafka(kafka) => {
                kafka::start_consumer(self, kafka).await?;
                return kafka::start_producer(self, kafka).await;
            }
            Route::Mqtt(mqtt) | Route::MqttToKafka { mqtt, .. } => mqtt,
        };
        // The MQTT login comes first, so that a wrong one leaves no Kafka topic behind.
        let prober = mqtt::connect_prober(self, endpoint).await?;
        match route.kafka() {
            Some(kafka) => kafka::start_consumer(self, kafka).await?,
            None => mqtt::start_subscriber(self, endpoint).await?,
        }
        mqtt::probe(self, prober, route)
            .await
            .map_err(at(endpoint))?;
        mqtt::start_devices(self, endpoint).await
    }

    /// Starts the schedule, and returns when everything is sent or the time for that is over.
    async fn send(&self) {
        // The senders get a moment to wake up before the first message is due.
        let start = self.env.now() + TICK;
        self.start.set(start).expect("a run starts once");
        let deadline = start + self.load.duration() + self.wait;
        while self.counts().sent < self.load.messages && self.env.now() < deadline {
            self.env.sleep(TICK).await;
        }
        self.ledger.lock().stop_sending();
    }

    /// Returns when no message is outstanding, or nothing has happened for `--wait`. The silence is
    /// counted in ticks, so that a pause of this process does not turn into losses.
    async fn wait_for_late_messages(&self) {
        let mut silence = Duration::ZERO;
        let mut events_before = 0;
        while silence < self.wait {
            let counts = self.counts();
            if counts.unanswered() == 0 && counts.lost == 0 {
                return self.env.sleep(DUPLICATES_WAIT).await;
            }
            let events = counts.acknowledged + counts.rejected + counts.received;
            if events == events_before {
                silence += TICK;
            } else {
                silence = Duration::ZERO;
            }
            events_before = events;
            self.env.sleep(TICK).await;
        }
    }

    async fn show_progress(&self) -> Infallible {
        let Some(bar) = ProgressBar::on_terminal() else {
            return std::future::pending().await;
        };
        loop {
            if self.start.initialized() {
                bar.draw(self.counts().received, self.load.messages, "received");
            } else {
                let connected = self.connected.load(Ordering::Relaxed);
                bar.draw(connected, self.load.devices, "connected");
            }
            self.env.sleep(TICK).await;
        }
    }

    fn counts(&self) -> Counts {
        self.ledger.lock().counts
    }

    /// Runs a client of `endpoint` in a task. The client must end soon after [`Run::stop`].
    pub(super) fn spawn(
        self: &Arc<Self>,
        endpoint: &Endpoint,
        client: impl Future<Output = Result<(), ClientError>> + Send + 'static,
    ) {
        let run = self.clone();
        let named = at(endpoint);
        let task = self.clients.track_future(async move {
            if let Err(error) = client.await {
                // Only the first failure is reported.
                let _ = run.failure.set(named(error));
            }
        });
        self.env.spawn("bench client", task);
    }

    /// Returns the time since the start of the schedule, which is zero before the start.
    pub(super) fn elapsed(&self) -> Duration {
        let now = self.env.now();
        now.saturating_sub(self.start.get().copied().unwrap_or(now))
    }

    /// Waits until a message is due.
    pub(super) async fn until_due(&self, number: u64) {
        let due = *self.start.wait().await + self.load.due(number);
        if let Some(left) = due.checked_sub(self.env.now()) {
            self.env.sleep(left).await;
        }
    }

    /// Records that a message is being sent. Returns false if the time for sending is over.
    pub(super) fn try_send(&self, number: u64) -> bool {
        let delay = self.elapsed().saturating_sub(self.load.due(number));
        self.ledger.lock().try_send(delay)
    }

    /// Records a payload that the receiver has got. The payloads of other runs are ignored.
    pub(super) fn receive(&self, payload: &[u8]) {
        match self.load.number_of(payload) {
            None => {}
            // The probe may arrive several times.
            Some(number) if number == self.load.probe() => drop(self.probed.set(())),
            Some(number) => {
                let at = self.elapsed();
                self.ledger.lock().note_arrival(&self.load, number, at);
            }
        }
    }
}
