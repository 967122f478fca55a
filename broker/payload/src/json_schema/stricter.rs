//! Finds out whether one version of a JSON schema forbids payloads that another version admits.
//!
//! An exact answer is too costly. The comparison looks for a proof that each rule of the newer
//! version follows from a rule of the older one, and assumes the worst without such a proof.

use std::{ops::RangeInclusive, ptr};

use super::{NodeId, Properties, Rule, Rules};
use crate::limits::{COMPARISON_STEPS_MAX, DEPTH_MAX};

/// The schema whose rules are known to hold, and the schema whose rules are to be proved.
#[derive(Clone, Copy)]
struct Sides<'a> {
    given: &'a Rules,
    wanted: &'a Rules,
}

#[derive(Default)]
struct Proof {
    /// The pairs of subschemas that are being compared. A recursive schema meets a pair again.
    open: Vec<(*const Rules, Option<NodeId>, NodeId)>,
    steps: usize,
}

/// Whether `newer` may forbid a payload that `older` admits.
pub(crate) fn may_be_stricter(newer: &Rules, older: &Rules) -> bool {
    let sides = Sides {
        given: older,
        wanted: newer,
    };
    !Proof::default().implies(sides, Some(0), Some(0))
}

fn is_within(given: &RangeInclusive<usize>, wanted: &RangeInclusive<usize>) -> bool {
    wanted.start() <= given.start() && given.end() <= wanted.end()
}

impl Proof {
    /// Counts work, and returns false once the comparison has to give up.
    fn spend(&mut self, steps: usize) -> bool {
        self.steps += steps;
        self.steps <= COMPARISON_STEPS_MAX
    }

    /// Whether a value that fits `given` also fits `wanted`. `None` admits every value.
    fn implies(&mut self, sides: Sides<'_>, given: Option<NodeId>, wanted: Option<NodeId>) -> bool {
        if !self.spend(1) {
            return false;
        }
        let Some(wanted) = wanted else { return true };
        let pair = (ptr::from_ref(sides.given), given, wanted);
        if self.open.contains(&pair) {
            return true;
        }
        if self.open.len() == DEPTH_MAX {
            return false;
        }

        let known = sides.given.all_of(given, &mut self.steps);
        let rules = sides.wanted.all_of(Some(wanted), &mut self.steps);
        self.open.push(pair);
        let is_proved = self.spend(known.len() * rules.len())
            && rules
                .iter()
                .all(|rule| known.iter().any(|known| self.rule(sides, known, rule)));
        self.open.pop();
        is_proved
    }

    fn is_same(&mut self, sides: Sides<'_>, given: NodeId, wanted: NodeId) -> bool {
        let flipped = Sides {
            given: sides.wanted,
            wanted: sides.given,
        };
        self.implies(sides, Some(given), Some(wanted))
            && self.implies(flipped, Some(wanted), Some(given))
    }

    fn rule(&mut self, sides: Sides<'_>, given: &Rule, wanted: &Rule) -> bool {
        use Rule::*;
        match (given, wanted) {
            (Never, _) | (UniqueItems, UniqueItems) => true,
            (Type(old), Type(new)) => old
                .iter()
                .all(|name| new.contains(name) || (*name == "integer" && new.contains(&"number"))),
            (Enum(old), Enum(new)) => self.spend(old.len()) && old.is_subset(new),
            (
                Bound {
                    limit: old,
                    side: old_side,
                    is_exclusive: was_exclusive,
                },
                Bound {
                    limit,
                    side,
                    is_exclusive,
                },
            ) => {
                let is_inside = old.as_f64().partial_cmp(&limit.as_f64()) == Some(*side);
                old_side == side && (is_inside || (old == limit && was_exclusive >= is_exclusive))
            }
            (MultipleOf(old), MultipleOf(new)) => old == new,
            (Length(old), Length(new))
            | (ItemCount(old), ItemCount(new))
            | (PropertyCount(old), PropertyCount(new)) => is_within(old, new),
            (Pattern(old), Pattern(new)) => old.regex.as_str() == new.regex.as_str(),
            (Required(old), Required(new)) => {
                self.spend(old.len() * new.len()) && new.iter().all(|name| old.contains(name))
            }
            (
                Items {
                    first: old,
                    others: old_others,
                },
                Items { first, others },
            ) => (0..=old.len().max(first.len())).all(|index| {
                let old = old.get(index).copied().or(*old_others);
                self.implies(sides, old, first.get(index).copied().or(*others))
            }),
            (Contains(old, old_counts), Contains(new, counts)) => {
                is_within(old_counts, counts) && self.is_same(sides, *old, *new)
            }
            (Properties(old), Properties(new)) => self.properties(sides, old, new),
            (PropertyNames(old), PropertyNames(new)) | (Not(old), Not(new)) => {
                self.is_same(sides, *old, *new)
            }
            (Dependent(old_name, old), Dependent(name, new)) => {
                old_name == name && self.rule(sides, old, new)
            }
            // Only a dependent subschema is still an `AllOf` here, and that has one member.
            (AnyOf(old), AnyOf(new)) | (AllOf(old), AllOf(new)) => old.iter().all(|old| {
                new.iter()
                    .any(|new| self.implies(sides, Some(*old), Some(*new)))
            }),
            (OneOf(old), OneOf(new)) => {
                old.len() == new.len()
                    && old
                        .iter()
                        .zip(new)
                        .all(|(old, new)| self.is_same(sides, *old, *new))
            }
            (
                If {
                    condition: old,
                    then: old_then,
                    otherwise: old_otherwise,
                },
                If {
                    condition,
                    then,
                    otherwise,
                },
            ) => {
                self.is_same(sides, *old, *condition)
                    && self.implies(sides, *old_then, *then)
                    && self.implies(sides, *old_otherwise, *otherwise)
            }
            _ => false,
        }
    }

    fn properties(&mut self, sides: Sides<'_>, old: &Properties, new: &Properties) -> bool {
        let mut patterns = old.patterns.iter().zip(&new.patterns);
        // A name that matches a pattern is exempt from `additionalProperties`.
        let old_others = if old.patterns.is_empty() {
            old.others
        } else {
            None
        };

        old.patterns.len() == new.patterns.len()
            && patterns.all(|((old_pattern, old), (pattern, new))| {
                old_pattern.regex.as_str() == pattern.regex.as_str()
                    && self.implies(sides, Some(*old), Some(*new))
            })
            && self.implies(sides, old.others, new.others)
            && old.named.keys().chain(new.named.keys()).all(|name| {
                let given = old.named.get(name).copied().or(old_others);
                self.implies(sides, given, new.named.get(name).copied().or(new.others))
            })
    }
}
