//! `mainstem cert renew` gives nodes new certificates for the keys that they have.
//!
//! A renewal needs only the CA's key and the old certificate, which is public. So the machine with
//! `ca.key` can renew the certificates of all nodes, and no private key leaves its machine.

use std::{
    collections::BTreeSet,
    path::{Path, PathBuf},
    process::ExitCode,
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use clap::Args;
use mainstem_admin_api::certificates::Certificates;
use mainstem_env::Env;
use mainstem_process::settings::path;
use rcgen::{DnType, ExtendedKeyUsagePurpose, SubjectPublicKeyInfo};
use rustls::pki_types::CertificateDer;
use x509_parser::certificate::X509Certificate;

use super::{
    authority::{self, Authority, has_signed, parse},
    files,
    list::Written,
    names,
};
use crate::{
    init::{
        certificates::{NODE_DAYS, end_entity},
        host,
    },
    remote_command::{
        CommandError, client::Client, input, listing, options::ConnectionOptions, output,
    },
};

const WITHOUT_KEY: &str = "On a node without the ca.key of `mainstem init`, use --from with the file that --out \
    writes where that key is. With another CA, get the certificate from that CA, and replace the file \
    of ssl.keystore.location";
const OTHER_CA: &str = "the certificate is not from the CA in ca.pem: get a new one from its own CA, and \
    replace the file, which the node then reloads";

#[derive(Debug, Args)]
pub(crate) struct RenewArguments {
    /// Renew the certificates of all running nodes into this new file, and change no node. The file
    /// holds no secret.
    #[arg(long, value_name = "FILE", value_parser = path())]
    out: Option<PathBuf>,
    /// Install this node's certificate from a file that --out has written. This needs no ca.key.
    #[arg(long, value_name = "FILE", value_parser = path(), conflicts_with = "out")]
    from: Option<PathBuf>,
    /// Add a host name or IP address, for example that of a node that you are about to add. May be
    /// repeated.
    #[arg(long = "host", value_name = "NAME", value_parser = host, conflicts_with = "from")]
    hosts: Vec<String>,
}

/// Signs a certificate with the key, the names and the uses of `old`, and with `hosts`.
fn renewed(
    authority: &Authority,
    old: &X509Certificate<'_>,
    hosts: &[String],
) -> Result<CertificateDer<'static>, CommandError> {
    let uses = old.extended_key_usage().map_err(CommandError::rejected)?;
    if old.is_ca() || uses.as_ref().is_some_and(|uses| !uses.value.server_auth) {
        let subject = old.subject();
        return Err(CommandError::rejected(format!(
            "{subject} is not the certificate of a server"
        )));
    }

    let mut parameters = end_entity(&Env::real(), "", Vec::new(), NODE_DAYS)?;
    parameters.distinguished_name = rcgen::DistinguishedName::new();
    for attribute in old.subject().iter_attributes() {
        if let (Some(arcs), Ok(text)) = (attribute.attr_type().iter(), attribute.as_str()) {
            let kind = DnType::from_oid(&arcs.collect::<Vec<_>>());
            parameters.distinguished_name.push(kind, text);
        }
    }
    parameters
        .custom_extensions
        .extend(names::renewed(old, hosts)?);

    if let Some(uses) = uses {
        parameters
            .extended_key_usages
            .push(ExtendedKeyUsagePurpose::ServerAuth);
        let client = uses
            .value
            .client_auth
            .then_some(ExtendedKeyUsagePurpose::ClientAuth);
        parameters.extended_key_usages.extend(client);
    }
    if matches!(old.key_usage(), Ok(Some(uses)) if uses.value.key_encipherment()) {
        parameters
            .key_usages
            .push(rcgen::KeyUsagePurpose::KeyEncipherment);
    } else if matches!(old.key_usage(), Ok(None)) {
        // Without this extension, an RSA key also serves the key exchange of old devices.
        parameters.key_usages.clear();
    }

    authority.sign(
        parameters,
        &SubjectPublicKeyInfo::from_der(old.public_key().raw)?,
    )
}

/// Renews the certificates of all running nodes into one file.
fn renew_cluster(
    options: &ConnectionOptions,
    out: &Path,
    hosts: &[String],
) -> Result<Vec<Written>, CommandError> {
    let authority = Authority::load(&options.node_config()?.0, WITHOUT_KEY)?;
    let listed: Certificates = Client::new(options)?.get("/api/v1/certificates?limit=1")?;
    listing::warn_of(listed.unreachable, &mut Vec::new());
    // Nodes may share a certificate.
    let served: BTreeSet<_> = listed
        .nodes
        .iter()
        .filter_map(|served| served.item.der.as_ref())
        .collect();

    let mut text = String::new();
    let mut written = Vec::new();
    for der in served {
        let der = STANDARD.decode(der).map_err(CommandError::rejected)?;
        let old = parse(&der)?;
        if !has_signed(&authority.certificate, &old) {
            output::warn(&format!("{}: {OTHER_CA}", old.subject()));
            continue;
        }

        let new = renewed(&authority, &old, hosts)?;
        text += &files::pem(&new);
        written.push(Written::new(&new, out)?);
    }

    if written.is_empty() {
        return Err(CommandError::rejected(
            "no node has a certificate from this CA",
        ));
    }

    files::create(out, files::PUBLIC, &text)?;
    Ok(written)
}

/// Finds the newest certificate in the file at `path` that `ca` has issued to succeed `old`.
fn successor(
    path: &Path,
    ca: &[u8],
    old: &X509Certificate<'_>,
) -> Result<CertificateDer<'static>, CommandError> {
    let now_s = Env::real().wall_ms() / 1000;
    let mut newest = None;
    let mut end_s = old.validity().not_after.timestamp().max(now_s);
    for der in input::certificates(path)? {
        let new = parse(&der)?;
        let validity = new.validity();
        if new.public_key().raw == old.public_key().raw
            && names::are_kept(old, &new)
            && has_signed(ca, &new)
            && validity.not_before.timestamp() <= now_s
            && validity.not_after.timestamp() >= end_s
        {
            end_s = validity.not_after.timestamp();
            newest = Some(der.clone());
        }
    }
    let reason = "no newer, valid certificate for this node's key and names: repeat --out while this node runs";
    newest.ok_or_else(|| CommandError::file(path, reason))
}

/// Replaces the certificate in each keystore of this node that is from the CA of `init`.
fn renew_node(
    options: &ConnectionOptions,
    from: Option<&Path>,
    hosts: &[String],
) -> Result<Vec<Written>, CommandError> {
    if options.names_a_node() {
        let text = "without --out, renew changes this machine's files and calls no node: give only --config";
        return Err(CommandError::Usage(text.to_owned()));
    }

    let (config_file, config) = options.node_config()?;
    let mut keystores = BTreeSet::new();
    let listeners = config.mqtt_listeners();
    for tls in listeners
        .iter()
        .map(|listener| &listener.tls)
        .chain([&config.tls])
    {
        keystores.extend(
            tls.keystore
                .as_deref()
                .map(|path| (path, tls.keystore_password.text())),
        );
    }

    let mut written = Vec::new();
    for (path, password) in keystores {
        let der = input::own_certificate(path, password)?;
        let old = parse(&der)?;
        let new = if let Some(from) = from {
            let authorities = authority::certificates(&config_file)?;
            let ca = authorities.iter().find(|ca| has_signed(ca, &old));
            ca.map(|ca| successor(from, ca, &old))
        } else {
            let authority = Authority::load(&config_file, WITHOUT_KEY)?;
            has_signed(&authority.certificate, &old).then(|| renewed(&authority, &old, hosts))
        };
        let Some(new) = new.transpose()? else {
            output::warn(&format!("{}: {OTHER_CA}", path.display()));
            continue;
        };

        let text = files::with_certificate(&input::read(path, files::BYTES_MAX)?, &der, &new)
            .ok_or_else(|| CommandError::file(path, "only a keystore in PEM can be renewed"))?;
        files::replace(path, &text)?;
        written.push(Written::new(&new, path)?);
    }

    if written.is_empty() {
        let reason = "nothing was renewed, because no ssl.keystore.location has a certificate from the CA in ca.pem";
        return Err(CommandError::file(&config_file, reason));
    }
    Ok(written)
}

// === impl RenewArguments ===

impl RenewArguments {
    pub(super) fn run(&self, options: &ConnectionOptions) -> Result<ExitCode, CommandError> {
        let (label, written) = match &self.out {
            Some(out) => ("signed", renew_cluster(options, out, &self.hosts)?),
            None => (
                "renewed",
                renew_node(options, self.from.as_deref(), &self.hosts)?,
            ),
        };
        output::show(options, &written, |written| {
            written.iter().map(|one| one.line(label)).collect()
        })
    }
}
