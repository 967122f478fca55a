use super::*;

/// Made by `mosquitto_passwd` 2.0.11, with `-H sha512-pbkdf2` and `-H sha512`.
const PBKDF2: &str = "$7$101$u5uAdgxWWWqBspX3$MUrP9r+dKnsCfe8I5I8boV6k2RJ4OOj1ZQoJe1jhJDkMX323tcn3vFn/oZCgPOGoqIikx7YSBhHQuunwMb6BxA==";
const SHA512: &str = "$6$iyjQakUZY688k7sw$c8+iswunzu5UaGC9Ck/JNl3rCv7kTm5uBO0qxCdA+KpMZMWalhRObXo4jb+aEHUlJaCkdKPXpZGDRAISQxqOxw==";
const SHARED_GROUPS: &str = "allow User:* read on prefixed group mqtt: from host *";

fn users(file: impl AsRef<[u8]>) -> Vec<PasswordLine> {
    parse_passwords(file.as_ref()).expect("a good file")
}

fn bad_users(file: impl AsRef<[u8]>) -> String {
    let parsed = parse_passwords(file.as_ref());
    parsed.err().expect("a bad file").to_string()
}

/// The filter rules, as `PERMISSION PRINCIPAL OPERATION NAME`.
fn rules(file: &str) -> Vec<String> {
    let mut acls = parse_acls(file.as_bytes()).expect("a good file").acls;
    acls.retain(|acl| acl.to_string() != SHARED_GROUPS);
    let shown = acls.iter().map(|acl| {
        let (permission, operation) = (acl.permission.name(), acl.operation.name());
        format!("{permission} {} {operation} {}", acl.principal, acl.name)
    });
    shown.collect()
}

fn bad_rules(file: &str) -> String {
    let parsed = parse_acls(file.as_bytes());
    parsed.expect_err("a bad file").to_string()
}

fn warned_lines(file: &str) -> Vec<usize> {
    let warnings = parse_acls(file.as_bytes()).expect("a good file").warnings;
    warnings.iter().map(|warning| warning.line).collect()
}

#[test]
fn password_file_is_read_as_editors_save_it() {
    let file = format!(
        "\u{feff}alice:{PBKDF2}\r\n\r\n# bob:{PBKDF2}\r\n  #eve:{PBKDF2}\n\t hall 2 : {SHA512} \t\n\
         alice:{PBKDF2}\nzoë:{SHA512}"
    );
    let expected = [
        (1, "alice", PBKDF2),
        (5, "hall 2", SHA512),
        (7, "zoë", SHA512),
    ];
    let found = users(&file);
    let found = Vec::from_iter(found.iter().map(|it| (it.line, &*it.name, &*it.hash)));
    assert_eq!(found, expected);
    assert!(users("# nobody\n").is_empty());
}

#[test]
fn bad_password_lines_are_named_without_their_secret() {
    let truncated = &PBKDF2[..PBKDF2.len() - 8];
    for (line, reason) in [
        ("bob:hunter2".to_owned(), "clear text"),
        ("bob:PBKDF2$md5$1$x$y".to_owned(), "expected a $6$"),
        ("hunter2".to_owned(), "expected NAME:HASH"),
        ("bob:".to_owned(), "no password"),
        ("bob:$hunter2$x".to_owned(), ""),
        (format!("bob:{truncated}"), ""),
        (format!("bob:{PBKDF2}:more"), ""),
        (format!(":{PBKDF2}"), ""),
        (format!("*:{PBKDF2}"), ""),
        (format!("ANONYMOUS:{PBKDF2}"), ""),
        (format!("alice:{SHA512}"), "another password on line 1"),
        (format!("\u{feff}bob:{PBKDF2}"), "byte order mark"),
        (format!("b\x01ob:{PBKDF2}"), "control character"),
    ] {
        let error = bad_users(format!("alice:{PBKDF2}\n{line}\n"));
        assert!(error.starts_with("line 2: "), "{line}: {error}");
        assert!(error.contains(reason), "{line}: {error}");
        for secret in ["hunter2", &PBKDF2[8..20], &SHA512[4..16]] {
            assert!(!error.contains(secret), "{error}");
        }
    }
}

#[test]
fn a_byte_order_mark_is_followed_and_no_encoding_is_guessed() {
    let text = format!("\u{feff}zoë:{PBKDF2}\n");
    for to_bytes in [u16::to_le_bytes, u16::to_be_bytes] {
        let file = Vec::from_iter(text.encode_utf16().flat_map(to_bytes));
        assert_eq!(users(&file)[0].name, "zoë");
        let error = bad_users(&file[2..]);
        assert!(error.contains("UTF-16"), "{error}");
    }

    let error = bad_users([b"\nzo\xeb:", PBKDF2.as_bytes()].concat());
    assert!(
        error.starts_with("line 2: the file is not UTF-8"),
        "{error}"
    );
    assert!(bad_rules("# rules\rtopic a\r").contains("carriage return"));
}

#[test]
fn errors_are_bounded() {
    let error = bad_users("bad\n".repeat(1000));
    assert_eq!(error.lines().count(), BAD_LINES_MAX);
}

#[test]
fn acl_lines_become_filter_rules() {
    let file = "\u{feff}topic read $SYS/#\r\n\n# user nobody\nuser  hall 2 \r\n\
                \ttopic\twrite\tlights/hall 2/+ \ntopic a/#\ntopic readwrite a/#\n\
                topic deny a/secret\npattern read sensors/%u/%c/#\ntopic  read   b";
    let expected = [
        "allow User:* read mqtt:sensors/%u/%c/#",
        "allow User:ANONYMOUS read mqtt:$SYS/#",
        "allow User:hall 2 read mqtt:a/#",
        "allow User:hall 2 write mqtt:a/#",
        "deny User:hall 2 all mqtt:a/secret",
        "allow User:hall 2 read mqtt:b",
        "allow User:hall 2 write mqtt:lights/hall 2/+",
    ];
    assert_eq!(rules(file), expected);
    assert_eq!(warned_lines(file), [0; 0]);
}

#[test]
fn shared_groups_are_allowed_only_beside_a_rule() {
    let acls = |file: &str| parse_acls(file.as_bytes()).expect("a good file").acls;
    assert_eq!(acls("topic read a")[0].to_string(), SHARED_GROUPS);
    assert_eq!(acls("# nothing\nuser alice\n"), []);
}

#[test]
fn lines_that_would_grant_other_rights_are_named() {
    for (line, reason) in [
        ("topic read a/%u", "does not replace %u"),
        ("topic deny %c/#", "does not replace %c"),
        ("topic read a/dev-%u", "does not replace %u"),
        ("pattern deny %u%c", "first level"),
        ("user *", "name of one user"),
        ("user ANONYMOUS", "name of one user"),
        ("topic read\ta", "tab"),
    ] {
        let error = bad_rules(&format!("user alice\n{line}\ntopic a"));
        assert!(error.starts_with("line 2: "), "{line}: {error}");
        assert!(error.contains(reason), "{line}: {error}");
    }
}

#[test]
fn malformed_acl_lines_are_named() {
    for line in [
        "user",
        "topic",
        "pattern  ",
        "Topic read a",
        "topic Read a",
        "topic my topic",
        "topic read a/#/b",
        "topic read a+",
        "topic read a # comment",
    ] {
        let error = bad_rules(&format!("topic a\n{line}"));
        assert!(error.starts_with("line 2: "), "{line}: {error}");
    }
    assert!(!bad_rules(&format!("alice:{PBKDF2}")).contains('$'));
}

#[test]
fn surprising_lines_are_imported_with_a_warning() {
    assert_eq!(
        rules("topic deny")[0],
        "allow User:ANONYMOUS read mqtt:deny"
    );
    assert_eq!(warned_lines("topic a\ntopic deny"), [2]);
    let file = "pattern deny a/%u/key\npattern deny b/#\nuser root\ntopic a/#\ntopic c";
    assert_eq!(warned_lines(file), [1]);
}
