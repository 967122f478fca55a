//! `mainstem cert issue` creates a client's certificate.

use std::{
    path::{Path, PathBuf},
    process::ExitCode,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::Args;
use mainstem_admin_types::certificates::Checked;
use mainstem_broker::security::USER_NAME_BYTES_MAX;
use mainstem_env::Env;
use mainstem_process::settings::path;
use openssl::x509::X509Req;
use rcgen::{ExtendedKeyUsagePurpose, KeyPair, PKCS_ECDSA_P256_SHA256, SubjectPublicKeyInfo};
use serde_json::json;
use x509_parser::{
    certification_request::X509CertificationRequest, pem::Pem, prelude::FromDer as _,
    public_key::PublicKey,
};

use super::{authority::Authority, files, list::Written, revoke};
use crate::{
    init::certificates::{NODE_DAYS, end_entity},
    remote_command::{
        CommandError, client::Client, input, options::ConnectionOptions, output, spelling,
    },
};

const WITHOUT_CA: &str = "Run this command where the ca.key of `mainstem init` is. With another CA, let that CA \
    issue a certificate with the user's name as its common name, and for client authentication";
/// The RSA keys with which a client passes a handshake.
const RSA_BITS: std::ops::RangeInclusive<usize> = 2040..=8192;
/// The first byte of an uncompressed ECDSA key (SEC 1), the only form that passes a handshake.
const UNCOMPRESSED_POINT: u8 = 4;
const UNSUPPORTED_KEY: &str = "the request's key is not RSA of 2048 to 8192 bits (without a restriction to \
    PSS), uncompressed ECDSA with P-256 or P-384, or Ed25519";

#[derive(Debug, Args)]
pub(crate) struct IssueArguments {
    /// The user as whom the device logs in.
    #[arg(value_parser = user_name)]
    name: String,
    /// The new file for the certificate and its key, which only you can read.
    #[arg(long, value_name = "FILE", value_parser = path())]
    out: PathBuf,
    /// Certify the key of the device's own signing request (CSR), and ignore the rest of the request.
    /// --out then gets only the certificate.
    #[arg(long, value_name = "FILE", value_parser = path())]
    request: Option<PathBuf>,
    /// The days for which the certificate is valid, at most until the CA expires.
    #[arg(long, default_value_t = NODE_DAYS, value_parser = clap::value_parser!(u32).range(1..=36_500))]
    days: u32,
}

fn user_name(text: &str) -> Result<String, String> {
    let is_reserved = matches!(text, "" | "*" | "ANONYMOUS");
    if is_reserved || text.len() > USER_NAME_BYTES_MAX || text.contains(char::is_control) {
        return Err(format!(
            "a user name has 1 to {USER_NAME_BYTES_MAX} bytes and no control character, and is neither * nor ANONYMOUS"
        ));
    }
    Ok(text.to_owned())
}

/// Reads the public key of a signing request in PEM or DER.
fn requested_key(path: &Path) -> Result<SubjectPublicKeyInfo, CommandError> {
    let file = input::read(path, files::BYTES_MAX)?;
    // DER is not text, and has no sections.
    let text = mainstem_config::decode_text(&file).unwrap_or_default();
    let mut sections = Pem::iter_from_buffer(text.as_bytes()).map_while(Result::ok);
    let section = sections.find(|section| section.label.ends_with("REQUEST"));
    let der = section.as_ref().map_or(&file, |section| &section.contents);
    let (_, request) = X509CertificationRequest::from_der(der).map_err(|_| {
        CommandError::file(path, "expected a certificate signing request in PEM or DER")
    })?;

    let key = &request.certification_request_info.subject_pki;
    let is_supported = match key.parsed() {
        Ok(PublicKey::RSA(rsa)) => RSA_BITS.contains(&rsa.key_size()),
        Ok(PublicKey::EC(point)) => point.data().first() == Some(&UNCOMPRESSED_POINT),
        _ => true,
    };
    let key = match SubjectPublicKeyInfo::from_der(key.raw) {
        Ok(key) if is_supported => key,
        _ => return Err(CommandError::file(path, UNSUPPORTED_KEY)),
    };

    // ring lacks ECDSA with SHA-512 and most salts of RSA-PSS, and a system's OpenSSL may forbid SHA-1.
    if request.verify_signature().is_err() && !openssl_verifies(der) {
        let reason = "the request's signature is wrong, or OpenSSL does not support its algorithm";
        return Err(CommandError::file(path, reason));
    }
    Ok(key)
}

/// Whether OpenSSL finds that a request is signed with its own key.
fn openssl_verifies(der: &[u8]) -> bool {
    X509Req::from_der(der)
        .and_then(|request| request.verify(&*request.public_key()?))
        .unwrap_or(false)
}

/// Asks the node whether the certificate would log in, and returns the node's warnings.
fn check(client: &Client, name: &str, der: &[u8]) -> Result<Vec<String>, CommandError> {
    let query = json!({ "name": name, "der": STANDARD.encode(der) });
    let checked: Checked = client.query("/api/v1/certificates/check", &query)?;
    Ok(checked.warnings)
}

// === impl IssueArguments ===

impl IssueArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        spelling::check_user(&self.name)?;
        if self.out.symlink_metadata().is_ok() {
            return Err(CommandError::file(
                &self.out,
                "the file exists: name a new one",
            ));
        }

        let authority = Authority::load(&options.node_config()?.0, WITHOUT_CA)?;
        // The validity starts a day early.
        let mut parameters = end_entity(&Env::real(), &self.name, Vec::new(), self.days + 1)?;
        parameters.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let (der, private_key) = match &self.request {
            Some(path) => (
                authority.sign(parameters, &requested_key(path)?)?,
                String::new(),
            ),
            None => {
                let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
                (authority.sign(parameters, &key)?, key.serialize_pem())
            }
        };

        let client = Client::new(options)?;
        let warnings = check(&client, &self.name, &der)?;
        revoke::record(&client, &der)?;
        files::create(
            &self.out,
            files::PRIVATE,
            &(files::pem(&der) + &private_key),
        )?;

        for warning in &warnings {
            output::warn(warning);
        }
        let mut issued = Written::new(&der, &self.out)?;
        issued.summary.name.clone_from(&self.name);
        output::show(options, &issued, |issued| vec![issued.line("issued")])
    }
}
