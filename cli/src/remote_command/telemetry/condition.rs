//! The `--where` flags of a search: one condition for the node, and its findings over all pages.

use mainstem_admin_operator::Condition;
use mainstem_admin_types::operator::ConditionReport;
use mainstem_process::escape;

use crate::remote_command::{CommandError, output};

pub(super) struct Where {
    /// The condition that all flags form together.
    pub(super) text: String,
    is_plain: bool,
    /// The fields that no record has had so far. `None` until a record is tested.
    absent_fields: Option<Vec<String>>,
}

fn parse(text: &str) -> Result<Condition, CommandError> {
    Condition::parse(text).map_err(|error| CommandError::Usage(format!("--where: {error}")))
}

impl Where {
    /// Joins the flags with `and`. Returns `None` if there is no flag.
    pub(super) fn of(flags: &[String]) -> Result<Option<Self>, CommandError> {
        // Each flag is parsed alone too, so that no quote or parenthesis reaches into the next flag.
        let mut parts = Vec::new();
        for flag in flags {
            parts.push(parse(flag)?.strict_text().to_owned());
        }
        let text = match parts.as_slice() {
            [] => return Ok(None),
            [only] => only.clone(),
            _ => format!("({})", parts.join(") and (")),
        };
        Ok(Some(Self {
            is_plain: parse(&text)?.is_plain(),
            text,
            absent_fields: None,
        }))
    }

    /// Takes in the report of one page. Fails if the node has misread the condition.
    pub(super) fn add(&mut self, report: Option<ConditionReport>) -> Result<(), CommandError> {
        match report {
            None if !self.is_plain => {
                return Err(CommandError::rejected(
                    "the node runs an older release, which would misread this condition; give one \
                     comparison with a number or a text in double quotes, or ask an upgraded node",
                ));
            }
            Some(mut report) if report.tested => {
                if let Some(earlier) = &self.absent_fields {
                    report.absent_fields.retain(|field| earlier.contains(field));
                }
                self.absent_fields = Some(report.absent_fields);
            }
            _ => {}
        }
        Ok(())
    }

    pub(super) fn warn_of_absent_fields(&self) {
        for field in self.absent_fields.iter().flatten() {
            let field = escape::quoted(field);
            output::warn(&format!(
                "no record that was searched has the field {field}"
            ));
        }
    }
}
