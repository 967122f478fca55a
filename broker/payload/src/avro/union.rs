//! Finds the branch of a union that JSON in the shown form stands for.
//!
//! A value takes the most exact branch that fits. If it fits two branches of one kind, such as the
//! records `Open` and `Close`, it needs a name: `{"Close": {"valve": 7}}`. The reader asks the same
//! question as the writer, so a record or map that is shown is encoded as its own branch again.
//!
//! Every branch must be tried, and branches contain unions. So each choice is remembered, or the
//! work would double with each level.

use std::collections::BTreeMap;

use serde_json::Value;

use super::{Type, TypeId, Types, write};
use crate::{
    PayloadError,
    error::quote,
    limits::{Budget, VISIT_STEPS},
};

/// The steps that a remembered choice costs, which bound the memory of all choices.
const CHOICE_STEPS: usize = 128;

/// The reading of a union's JSON. Each number is the type of a branch.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Choice {
    /// The JSON is the branch's value.
    Bare(TypeId),
    /// The JSON wraps the value in the branch's name, and needs that name.
    Named,
    /// The JSON wraps a value that would choose the branch without the name too.
    Redundant,
    Ambiguous(TypeId, TypeId),
}

pub(super) struct Chooser<'a> {
    pub(super) types: &'a Types,
    pub(super) steps: Budget,
    /// The choices for objects and arrays, by the addresses of the branches and of the JSON.
    choices: BTreeMap<(usize, usize), Result<Choice, PayloadError>>,
}

/// Whether nothing but a name can decide between two branches that a value fits.
fn are_rivals(one: &Type, other: &Type) -> bool {
    matches!(
        (one, other),
        (
            Type::Record(..) | Type::Map(_),
            Type::Record(..) | Type::Map(_)
        ) | (
            Type::Bytes(_) | Type::Fixed(..),
            Type::Bytes(_) | Type::Fixed(..)
        ) | (Type::Enum(..), Type::Enum(..))
    )
}

impl Types {
    /// Whether the union has at most one branch besides null.
    pub(super) fn is_optional(&self, branches: &[TypeId]) -> bool {
        let is_value = |branch: &&TypeId| !matches!(self.all[**branch], Type::Null);
        branches.iter().filter(is_value).nth(1).is_none()
    }

    /// Returns the branch that `json` names by its only key, and the value under that key. A name
    /// may leave out the namespace if no other branch has the same short name.
    pub(super) fn unwrap_name<'j>(
        &self,
        branches: &[TypeId],
        json: &'j Value,
    ) -> Option<(TypeId, &'j Value)> {
        let (key, inner) = json
            .as_object()
            .filter(|object| object.len() == 1)?
            .iter()
            .next()?;

        let name = |branch: &TypeId| self.all[*branch].name();
        let branches = branches.iter().copied();
        if let Some(exact) = branches.clone().find(|branch| name(branch) == key) {
            return Some((exact, inner));
        }

        let mut short =
            branches.filter(|branch| name(branch).rsplit('.').next() == Some(key.as_str()));
        match (short.next(), short.next()) {
            (Some(only), None) => Some((only, inner)),
            _ => None,
        }
    }

    /// Returns the error for a value that fits two branches.
    pub(super) fn ambiguity(&self, one: TypeId, other: TypeId) -> PayloadError {
        let [one, other] = [one, other].map(|branch| quote(self.all[branch].name()));
        PayloadError::new(format!(
            "the value fits both `{one}` and `{other}`; write it as {{\"NAME\": VALUE}}"
        ))
    }
}

impl<'a> Chooser<'a> {
    pub(super) fn new(types: &'a Types, steps: Budget) -> Self {
        Self {
            types,
            steps,
            choices: BTreeMap::new(),
        }
    }

    /// Whether `json`, a decoded value of `branch`, would not be encoded as that branch. A name is
    /// never wrong, so a value also gets one once the steps are used up. Only records and maps are
    /// shown with names.
    pub(super) fn needs_name(
        &mut self,
        branches: &[TypeId],
        branch: TypeId,
        json: &Value,
        depth: usize,
    ) -> bool {
        if !json.is_object() || self.types.is_optional(branches) {
            return false;
        }
        let choice = self.decide(branches, Some(branch), json, depth);
        // The reader moves and drops values, so their addresses identify nothing later.
        self.choices.clear();
        choice != Ok(Choice::Bare(branch))
    }

    pub(super) fn choose(
        &mut self,
        branches: &[TypeId],
        json: &Value,
        depth: usize,
    ) -> Result<Choice, PayloadError> {
        if !json.is_object() && !json.is_array() {
            return self.decide(branches, None, json, depth);
        }
        let key = (branches.as_ptr().addr(), std::ptr::from_ref(json).addr());
        if let Some(choice) = self.choices.get(&key) {
            return choice.clone();
        }
        self.steps.spend(CHOICE_STEPS)?;
        let choice = self.decide(branches, None, json, depth);
        self.choices.insert(key, choice.clone());
        choice
    }

    /// `fitting` is a branch that the value is known to fit.
    fn decide(
        &mut self,
        branches: &[TypeId],
        fitting: Option<TypeId>,
        json: &Value,
        depth: usize,
    ) -> Result<Choice, PayloadError> {
        self.steps.spend(VISIT_STEPS + branches.len())?;
        let Some((branch, inner)) = self.types.unwrap_name(branches, json) else {
            return self.bare(branches, fitting, json, depth);
        };
        let named = match write::try_branch(self, branch, inner, depth) {
            Ok(()) if inner.is_number() => Ok(Choice::Redundant),
            Ok(()) if self.choose(branches, inner, depth)? == Choice::Bare(branch) => {
                Ok(Choice::Redundant)
            }
            // The reader shows this form, so it must not be taken for a map with one key.
            Ok(()) if inner.is_object() => return Ok(Choice::Named),
            Ok(()) => Ok(Choice::Named),
            Err(error) if error.is_limit() => return Err(error),
            Err(error) => Err(error.within(self.types.all[branch].name())),
        };
        match self.bare(branches, fitting, json, depth) {
            Err(error) if !error.is_limit() => named,
            choice => choice,
        }
    }

    /// Chooses the branch for a value without a name.
    fn bare(
        &mut self,
        branches: &[TypeId],
        fitting: Option<TypeId>,
        json: &Value,
        depth: usize,
    ) -> Result<Choice, PayloadError> {
        let all = &self.types.all;
        let mut ranked = branches.to_vec();
        ranked.sort_by_key(|branch| match all[*branch] {
            Type::Double => 1,
            Type::Bytes(_) | Type::Fixed(..) if json.is_number() => 3,
            Type::Float | Type::Bytes(_) | Type::Fixed(..) => 2,
            _ => 0,
        });

        let mut chosen: Option<TypeId> = None;
        let mut failure = None;
        for branch in ranked {
            if chosen.is_some_and(|first| !are_rivals(&all[first], &all[branch])) {
                continue;
            }
            let outcome = if fitting == Some(branch) {
                Ok(())
            } else {
                write::try_branch(self, branch, json, depth)
            };
            match (outcome, chosen) {
                (Ok(()), None) => chosen = Some(branch),
                (Ok(()), Some(first)) => return Ok(Choice::Ambiguous(first, branch)),
                (Err(error), _) if error.is_limit() => return Err(error),
                (Err(_), _) if matches!(all[branch], Type::Null) => {}
                (Err(error), _) => failure = Some(error),
            }
        }

        chosen
            .map(Choice::Bare)
            .ok_or_else(|| failure.unwrap_or_else(no_branch))
    }
}

pub(super) fn no_branch() -> PayloadError {
    PayloadError::new("no type of the union fits")
}
