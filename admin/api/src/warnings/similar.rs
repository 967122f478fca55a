//! Finds the name that a mistyped one was meant to be.

use mainstem_process::escape;
use strsim::levenshtein;

/// The longest name that gets a suggestion. The cost of the edit distance is quadratic.
const NAME_BYTES_MAX: usize = 256;
/// The largest edit distance that counts as a typing mistake.
const DISTANCE_MAX: usize = 3;

/// Suggests the entry of `names` that is similar to `name`.
pub fn did_you_mean(name: &str, names: &[String]) -> Option<String> {
    let meant = nearest(name, names).or_else(|| completion(name, names))?;
    Some(format!("did you mean {}?", escape::value(meant)))
}

/// Returns the entry of `names` that `name` is most likely a misspelling of.
pub fn nearest<'a>(name: &str, names: &'a [String]) -> Option<&'a str> {
    if name.len() > NAME_BYTES_MAX {
        return None;
    }
    let typed = name.to_lowercase();
    let distance_max = (name.len() / 3).min(DISTANCE_MAX);
    let others = names.iter().map(String::as_str);
    others
        .filter(|other| *other != name && other.len().abs_diff(name.len()) <= distance_max)
        .map(|other| (levenshtein(&other.to_lowercase(), &typed), other))
        .min()
        .filter(|(distance, _)| *distance <= distance_max)
        .map(|(_, other)| other)
}

/// Returns the only entry of `names` that begins with `name`, if `name` is most of that entry.
fn completion<'a>(name: &str, names: &'a [String]) -> Option<&'a str> {
    let mut longer = names.iter().filter(|other| other.starts_with(name));
    let (Some(only), None) = (longer.next(), longer.next()) else {
        return None;
    };
    (only != name && name.len() * 2 > only.len()).then_some(only.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_close_name_is_suggested() {
        let names = ["a", "dashboard", "dashboards", "orders"].map(str::to_owned);
        for (typed, meant) in [
            ("dashbord", Some("dashboard")),
            ("odrers", Some("orders")),
            ("ORDERS", Some("orders")),
            ("orders", None),
            ("billing", None),
            ("b", None),
            ("", None),
        ] {
            assert_eq!(nearest(typed, &names), meant, "{typed}");
        }
    }
}
