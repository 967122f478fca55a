//! The `--where` flags of a search: one condition for the node, and its findings over all pages.

use mainstem_admin_operator::Condition;
use mainstem_admin_types::operator::ConditionReport;
use mainstem_process::escape;

use crate::remote_command::{CommandError, output};

pub(super) struct Where {
    /// The condition that all flags form together.
    pub(super) text: String,
    /// The fields that no record has had so far. `None` until a record is tested.
    absent_fields: Option<Vec<String>>,
}

fn check(text: &str) -> Result<(), CommandError> {
    Condition::parse(text).map_err(|error| CommandError::Usage(format!("--where: {error}")))?;
    Ok(())
}

impl Where {
    /// Joins the flags with `and`. Returns `None` if there is no flag.
    pub(super) fn of(flags: &[String]) -> Result<Option<Self>, CommandError> {
        // Each flag is parsed alone too, so that no quote or parenthesis reaches into the next flag.
        for flag in flags {
            check(flag)?;
        }

        let text = match flags {
            [] => return Ok(None),
            [only] => only.clone(),
            _ => format!("({})", flags.join(") and (")),
        };
        check(&text)?;

        Ok(Some(Self {
            text,
            absent_fields: None,
        }))
    }

    /// Takes in the report of one page.
    pub(super) fn add(&mut self, mut report: ConditionReport) {
        if !report.tested {
            return;
        }

        if let Some(earlier) = &self.absent_fields {
            report.absent_fields.retain(|field| earlier.contains(field));
        }
        self.absent_fields = Some(report.absent_fields);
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
