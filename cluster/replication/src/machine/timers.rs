//! The timers of the protocol. Safety depends on none of them, because a timer decides only when to
//! act.

use std::time::Duration;

/// The delays after which the state machines act. The defaults come from the specification.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timers {
    /// `broker.session.timeout.ms`: the time without a heartbeat after which a broker is fenced.
    pub session_timeout: Duration,
    /// `replica.lag.time.max.ms`: the time without reaching the log end after which a member leaves
    /// the ISR.
    pub lag_max: Duration,
    /// `replica.stall.max.ms`: the time after which a member leaves the ISR if it is behind and
    /// acknowledges nothing while other followers do.
    pub stall_max: Duration,
    /// `seal.answer.wait.ms`: after the first certificate, the wait for more answers.
    pub answer_wait: Duration,
    /// `seal.copy.wait.ms`: the wait for tail copies before a lower end is accepted.
    pub copy_wait: Duration,
    /// `seal.freeze.max.ms`: the time after which a frozen leader rejects appends and asks the
    /// controller to seal.
    pub freeze_max: Duration,
    /// `replica.away.max.ms`: the time after which an offline broker is replaced in open segments.
    pub away_max: Duration,
    pub balancing: Balancing,
    /// `unclean.recovery.timeout.ms`: the wait for an absent broker, if
    /// `unclean.leader.election.enable` allows declaring the broker lost, or if the replicas that
    /// have answered may lack records (R47).
    pub unclean_timeout: Duration,
    /// The delay before a request or proposal without a response is repeated.
    pub retry: Duration,
}

/// The settings of the controller's balancing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Balancing {
    /// `leader.imbalance.check.interval.seconds`: the time from a change of the live brokers, or from
    /// the last check, to the next check.
    pub interval: Duration,
    /// `auto.leader.rebalance.enable`.
    pub leaders: bool,
    /// `auto.replica.rebalance.enable`.
    pub replicas: bool,
}

impl Default for Timers {
    fn default() -> Self {
        Self {
            session_timeout: Duration::from_millis(3_000),
            lag_max: Duration::from_millis(30_000),
            stall_max: Duration::from_millis(3_000),
            answer_wait: Duration::from_millis(200),
            copy_wait: Duration::from_millis(2_000),
            freeze_max: Duration::from_millis(1_000),
            away_max: Duration::from_millis(600_000),
            balancing: Balancing {
                interval: Duration::from_secs(30),
                leaders: true,
                replicas: true,
            },
            unclean_timeout: Duration::from_millis(300_000),
            retry: Duration::from_millis(250),
        }
    }
}
