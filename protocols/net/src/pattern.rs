//! Regular expressions that clients send, in RE2's syntax.

use regex_lite::{Regex, RegexBuilder};

/// The longest expression, in bytes.
const TEXT_BYTES_MAX: usize = 4096;

/// The largest compiled expression, in bytes. The matching time is proportional to this size and to
/// the text's length.
const COMPILED_BYTES_MAX: usize = 256 << 10;

/// A regular expression that must match a whole name.
#[derive(Debug, Clone)]
pub struct Pattern(Regex);

// === impl Pattern ===

impl Pattern {
    /// Compiles an expression.
    ///
    /// # Errors
    /// A message for the client that says why the expression is invalid or too large, without
    /// repeating the expression.
    pub fn new(text: &str) -> Result<Self, String> {
        if text.len() > TEXT_BYTES_MAX {
            return Err(format!("it is longer than {TEXT_BYTES_MAX} bytes"));
        }
        let compile = |text: &str| {
            let compiled = RegexBuilder::new(text)
                .size_limit(COMPILED_BYTES_MAX)
                .build();
            compiled.map_err(|error| error.to_string())
        };
        let text = translate(text);
        // The expression is first compiled alone, because `a)(b` would be valid inside the
        // anchoring group.
        compile(&text)?;
        compile(&format!(r"\A(?:{text})\z")).map(Self)
    }

    /// Whether the expression matches all of `name`.
    pub fn matches(&self, name: &str) -> bool {
        self.0.is_match(name)
    }
}

// === RE2's syntax ===

/// Escapes the characters that are literal in RE2 but not in `regex_lite`.
fn translate(mut rest: &str) -> String {
    let mut out = String::new();
    while !rest.is_empty() {
        match take_atom(&mut rest) {
            r"\Q" => {
                let (quoted, after) = rest.split_once(r"\E").unwrap_or((rest, ""));
                out.push_str(&regex_lite::escape(quoted));
                rest = after;
            }
            "[" => translate_class(&mut rest, &mut out),
            "{" if !starts_with_counts(rest) => out.push_str(r"\{"),
            atom => out.push_str(atom),
        }
    }
    out
}

/// Translates a character class whose `[` has been taken. RE2 has no nested classes and no set operations.
fn translate_class(rest: &mut &str, out: &mut String) {
    let member = |atom: &str, out: &mut String| {
        if matches!(atom, "[" | "]" | "&" | "~" | "-") {
            out.push('\\');
        }
        out.push_str(atom);
    };

    out.push('[');
    if rest.starts_with('^') {
        out.push_str(take_atom(rest));
    }

    while !rest.is_empty() {
        if let Some(name_bytes) = rest.strip_prefix("[:").and_then(|name| name.find(":]")) {
            out.push_str(take(rest, name_bytes + "[::]".len()));
        } else {
            let low = take_atom(rest);
            member(low, out);
            let is_class = matches!(low, r"\d" | r"\D" | r"\s" | r"\S" | r"\w" | r"\W");
            if !is_class && rest.starts_with('-') && !rest.starts_with("-]") {
                out.push_str(take_atom(rest));
                member(take_atom(rest), out);
            }
        }

        if rest.starts_with(']') {
            return out.push_str(take_atom(rest));
        }
    }
}

/// Whether the text after a `{` makes it a repetition: `2}`, `2,}` or `2,5}`.
fn starts_with_counts(text: &str) -> bool {
    let is_digits = |text: &str| text.bytes().all(|byte| byte.is_ascii_digit());
    text.split_once('}').is_some_and(|(counts, _)| {
        let (min, max) = counts.split_once(',').unwrap_or((counts, ""));
        !min.is_empty() && is_digits(min) && is_digits(max)
    })
}

/// Takes one character or one escape.
fn take_atom<'a>(rest: &mut &'a str) -> &'a str {
    let bytes = if rest.starts_with(r"\x{") {
        rest.find('}').map_or(rest.len(), |at| at + 1)
    } else {
        let count = if rest.starts_with('\\') { 2 } else { 1 };
        rest.chars().take(count).map(char::len_utf8).sum()
    };
    take(rest, bytes)
}

fn take<'a>(rest: &mut &'a str, bytes: usize) -> &'a str {
    let (taken, after) = rest.split_at(bytes);
    *rest = after;
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expressions_mean_what_they_do_in_re2() {
        for (text, matching, other) in [
            (r"[\w-.]+", "a-b.c", "a/b"),
            (r"[a-c-e]+", "b-e", "d"),
            (r"[^-a]", "b", "-"),
            (r"[]a[]+", "][a", "b"),
            (r"[a&&b~~]+", "a&b~", "c"),
            (r"[+--]", ",", "."),
            (r"[[:digit:]-x]+", "1-x", "a"),
            (r"[\x41-\x{43}]", "B", "-"),
            (r"t|x{", "x{", "x"),
            (r"a{,2}", "a{,2}", "aa"),
            (r"a{2}b{1,}c{0,1}", "aabb", "ab"),
            (r"\Qa.b[\E.*", "a.b[c", "axb[c"),
            (r"\\Q\Q.", r"\Q.", r"\Qa"),
            (r"ü\[", "ü[", "ü"),
        ] {
            let pattern = Pattern::new(text).unwrap_or_else(|why| panic!("{text}: {why}"));
            assert!(pattern.matches(matching), "{text}");
            assert!(!pattern.matches(other), "{text}");
        }
    }

    #[test]
    fn an_invalid_or_large_expression_is_rejected_with_its_cause() {
        let long = "a".repeat(TEXT_BYTES_MAX + 1);
        for (text, cause) in [
            ("t[", "class"),
            ("[a-", "class"),
            ("[z-a]", "range"),
            ("a)(b", "')'"),
            ("t(?=x)", "look-around"),
            (r"\pL", "Unicode"),
            ("\\", "escape"),
            ("(a{1000}){1000}", "size limit"),
            (&long, "4096 bytes"),
        ] {
            let why = Pattern::new(text).unwrap_err();
            assert!(why.contains(cause), "{text}: {why}");
        }
    }
}
