//! Parses one file of Mosquitto's configuration, which has one `NAME VALUE` pair per line.

use super::{BadLines, for_each_line};

/// The options in which Mosquitto reads quotes as part of the value. In other options, quotes make
/// Mosquitto fail.
const VERBATIM: &str = "bridge_alpn clientid local_clientid local_password local_username notification_topic \
                        password remote_clientid remote_password remote_username topic username";

/// A line of `mosquitto.conf`. Must not implement `Debug`, because the value may be a password.
#[derive(Clone, PartialEq, Eq)]
pub struct ConfLine {
    /// The line number, counted from 1.
    pub line: usize,
    /// The option's name.
    pub name: String,
    /// The rest of the line. Surrounding quotes are kept only in names, passwords and topics.
    pub value: String,
}

/// Parses a configuration file into lines, in file order. The caller follows `include_dir`.
///
/// # Errors
/// A line is not a name and a value.
pub fn parse_conf(file: &[u8]) -> Result<Vec<ConfLine>, BadLines> {
    let mut lines = Vec::new();
    for_each_line(file, |line, text| {
        let is_name = |name: &str| {
            name.bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || b"_-.".contains(&byte))
        };
        let parts = text.split_once([' ', '\t']);
        let (name, value) = parts
            .filter(|(name, _)| is_name(name))
            .ok_or("expected an option and its value")?;
        let mut value = value.trim_ascii();
        if !VERBATIM.split(' ').any(|option| option == name) {
            value = unquoted(value);
        }
        lines.push(ConfLine {
            line,
            name: name.to_owned(),
            value: value.to_owned(),
        });
        Ok(())
    })?;
    Ok(lines)
}

fn unquoted(text: &str) -> &str {
    let inside = |quote: char| {
        let inside = text.strip_prefix(quote)?.strip_suffix(quote)?;
        (!inside.contains(quote)).then_some(inside)
    };
    inside('"').or_else(|| inside('\'')).unwrap_or(text)
}

// === impl ConfLine ===

impl ConfLine {
    /// Returns the words of the value up to a comment, each without surrounding quotes.
    pub fn words(&self) -> impl Iterator<Item = &str> {
        let mut words = self.value.split_ascii_whitespace();
        let first = words.next();
        let others = words.take_while(|word| !word.starts_with('#'));
        first.into_iter().chain(others).map(unquoted)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn words(file: &str) -> Vec<String> {
        let lines = parse_conf(file.as_bytes()).expect("a good file");
        let text = |it: &ConfLine| format!("{} {:?}", it.name, it.words().collect::<Vec<_>>());
        lines.iter().map(text).collect()
    }

    #[test]
    fn what_editors_add_changes_nothing() {
        assert_eq!(
            words("\u{feff}# a\r\n\tlistener\t1883\t\"::1\" \r\n\r\nacl_file  '/a b'\r\n"),
            words("listener 1883 ::1\nacl_file /a b\n")
        );
    }

    #[test]
    fn a_comment_ends_the_words_but_not_a_password() {
        assert_eq!(words("listener 1883 # MQTT"), words("listener 1883"));
        for password in ["\"quoted\"", "a # b"] {
            let lines = parse_conf(format!("remote_password {password}").as_bytes());
            assert_eq!(lines.expect("a good file")[0].value, password);
        }
    }

    #[test]
    fn a_bad_line_is_named_and_not_quoted() {
        let bad = parse_conf(b"port 1\nsecret\nport=1 2").err();
        let expected = "line 2: expected an option and its value\n\
                        line 3: expected an option and its value";
        assert_eq!(bad.expect("bad lines").to_string(), expected);
    }
}
