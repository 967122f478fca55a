//! Checks the keys of `dynamic-security.json`, so that the import ignores no key silently.

use std::collections::BTreeSet;

use serde_json::Value;

/// Returns the known keys of the objects at `path`. Descriptions and `changeIndex` have no effect
/// on rights.
fn known(path: &str) -> Option<&'static str> {
    Some(match path {
        "" => "defaultACLAccess clients groups roles anonymousGroup changeIndex",
        "/defaultACLAccess" => "publishClientSend publishClientReceive subscribe unsubscribe",
        "/clients" => {
            "username clientid disabled encoded_password password salt iterations roles textname textdescription"
        }
        "/groups" => "groupname roles clients textname textdescription",
        "/roles" => "rolename allowwildcardsubs acls textname textdescription",
        "/roles/acls" => "acltype topic priority allow",
        "/clients/roles" | "/groups/roles" => "rolename priority",
        "/groups/clients" => "username priority",
        _ => return None,
    })
}

/// Adds a note for each key in `value` that is not carried over. The whole file has the empty `path`.
///
/// # Errors
/// Mosquitto would interpret the file differently than the import.
pub(super) fn check(value: &Value, path: &str, notes: &mut BTreeSet<String>) -> Result<(), String> {
    let Some(keys) = known(path) else {
        return Ok(());
    };
    if let Some(items) = value.as_array() {
        check_names(items, path)?;
        return items.iter().try_for_each(|item| check(item, path, notes));
    }
    for (key, value) in value.as_object().into_iter().flatten() {
        let path = format!("{path}/{}", key.escape_debug());
        match keys.split(' ').find(|name| name.eq_ignore_ascii_case(key)) {
            None => _ = notes.insert(format!("{path}: this key is unknown, and is left out")),
            // Mosquitto writes these two keys in either case.
            Some("textname" | "textdescription") => {}
            // Mosquitto ignores the case of a key.
            Some(name) if name != key.as_str() => {
                return Err(format!("{path}: write this key as {name}"));
            }
            Some("unsubscribe") if value.as_bool() != Some(true) => {
                notes.insert(format!("{path}: a client may always unsubscribe"));
            }
            Some(_) => check(value, &path, notes)?,
        }
    }
    Ok(())
}

/// Rejects duplicate names, because Mosquitto applies only one of the entries.
fn check_names(items: &[Value], path: &str) -> Result<(), String> {
    let key = match path {
        "/clients" => "username",
        "/groups" => "groupname",
        "/roles" => "rolename",
        _ => return Ok(()),
    };
    let mut seen = BTreeSet::new();
    let mut names = items.iter().filter_map(|item| item.get(key)?.as_str());
    match names.find(|name| !seen.insert(*name)) {
        Some(name) => Err(format!("{path}: {name:?} is there twice: keep one entry")),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use crate::parse_dynamic_security;

    #[test]
    fn a_key_that_is_not_carried_over_is_listed() {
        let file = br#"{"defaultACLAccess": {"unsubscribe": false}, "changeIndex": 1,
            "clients": [{"username": "ann", "textName": "Ann", "expires": "secret"}]}"#;
        let found = parse_dynamic_security(file, None).expect("a good file");
        let expected = [
            "/clients/expires: this key is unknown, and is left out",
            "/defaultACLAccess/unsubscribe: a client may always unsubscribe",
        ];
        assert_eq!(found.notes, expected);
    }

    #[test]
    fn a_restriction_that_would_be_missed_fails_the_import() {
        for (clients, reason) in [
            (r#"{"username": "a", "Disabled": true}"#, "as disabled"),
            (
                r#"{"username": "a", "disabled": true}, {"username": "a"}"#,
                "twice",
            ),
        ] {
            let file = format!(r#"{{"clients": [{clients}]}}"#);
            let bad = parse_dynamic_security(file.as_bytes(), None).err();
            assert!(bad.expect("a bad file").to_string().contains(reason));
        }
    }
}
