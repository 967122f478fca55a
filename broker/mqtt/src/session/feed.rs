//! One partition as a session or a share group follows it. Pure.

use std::sync::Arc;

use mainstem_broker_mapping::QoS;
use mainstem_record::Offset;

use crate::{
    Delivery,
    delivery::{Interest, Position},
};

/// One partition as a subscriber follows it.
#[derive(Debug)]
pub(crate) struct Feed {
    pub(crate) mode: Mode,
    /// Where the dispatcher is.
    pub(crate) position: Arc<Position>,
    /// QoS 0 below it was published while the subscriber had no connection.
    pub(crate) online_from: Offset,
    /// Keeps the dispatcher running.
    pub(crate) _interest: Option<Interest>,
}

/// How a feed gets its records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// The dispatcher pushes what is at or above.
    Live(Offset),
    /// The subscriber reads from here.
    Behind(Offset),
}

/// What becomes of a QoS 0 message that a subscriber reads from the log.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Qos0 {
    /// It is delivered.
    Deliver,
    /// It is skipped: QoS 0 is not kept for a subscriber without a connection.
    Offline,
    /// It is dropped: the subscriber is too far behind.
    Shed,
}

impl Feed {
    /// The first offset that a session has neither queued nor passed over.
    pub(crate) fn next(&self) -> Offset {
        match self.mode {
            Mode::Live(from) => from.max(self.position.done()),
            Mode::Behind(next) => next,
        }
    }

    /// What becomes of a delivery that was read from the log; QoS 1 and 2 are always delivered.
    pub(crate) fn fate_of(&self, delivery: &Delivery, lag_max: i64) -> Qos0 {
        match delivery.qos {
            QoS::AtMostOnce => self.qos0_at(delivery.token.offset, lag_max),
            _ => Qos0::Deliver,
        }
    }

    /// What becomes of QoS 0 at `offset`, if a subscriber may be `lag_max` records behind.
    pub(crate) fn qos0_at(&self, offset: Offset, lag_max: i64) -> Qos0 {
        if offset < self.online_from {
            Qos0::Offline
        } else if self.position.lag(offset) > lag_max {
            Qos0::Shed
        } else {
            Qos0::Deliver
        }
    }
}
