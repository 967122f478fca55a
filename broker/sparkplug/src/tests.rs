use std::io::Write;

use mainstem_payload::wire::{
    Wire,
    Wire::{Bytes, Fixed32, Fixed64, Varint},
    put,
};
use serde_json::json;

use super::*;

fn message<const N: usize>(fields: [(u32, Wire<'_>); N]) -> Vec<u8> {
    let mut bytes = Vec::new();
    for (number, wire) in fields {
        put(&mut bytes, number, wire);
    }
    bytes
}

fn metric<const N: usize>(fields: [(u32, Wire<'_>); N]) -> Vec<u8> {
    message([(2, Bytes(&message(fields)))])
}

fn declared(name: &str, alias: u64, value: u64) -> Vec<u8> {
    metric([
        (1, Bytes(name.as_bytes())),
        (2, Varint(alias)),
        (4, Varint(3)),
        (10, Varint(value)),
    ])
}

fn aliased(alias: u64, value: u64) -> Vec<u8> {
    metric([(2, Varint(alias)), (10, Varint(value))])
}

fn typed(datatype: u64, field: u32, value: Wire<'_>) -> Vec<u8> {
    metric([(1, Bytes(b"m")), (4, Varint(datatype)), (field, value)])
}

/// Applies a message, and returns the names of its readings.
fn apply(tables: &mut Tables, topic: &str, seq: u64, parts: &[Vec<u8>]) -> String {
    let name = format!("spBv1.0/g/{topic}");
    let topic = Topic::parse(&name).expect("a Sparkplug topic");
    let payload = [message([(3, Varint(seq))]), parts.concat()].concat();
    let decoded = tables.apply(&topic, &payload, Receipt::default(), |_| true);
    let readings = decoded.unwrap_or_default().readings;
    Vec::from_iter(readings.iter().map(|reading| &*reading.name)).join(" ")
}

/// Returns the tables of an edge node, whose next number is 1.
fn born_alone() -> Tables {
    let mut tables = Tables::default();
    let sent = message([(1, Varint(1000))]);
    apply(
        &mut tables,
        "NBIRTH/n",
        0,
        &[sent, declared("a", 0, 0), declared("bdSeq", 9, 7)],
    );
    tables
}

/// Returns the tables of an edge node and its device, whose next number is 2.
fn born() -> Tables {
    let mut tables = born_alone();
    apply(&mut tables, "DBIRTH/n/d", 1, &[declared("b", 1, 0)]);
    tables
}

#[test]
fn values_follow_their_types() {
    for (payload, expected) in [
        (typed(1, 10, Varint(0xe9)), json!(-23)),
        (typed(1, 10, Varint(0xffff_ffe9)), json!(-23)),
        (typed(4, 11, Varint(1 << 63)), json!(i64::MIN)),
        (typed(8, 11, Varint(u64::MAX)), json!(u64::MAX)),
        (typed(0, 10, Varint(255)), json!("255 if unsigned")),
        (typed(9, 12, Fixed32(21.1_f32.to_bits())), json!(21.1)),
        (
            typed(9, 12, Fixed32(f32::NEG_INFINITY.to_bits())),
            json!("-Infinity"),
        ),
        (typed(10, 13, Fixed64(f64::NAN.to_bits())), json!("NaN")),
        (typed(3, 7, Varint(1)), json!(null)),
        (
            typed(23, 16, Bytes(&[0xd0, 0x8a, 0x30, 0x75])),
            json!([-30000, 30000]),
        ),
        (
            typed(32, 16, Bytes(&[3, 0, 0, 0, 0x20])),
            json!([false, false, true]),
        ),
        (typed(33, 16, Bytes(b"a\0\0")), json!(["a", ""])),
    ] {
        assert_eq!(
            to_json(&payload, None),
            Ok(json!({"metrics": {"m": expected}}))
        );
    }
}

#[test]
fn members_of_a_template_get_their_types_from_the_birth() {
    let birth = Birth::parse(&typed(19, 18, Bytes(&declared("x", 4, 0)))).expect("a birth");
    let data = typed(0, 18, Bytes(&aliased(4, u32::MAX.into())));
    assert_eq!(
        to_json(&data, Some(&birth)),
        Ok(json!({"metrics": {"m": {"metrics": {"x": -1}}}}))
    );
    assert_eq!(Birth::parse(&birth.encode()), Ok(birth));
}

#[test]
fn deep_large_and_compressed_payloads_are_bounded() {
    let deep = (0..100).fold(Vec::new(), |inner, _| typed(19, 18, Bytes(&inner)));
    assert_eq!(Birth::parse(&deep), Err(Error::TooLarge));
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder
        .write_all(&vec![0; PAYLOAD_BYTES_MAX + 1])
        .expect("in memory");
    let body = encoder.finish().expect("in memory");
    let compressed = message([(4, Bytes(b"SPBV1.0_COMPRESSED")), (5, Bytes(&body))]);
    for payload in [deep, compressed, typed(22, 16, Bytes(&vec![0; 1 << 20]))] {
        assert_eq!(to_json(&payload, None), Err(Error::TooLarge));
    }
}

#[test]
fn any_birth_of_a_node_ends_all_its_aliases() {
    for birth in [
        vec![vec![0xff]],
        vec![declared("x", 0, 0), declared("y", 0, 0)],
    ] {
        let tables = &mut born();
        apply(tables, "NBIRTH/n2", 0, &birth);
        assert_eq!(apply(tables, "DDATA/n/d", 2, &[aliased(1, 5)]), "b");
        apply(tables, "NBIRTH/n", 0, &birth);
        assert_eq!(apply(tables, "NDATA/n", 1, &[aliased(0, 5)]), "");
        assert_eq!(apply(tables, "DDATA/n/d", 2, &[aliased(1, 5)]), "");
    }
}

#[test]
fn only_the_present_births_death_counts_and_only_once() {
    for death in [aliased(9, 7), Vec::new()] {
        let tables = &mut Tables::default();
        for (key, stored) in born().take_changes() {
            tables.load(&key, stored.as_deref());
        }
        assert_eq!(apply(tables, "NDEATH/n", 0, &[aliased(9, 6)]), "");
        assert_eq!(apply(tables, "NDEATH/n", 0, &[death]), "a bdSeq b");
        assert_eq!(apply(tables, "NDEATH/n", 0, &[]), "");
    }
}

#[test]
fn data_after_a_death_has_names_only_if_it_continues_the_numbers() {
    for (seq, expected) in [(2, "b"), (5, "")] {
        let tables = &mut born();
        apply(tables, "NDEATH/n", 0, &[]);
        apply(tables, "NDATA/n", seq, &[]);
        assert_eq!(
            apply(tables, "DDATA/n/d", seq + 1, &[aliased(1, 5)]),
            expected
        );
    }
}

#[test]
fn a_gap_ends_the_names_of_an_edge_node_and_its_devices_until_their_births() {
    let tables = &mut born();
    assert_eq!(apply(tables, "NDATA/n", 2, &[aliased(0, 5)]), "a");
    assert_eq!(apply(tables, "NDATA/n", 4, &[aliased(0, 5)]), "");
    assert_eq!(apply(tables, "DDATA/n/d", 5, &[aliased(1, 5)]), "");
    apply(tables, "DBIRTH/n/d", 6, &[declared("c", 1, 0)]);
    assert_eq!(apply(tables, "DDATA/n/d", 7, &[aliased(1, 5)]), "c");
    assert_eq!(apply(tables, "NDATA/n", 8, &[aliased(0, 5)]), "");
}

/// Sends data with these numbers and times, and returns the names of the last message.
fn names_after(tables: &mut Tables, sent: &[(u64, u64)]) -> String {
    let mut names = String::new();
    for (seq, time) in sent {
        names = apply(tables, "NDATA/n", *seq, &data_at(*time));
    }
    names
}

/// Returns the tables of [`born`] after the data 2 to `last`, at the times from 1002 on.
fn counted_to(last: u64) -> Tables {
    let mut tables = born();
    for count in 2..=last {
        assert_eq!(
            names_after(&mut tables, &[(count % 256, 1000 + count)]),
            "a"
        );
    }
    tables
}

#[test]
fn only_the_next_number_keeps_the_names_also_after_a_reload() {
    for last in [3, 253, 255] {
        for seq in 0..256 {
            let expected = if seq == (last + 1) % 256 { "a" } else { "" };
            for mut tables in [counted_to(last), reload(counted_to(last))] {
                let names = names_after(&mut tables, &[(seq, 2000)]);
                assert_eq!(names, expected, "{last} to {seq}");
            }
        }
    }
}

#[test]
fn a_gap_with_a_clock_that_stands_still_or_steps_back_never_regains_the_names() {
    for (first_ms, step_ms) in [(1003, 0), (1003, 1), (500, 1), (900, 1)] {
        let mut tables = counted_to(3);
        for count in 0..600 {
            let time = first_ms + count * step_ms;
            let data = [message([(1, Varint(time))]), aliased(0, 6)];
            let names = apply(&mut tables, "NDATA/n", (9 + count) % 256, &data);
            assert_eq!(names, "", "{first_ms} {step_ms} {count}");
            if count == 250 {
                tables = reload(tables);
            }
        }
    }
}

#[test]
fn resent_messages_are_no_gap_and_hide_none() {
    for first in [2, 89, 344, 345, 590, 599] {
        for (seq, expected) in [(88, "a"), (89, "")] {
            for mut tables in [counted_to(599), reload(counted_to(599))] {
                for count in first..600 {
                    names_after(&mut tables, &[(count % 256, 1000 + count)]);
                }
                let names = names_after(&mut tables, &[(seq, 2000)]);
                assert_eq!(names, expected, "from {first}, then {seq}");
            }
        }
    }
}

#[test]
fn a_resent_birth_does_not_undo_a_later_gap() {
    let tables = &mut Tables::default();
    let at = |time, metric| [message([(1, Varint(time))]), metric];
    for _ in 0..2 {
        apply(tables, "DBIRTH/n/d", 1, &at(1001, declared("b", 0, 0)));
        for (seq, expected) in [(2, "b"), (9, ""), (10, "")] {
            let names = apply(tables, "DDATA/n/d", seq, &data_at(1000 + seq));
            assert_eq!(names, expected, "{seq}");
        }
    }
    assert_eq!(apply(tables, "DDATA/n/d", 11, &data_at(1011)), "");
}

#[test]
fn commands_and_numbers_beyond_255_are_no_gap() {
    let tables = &mut counted_to(255);
    apply(tables, "NCMD/n", 77, &[]);
    assert_eq!(names_after(tables, &[(256, 2000), (257, 2001)]), "a");
    assert_eq!(names_after(tables, &[(259, 2002)]), "");
}

#[test]
fn repeated_data_has_names_unless_a_birth_lies_between() {
    let tables = &mut born();
    let at = |time, metric| [message([(1, Varint(time))]), metric];
    for seq in [2, 3, 4, 2, 3, 4, 5] {
        assert_eq!(
            apply(tables, "NDATA/n", seq, &at(1100 + seq, aliased(0, 5))),
            "a"
        );
    }
    let birth = at(2000, declared("z", 0, 0));
    apply(tables, "NBIRTH/n", 0, &birth);
    let repeat = at(1105, aliased(0, 5));
    assert_eq!(apply(tables, "NDATA/n", 5, &repeat), "");
    let shown = to_json(
        &repeat.concat(),
        Birth::parse(&birth.concat()).ok().as_ref(),
    );
    assert_eq!(
        shown,
        Ok(json!({"timestamp": 1105, "metrics": {"alias 0": 5}}))
    );
    assert_eq!(apply(tables, "NDATA/n", 1, &at(2001, aliased(0, 5))), "z");
}

/// Returns the parts of a payload with the value 5 for the alias 0.
fn data_at(time: u64) -> [Vec<u8>; 2] {
    [message([(1, Varint(time))]), aliased(0, 5)]
}

fn be_born_at(tables: &mut Tables, time: u64, name: &str) {
    let birth = [message([(1, Varint(time))]), declared(name, 0, 0)];
    apply(tables, "NBIRTH/n", 0, &birth);
}

/// Returns the tables of an edge node that has sent the data 1 to 9 at the times 1001 to 1009, and is
/// born again at 2000 with the metric `z`.
fn reborn() -> Tables {
    let mut tables = born_alone();
    for seq in 1..10 {
        apply(&mut tables, "NDATA/n", seq, &data_at(1000 + seq));
    }
    be_born_at(&mut tables, 2000, "z");
    tables
}

#[test]
fn names_survive_a_step_of_the_clock_but_no_lost_birth() {
    let tables = &mut reborn();
    for (seq, time, expected) in [
        (1, 2001, "z"),
        (2, 500, "z"),
        (3, 501, "z"),
        (4, 502, "z"),
        (1, 503, ""),
        (2, 504, ""),
    ] {
        assert_eq!(
            apply(tables, "NDATA/n", seq, &data_at(time)),
            expected,
            "{time}"
        );
    }
}

#[test]
fn a_repeat_gets_no_names_wherever_it_begins_and_however_long_it_is() {
    // A repeat that begins with the due number takes the place of the live data, which then has a gap.
    for (first, afterwards) in [(1, ""), (2, ""), (4, "z")] {
        let tables = &mut born_alone();
        let send = |tables: &mut Tables, count| {
            apply(tables, "NDATA/n", count % 256, &data_at(1000 + count))
        };
        for count in 1..600 {
            assert_eq!(send(tables, count), "a");
        }
        be_born_at(tables, 2000, "z");
        for seq in 1..first {
            apply(tables, "NDATA/n", seq, &data_at(2000 + seq));
        }
        for count in first.min(2)..600 {
            assert_eq!(send(tables, count), "", "{first} {count}");
        }
        assert_eq!(apply(tables, "NDATA/n", first, &data_at(2010)), afterwards);
    }
}

#[test]
fn a_repeat_gets_no_names_after_history_or_a_step_of_the_clock() {
    let historical = metric([(2, Varint(0)), (5, Varint(1)), (10, Varint(5))]);
    for first in [[message([(1, Varint(1500))]), historical], data_at(500)] {
        let tables = &mut reborn();
        assert_eq!(apply(tables, "NDATA/n", 1, &first), "z");
        assert_eq!(apply(tables, "NDATA/n", 2, &data_at(1002)), "");
    }
}

#[test]
fn a_repeat_gets_no_names_across_two_births_a_reload_or_a_first_birth() {
    let twice = &mut reborn();
    be_born_at(twice, 3000, "z");
    let reloaded = &mut Tables::default();
    for (key, stored) in reborn().take_changes() {
        reloaded.load(&key, stored.as_deref());
    }
    let late = &mut Tables::default();
    apply(late, "NDATA/n", 1, &data_at(1001));
    be_born_at(late, 2000, "z");
    for tables in [twice, reloaded, late] {
        assert_eq!(apply(tables, "NDATA/n", 1, &data_at(1001)), "");
        assert_eq!(apply(tables, "NDATA/n", 2, &data_at(1500)), "z");
    }
}

#[test]
fn a_birth_that_keeps_the_aliases_names_all_older_data() {
    let tables = &mut reborn();
    for seq in 1..10 {
        apply(tables, "NDATA/n", seq, &data_at(2000 + seq * 10));
    }
    be_born_at(tables, 3000, "z");
    for (seq, time) in [(1, 2050), (2, 3001), (3, 2015), (4, 2016)] {
        assert_eq!(apply(tables, "NDATA/n", seq, &data_at(time)), "z", "{time}");
    }
}

#[test]
fn a_birth_that_is_lost_as_the_clock_is_reset_ends_the_names() {
    let tables = &mut reborn();
    for (seq, time, expected) in [(1, 2009, "z"), (1, 5, ""), (2, 6, "")] {
        assert_eq!(apply(tables, "NDATA/n", seq, &data_at(time)), expected);
    }
}

#[test]
fn a_repeat_before_a_birth_hides_no_repeat_after_it() {
    let tables = &mut reborn();
    for seq in [1, 2, 3, 4, 5, 6, 2, 3] {
        apply(tables, "NDATA/n", seq, &data_at(2000 + seq));
    }
    be_born_at(tables, 3000, "y");
    assert_eq!(apply(tables, "NDATA/n", 5, &data_at(2005)), "");
}

#[test]
fn names_survive_a_long_run_after_a_step_of_the_clock() {
    let tables = &mut reborn();
    apply(tables, "NDATA/n", 1, &data_at(2001));
    for count in 2..400 {
        let names = apply(tables, "NDATA/n", count % 256, &data_at(count));
        assert_eq!(names, "z", "{count}");
    }
}

/// Returns the tables of an edge node that has sent the data 1 to 599 at the times 1001 to 1599, and is
/// born again at 900 with the metric `z`.
fn reborn_after_a_step() -> Tables {
    let mut tables = born_alone();
    for count in 1..600 {
        apply(&mut tables, "NDATA/n", count % 256, &data_at(1000 + count));
    }
    be_born_at(&mut tables, 900, "z");
    tables
}

fn reload(mut tables: Tables) -> Tables {
    let mut reloaded = Tables::default();
    let births = Vec::from_iter(tables.take_changes());
    for (key, stored) in births.into_iter().chain(tables.take_numberings()) {
        reloaded.load(&key, stored.as_deref());
    }
    reloaded
}

#[test]
fn a_repeat_gets_no_names_from_a_birth_that_follows_a_step_of_the_clock() {
    // The message 513 has the number that is due.
    for first in [2, 513, 590] {
        let twice = &mut reborn_after_a_step();
        be_born_at(twice, 950, "z");
        for tables in [&mut reborn_after_a_step(), twice] {
            for count in first..600 {
                let names = apply(tables, "NDATA/n", count % 256, &data_at(1000 + count));
                assert_eq!(names, "", "{first} {count}");
            }
        }
    }
}

#[test]
fn live_data_keeps_its_names_through_the_times_of_other_aliases() {
    for mut tables in [reborn_after_a_step(), reload(reborn_after_a_step())] {
        let mut send =
            |count: u64| apply(&mut tables, "NDATA/n", count % 256, &data_at(900 + count));
        for count in 1..800 {
            if count == 300 {
                // A repeat of the present birth's data ends where the live data goes on.
                send(298);
                send(299);
            }
            assert_eq!(send(count), "z", "{count}");
        }
    }
}

#[test]
fn the_clock_of_an_old_birth_may_have_drifted() {
    const DAY_MS: u64 = 86_400_000;
    let birth = Birth::parse(&message([(1, Varint(1000))])).expect("a birth");
    let is_in_pace = |age_ms: u64, drift_ms: u64| {
        let at = Receipt {
            offset: 1,
            timestamp_ms: age_ms.cast_signed(),
        };
        birth.is_in_pace(Receipt::default(), at, 1000 + age_ms + drift_ms, u64::MAX)
    };
    assert!(is_in_pace(60_000, 10_000) && !is_in_pace(60_000, 10_001));
    assert!(is_in_pace(10 * DAY_MS, 90_000) && !is_in_pace(10 * DAY_MS, 900_000));
}

#[test]
fn a_reload_hides_no_repeat_after_a_step_of_the_clock() {
    let tables = &mut reload(reborn_after_a_step());
    for (seq, time) in [(1, 1513), (2, 1514)] {
        assert_eq!(apply(tables, "NDATA/n", seq, &data_at(time)), "");
    }
    // Only the time between the receipts of the births shows how far the former clock has run.
    let tables = &mut reload(born());
    let topic = Topic::parse("spBv1.0/g/NBIRTH/n").expect("a Sparkplug topic");
    let head = message([(1, Varint(900)), (3, Varint(0))]);
    let birth = [head, declared("z", 0, 0)].concat();
    let receipt = Receipt {
        offset: 600,
        timestamp_ms: 600,
    };
    assert!(tables.apply(&topic, &birth, receipt, |_| true).is_ok());
    let tables = &mut reload(std::mem::take(tables));
    assert_eq!(apply(tables, "NDATA/n", 1, &data_at(1513)), "");
}

#[test]
fn a_device_with_unchanged_aliases_does_not_end_a_repeat() {
    let tables = &mut reborn_after_a_step();
    apply(tables, "NDATA/n", 1, &data_at(1513));
    apply(tables, "DBIRTH/n/d", 2, &[declared("b", 1, 0)]);
    let of_device = [message([(1, Varint(1050))]), aliased(1, 5)];
    assert_eq!(apply(tables, "DDATA/n/d", 3, &of_device), "b");
    assert_eq!(apply(tables, "NDATA/n", 4, &data_at(1051)), "");
}

#[test]
fn with_a_constant_clock_only_data_out_of_turn_gets_no_names() {
    let tables = &mut born();
    for seq in 2..6 {
        apply(tables, "NDATA/n", seq, &data_at(1000));
    }
    be_born_at(tables, 1000, "z");
    for (seq, expected) in [(4, ""), (5, ""), (1, "z"), (2, "z"), (9, ""), (10, "")] {
        assert_eq!(
            apply(tables, "NDATA/n", seq, &data_at(1000)),
            expected,
            "{seq}"
        );
    }
    let tables = &mut reload(std::mem::take(tables));
    assert_eq!(apply(tables, "NDATA/n", 3, &data_at(1000)), "z");
}

#[test]
fn a_second_death_makes_stale_only_what_has_had_a_value_since() {
    let tables = &mut born();
    assert_eq!(apply(tables, "NDEATH/n", 0, &[]), "a bdSeq b");
    apply(tables, "NDATA/n", 2, &[]);
    assert_eq!(apply(tables, "NDEATH/n", 0, &[]), "");
    apply(tables, "DDATA/n/d", 3, &[aliased(1, 5)]);
    assert_eq!(apply(tables, "NDEATH/n", 0, &[]), "b");
}

#[test]
fn only_a_new_message_with_the_next_number_shows_a_step_of_the_clock() {
    let has_step = |later: &[(u64, u64)]| {
        let mut numbers = Continuity::default();
        let before = [(0, 1000), (1, 1001), (2, 1002), (0, 2000)];
        before.iter().chain(later).any(|(seq, time)| {
            let name = ["spBv1.0/g/NBIRTH/n", "spBv1.0/g/NDATA/n"][usize::from(*seq > 0)];
            let topic = Topic::parse(name).expect("a Sparkplug topic");
            numbers.note(&topic, &message([(1, Varint(*time)), (3, Varint(*seq))]));
            numbers.is_at_clock_step()
        })
    };
    assert!(has_step(&[(1, 500)]));
    assert!(has_step(&[(1, 2001), (2, 1500)]));
    assert!(!has_step(&[(1, 1001), (2, 1002)]), "a repeat");
    assert!(!has_step(&[(9, 2009), (1, 5), (2, 6)]), "a lost birth");
}

#[test]
fn a_reader_knows_a_repeat_with_the_next_number_after_a_step_of_the_clock() {
    let mut numbers = Continuity::default();
    let sent = [(0, 1000), (2, 1002), (0, 2000), (1, 500), (2, 1002)];
    let signs = sent.map(|(seq, time)| {
        let name = ["spBv1.0/g/NBIRTH/n", "spBv1.0/g/NDATA/n"][usize::from(seq > 0)];
        let topic = Topic::parse(name).expect("a Sparkplug topic");
        numbers.note(&topic, &message([(1, Varint(time)), (3, Varint(seq))]))
    });
    assert_eq!(signs[3..], [false, true]);
}

#[test]
fn a_definition_is_no_reading_and_hides_no_instance() {
    let template = |member: &str, flag| {
        let content = [declared(member, 0, 0), message([(5, Varint(flag))])];
        typed(19, 18, Bytes(&content.concat()))
    };
    let tables = &mut Tables::default();
    assert_eq!(apply(tables, "NBIRTH/n", 0, &[template("x", 1)]), "");
    let both = [template("x", 1), template("y", 0)];
    assert_eq!(apply(tables, "NBIRTH/n", 0, &both), "m m/y");
    assert_eq!(apply(tables, "NDEATH/n", 0, &[]), "m m/y");
    assert_eq!(
        to_json(&template("x", 1), None),
        Ok(json!({"metrics": {"m": {"is_definition": true, "metrics": {"x": 0}}}}))
    );
}

#[test]
fn a_birth_is_charged_only_for_what_it_declares() {
    let one = declared("a", 0, 0);
    let padded = [one.repeat(100), metric([]).repeat(100)].concat();
    assert_eq!(Birth::parse(&padded), Birth::parse(&one));
}

#[test]
fn full_tables_forget_what_exceeds_a_share_before_a_neighbour_in_any_partition() {
    let be_born = |tables: &mut Tables, sender: &str, offset, name_bytes| {
        let name = format!("spBv1.0/g/DBIRTH/{sender}");
        let topic = Topic::parse(&name).expect("a Sparkplug topic");
        let birth = declared(&"x".repeat(name_bytes), 0, 0);
        let receipt = Receipt {
            offset,
            timestamp_ms: offset,
        };
        assert!(tables.apply(&topic, &birth, receipt, |_| true).is_ok());
    };
    let (first, second) = (&mut Tables::default(), &mut Tables::default());
    for device in 0..6 {
        be_born(first, &format!("large/{device}"), device, 7 << 20);
    }
    be_born(first, "near/d", 6, 1);
    be_born(second, "far/d", 7, 1);
    let total = first.memory_bytes() + second.memory_bytes();
    assert_eq!(shrink_together(&mut [first, second], total - (8 << 20)), 2);
    let forgotten = |tables: &mut Tables| {
        let changes = tables.take_changes().filter(|(_, stored)| stored.is_none());
        Vec::from_iter(changes.map(|(key, _)| key)).join(" ")
    };
    assert_eq!(forgotten(first), "g/large/4 g/large/5");
    // Among the births within their shares, the newest goes first.
    assert_eq!(
        shrink_together(&mut [first, second], total - (14 << 20) - 3000),
        1
    );
    assert_eq!(forgotten(second), "g/far/d");
}

#[test]
fn a_birth_makes_stale_what_it_omits_and_an_unreadable_death_the_rest() {
    let tables = &mut born();
    assert_eq!(
        apply(tables, "NBIRTH/n", 0, &[declared("z", 0, 0)]),
        "z a bdSeq b"
    );
    assert_eq!(apply(tables, "NDEATH/n", 0, &[b"offline".to_vec()]), "z");
}

#[test]
fn a_value_that_contradicts_its_type_hides_no_other() {
    let birth = Birth::parse(&declared("a", 0, 0)).expect("a birth");
    let retyped = metric([(2, Varint(0)), (4, Varint(4)), (11, Varint(1))]);
    let data = [
        retyped,
        aliased(0, 1 << 32),
        typed(5, 10, Varint(0xffff_ffc8)),
    ]
    .concat();
    assert_eq!(
        to_json(&data, Some(&birth)),
        Ok(json!({"metrics": {"m": 200}, "undecodable": 2}))
    );
}

#[test]
fn full_tables_forget_the_dead_first() {
    let tables = &mut born();
    apply(tables, "DDEATH/n/d", 2, &[]);
    assert_eq!(tables.shrink_to(tables.memory_bytes() - 1), 0);
    assert_eq!((tables.shrink_to(0), tables.memory_bytes()), (1, 0));
}

#[test]
fn a_route_splits_a_node_by_its_filter_or_by_its_key() {
    for (filter, key, partitions, expected) in [
        ("spBv1.0/#", None, 1, false),
        ("spBv1.0/#", None, 4, true),
        ("spBv1.0/{g}/+/{n}/#", Some("{g}/{n}"), 4, false),
        ("spBv1.0/{g}/+/{n}/{d...}", Some("{n}/{d}"), 4, true),
        ("spBv1.0/+/DDATA/#", None, 1, true),
        ("spBv1.0/+/+/+", None, 1, true),
        ("spBv1.0/STATE/+", None, 4, false),
    ] {
        assert_eq!(
            route_may_split(filter, key, partitions),
            expected,
            "{filter}"
        );
    }
}
