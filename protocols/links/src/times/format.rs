//! The format of [`StoredTimes`] in a checkpoint.
//!
//! ```text
//! the running brokers, the past periods each with its last timestamp, the present period, the last
//! known time, the last step, the last contact, the remote's losses, and its missed runs
//! ```

use mainstem_broker_core::codec::{Reader, Writer};
use mainstem_env::ClockStep;
use mainstem_mqtt::link::ClockReading;

use super::{
    StoredTimes,
    history::{Cause, ClockHistory, Contact, Period, Sighting},
    missed::{MissedRuns, Outage},
    remote::{Loss, RemoteLosses},
};
use crate::checkpoint::{read_members, read_offsets, write_members, write_offsets};

impl StoredTimes {
    pub(crate) fn write(&self, writer: &mut Writer) {
        write_members(writer, &self.brokers);
        write_history(writer, &self.history);

        writer.varint(self.remote_losses.0.len() as u64);
        for loss in &self.remote_losses.0 {
            writer.i64(loss.length_ms).i64(loss.doubt_ms);
            writer.i64(loss.at_ms).i64(loss.noticed_ms);
        }
        write_missed_runs(writer, &self.missed_runs);
    }

    pub(crate) fn read(reader: &mut Reader<'_>) -> Option<Self> {
        let brokers = read_members(reader)?;
        let history = read_history(reader)?;
        let losses = reader.list(|reader| {
            Some(Loss {
                length_ms: reader.i64()?,
                doubt_ms: reader.i64()?,
                at_ms: reader.i64()?,
                noticed_ms: reader.i64()?,
            })
        })?;

        Some(Self {
            brokers,
            history,
            remote_losses: RemoteLosses(losses),
            missed_runs: read_missed_runs(reader)?,
        })
    }
}

fn write_missed_runs(writer: &mut Writer, missed: &MissedRuns) {
    writer.optional(missed.last_met, |writer, run| {
        writer.varint(run);
    });

    writer.varint(missed.outages.len() as u64);
    for outage in &missed.outages {
        writer.varint(outage.first_run).varint(outage.last_run);
        writer.i64(outage.from_ms).i64(outage.to_ms);
    }
}

fn read_missed_runs(reader: &mut Reader<'_>) -> Option<MissedRuns> {
    let last_met = reader.optional(Reader::varint)?;
    let outages = reader.list(|reader| {
        Some(Outage {
            first_run: reader.varint()?,
            last_run: reader.varint()?,
            from_ms: reader.i64()?,
            to_ms: reader.i64()?,
        })
    })?;
    Some(MissedRuns { last_met, outages })
}

fn write_history(writer: &mut Writer, history: &ClockHistory) {
    writer.varint(history.past.len() as u64);
    for (period, to_ms) in &history.past {
        write_period(writer, period);
        writer.i64(*to_ms);
    }
    write_period(writer, &history.present);

    writer.i64(history.seen_ms);
    writer.optional(history.last_step, |writer, step| {
        writer.i64(step.from_ms).i64(step.to_ms);
    });

    let contact = history.contact;
    writer.varint(contact.period as u64).i64(contact.elapsed_ms);
    writer.optional(contact.remote, |writer, Sighting { address, clock }| {
        writer.u32(address).i64(clock.uptime_ms);
        writer.i64(clock.steady_ms).i64(clock.wall_ms);
    });
}

fn read_history(reader: &mut Reader<'_>) -> Option<ClockHistory> {
    let past = reader.list(|reader| Some((read_period(reader)?, reader.i64()?)))?;
    let present = read_period(reader)?;

    let seen_ms = reader.i64()?;
    let last_step = reader.optional(|reader| {
        Some(ClockStep {
            from_ms: reader.i64()?,
            to_ms: reader.i64()?,
        })
    })?;

    let contact = Contact {
        period: usize::try_from(reader.varint()?).ok()?,
        elapsed_ms: reader.i64()?,
        remote: reader.optional(read_sighting)?,
    };
    if contact.period > past.len() {
        return None;
    }

    Some(ClockHistory {
        past,
        present,
        seen_ms,
        last_step,
        contact,
    })
}

fn read_sighting(reader: &mut Reader<'_>) -> Option<Sighting> {
    Some(Sighting {
        address: reader.u32()?,
        clock: ClockReading {
            uptime_ms: reader.i64()?,
            steady_ms: reader.i64()?,
            wall_ms: reader.i64()?,
        },
    })
}

fn write_period(writer: &mut Writer, period: &Period) {
    writer.u8(period.cause as u8);
    writer.i64(period.from_ms).i64(period.shift_ms);
    writer.varint(period.uncertainty_ms.unsigned_abs());
    writer.optional(period.ends.as_ref(), write_offsets);
}

fn read_period(reader: &mut Reader<'_>) -> Option<Period> {
    let cause = match reader.u8()? {
        0 => Cause::Restart,
        1 => Cause::StepForward,
        2 => Cause::Other,
        3 => Cause::Restarts,
        _ => return None,
    };
    Some(Period {
        cause,
        from_ms: reader.i64()?,
        shift_ms: reader.i64()?,
        uncertainty_ms: reader.varint()?.try_into().ok()?,
        ends: reader.optional(read_offsets)?,
    })
}

#[cfg(test)]
mod tests {
    use mainstem_env::{ClockSteps, Timeline};
    use mainstem_record::{BrokerId, Incarnation, Member};

    use super::*;
    use crate::checkpoint::{Checkpoint, RemoteCopies};

    #[test]
    fn the_times_round_trip_in_a_checkpoint() {
        let step = ClockStep {
            from_ms: 9000,
            to_ms: 1000,
        };
        let time = Timeline::new(5000, ClockSteps::new(vec![step], false));
        let clock = ClockReading {
            uptime_ms: 1,
            steady_ms: -2,
            wall_ms: 70_000,
        };
        let mut history = ClockHistory::new(&time, 0);
        history.restart(&time, 100, true);
        history.meet(Sighting { address: 4, clock }, true);

        let loss = Loss {
            length_ms: 5,
            doubt_ms: 8,
            at_ms: 6,
            noticed_ms: 7,
        };
        let mut missed_runs = MissedRuns::default();
        missed_runs.meet(1, clock, 0);
        missed_runs.meet(3, clock, 9);

        let checkpoint = Checkpoint {
            copies: Some(RemoteCopies::default()),
            times: Some(StoredTimes {
                brokers: vec![Member::new(BrokerId(1), Incarnation(2))],
                history,
                remote_losses: RemoteLosses(vec![loss]),
                missed_runs,
            }),
            ..Checkpoint::default()
        };
        assert_eq!(Checkpoint::decode(&checkpoint.encode()), Some(checkpoint));
    }
}
