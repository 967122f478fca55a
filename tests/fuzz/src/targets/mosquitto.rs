//! The files that `mainstem import mosquitto` reads besides passwords and ACLs.
//!
//! CRLF must change nothing, every message that is named must exist, and errors must name places
//! that exist.

use mainstem_mosquitto::{parse_conf, parse_database, parse_dynamic_security};

use super::{
    Target,
    security::{check_bad_lines, note_message, target},
};
use crate::Trace;

const CONF_FILE: &str = "\u{feff}# a\r\nlistener\t1883 ::1\n\nacl_file \"/a b\"\ninclude_dir 'd'\n";
const DYNAMIC_SECURITY_FILE: &str = r##"{"defaultACLAccess":{"subscribe":true},"anonymousGroup":"g",
"clients":[{"username":"u","clientid":"c"},{"username":"v","password":"AA","salt":"AA","iterations":1}],
"groups":[{"groupname":"g","roles":[{"rolename":"r"}],"clients":[{"username":"u"}]}],
"roles":[{"rolename":"r","acls":[{"acltype":"publishClientReceive","topic":"a/#","allow":true},
{"acltype":"subscribePattern","topic":"a/+","priority":1,"allow":false}]}]}"##;

pub(super) const CONF: Target = target("mosquitto-conf", conf, || vec![CONF_FILE.into()]);

pub(super) const DATABASE: Target = target("mosquitto-db", database, || {
    vec![include_bytes!("../../../fixtures/mosquitto-2.0.db").to_vec()]
});

pub(super) const DYNAMIC_SECURITY: Target = target("mosquitto-dynsec", dynamic_security, || {
    let everything = r#"{"defaultACLAccess":{"subscribe":true,"publishClientReceive":true,"publishClientSend":true}}"#;
    [DYNAMIC_SECURITY_FILE, everything, "{}"]
        .map(Vec::from)
        .into()
});

fn conf(input: &[u8], trace: &mut Trace) {
    let lines = match parse_conf(input) {
        Ok(lines) => lines,
        Err(bad) => return check_bad_lines(input, &bad, trace),
    };
    if let Ok(text) = str::from_utf8(input) {
        let with_crlf = text.replace('\n', "\r\n");
        assert!(parse_conf(with_crlf.as_bytes()).is_ok_and(|again| again == lines));
    }
    trace.note(&format!("{} lines", lines.len().min(8)));
}

fn database(input: &[u8], trace: &mut Trace) {
    let database = match parse_database(input) {
        Ok(database) => database,
        Err(bad) => {
            assert!(bad.offset < input.len());
            return note_message(trace, &bad.text);
        }
    };
    let exchanges = database.sessions.values().flat_map(|it| &it.exchanges);
    let mut named = exchanges.map(|it| &it.message).chain(&database.retained);
    assert!(named.all(|id| database.messages.contains_key(id)));
    trace.note(&format!("{} messages", database.messages.len().min(4)));
}

fn dynamic_security(input: &[u8], trace: &mut Trace) {
    match parse_dynamic_security(input, None) {
        Ok(found) => {
            trace.note(&format!("{} rules", found.acls.len().min(8)));
            trace.note(&format!("{} users", found.users.len().min(4)));
            trace.note(&format!("{} notes", found.notes.len().min(4)));
        }
        Err(bad) => check_bad_lines(input, &bad, trace),
    }
}
