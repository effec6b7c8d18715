//! `larder cert`: creates a CA, node certificates and client tokens for a small cluster.
//!
//! Each command writes its files and prints TOML to append to a configuration.

use std::{
    fs,
    io::{self, Write},
    os::unix::fs::PermissionsExt,
    path::{self, Path, PathBuf},
    time::Duration,
};

use aws_lc_rs::digest::{SHA256, digest};
use clap::{Args, Subcommand};
use data_encoding::{BASE64URL_NOPAD, HEXLOWER};
use larder::{
    peer::security::{CertificateFiles, Security, SecuritySettings, Token, is_group_pattern, is_node_name},
    setup::{Clock, SystemClock},
};
use larder_net::{CREDENTIALS_LEN_MAX, read_file};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    date_time_ymd,
};
use tempfile::NamedTempFile;

use super::{Failure, print};
use crate::cli::parsers::{path_parser, positive_duration};

/// A certificate is valid from this long ago, for machines whose clocks are behind.
const BACKDATING: Duration = Duration::from_secs(3_600);

/// The longest life of a certificate: a hundred years.
const LIFE_MAX: Duration = Duration::from_secs(3_155_760_000);

const PUBLIC_MODE: u32 = 0o644;
const SECRET_MODE: u32 = 0o600;

#[derive(Subcommand, Debug)]
pub(crate) enum CertCommand {
    /// Creates a certificate authority: ca.pem for all nodes and clients, and ca-key.pem to keep elsewhere.
    Ca {
        /// How long the CA is valid.
        #[arg(long, value_name = "TIME", default_value = "10y", value_parser = life)]
        valid_for: Duration,
        #[command(flatten)]
        dir: DirArgs,
    },
    /// Creates or renews a node's certificate: NAME.pem and NAME-key.pem.
    Node {
        /// The name of the files, usually the node's.
        #[arg(value_parser = node_file_name)]
        name: String,
        /// Each name and IP address at which nodes and clients reach the node.
        #[arg(long = "host", value_name = "HOST", required = true, num_args = 1.., value_delimiter = ',', value_parser = host)]
        hosts: Vec<String>,
        /// How long the certificate is valid.
        #[arg(long, value_name = "TIME", default_value = "1y", value_parser = life)]
        valid_for: Duration,
        #[command(flatten)]
        dir: DirArgs,
    },
    /// Creates a client's token: the secret in NAME.token, and its hash for the nodes' configuration.
    Token {
        /// The name that stands for the token in logs and metrics.
        #[arg(value_parser = file_name)]
        name: String,
        /// What the token permits.
        #[arg(long, required = true, value_delimiter = ',', value_parser = ["read", "write", "lock", "metrics", "admin"])]
        may: Vec<String>,
        /// The groups that it applies to, such as users,thumbs-*. By default, all.
        #[arg(long, value_name = "GROUP", value_delimiter = ',', value_parser = group_pattern)]
        groups: Vec<String>,
        #[command(flatten)]
        dir: DirArgs,
    },
}

#[derive(Args, Debug)]
pub(crate) struct DirArgs {
    /// The directory of the files.
    #[arg(long, value_name = "DIR", default_value = ".", value_parser = path_parser())]
    dir: PathBuf,
}

pub(crate) fn run(command: &CertCommand) -> Result<(), Failure> {
    let (CertCommand::Ca { dir, .. } | CertCommand::Node { dir, .. } | CertCommand::Token { dir, .. }) = command;
    let dir = path::absolute(&dir.dir).and_then(|dir| fs::create_dir_all(&dir).map(|()| dir)).map_err(|error| {
        Failure::failed(format!("{} can't be created: {error}; name another with --dir", dir.dir.display()))
    })?;
    let text = match command {
        CertCommand::Ca { valid_for, .. } => create_authority(&dir, *valid_for)?,
        CertCommand::Node { name, hosts, valid_for, .. } => issue(&dir, name, hosts, *valid_for)?,
        CertCommand::Token { name, may, groups, .. } => create_token(&dir, name, may, groups)?,
    };
    print(text.as_bytes())
}

fn create_authority(dir: &Path, life: Duration) -> Result<String, Failure> {
    let (cert_path, key_path) = (dir.join("ca.pem"), dir.join("ca-key.pem"));
    if let Some(path) = [&cert_path, &key_path].into_iter().find(|path| path.exists()) {
        let path = path.display();
        return Err(Failure::failed(format!("{path} exists: use that CA, or create another with --dir")));
    }
    let key = KeyPair::generate().map_err(signing_failure)?;
    let cert = valid_for(authority_params(&key), life).self_signed(&key).map_err(signing_failure)?;
    let (new_key, new_cert) = (stage(dir, &key.serialize_pem(), SECRET_MODE)?, stage(dir, &cert.pem(), PUBLIC_MODE)?);
    new_key.persist_noclobber(&key_path).map_err(|failed| write_failure(&key_path, &failed.error))?;
    new_cert.persist_noclobber(&cert_path).map_err(|failed| write_failure(&cert_path, &failed.error))?;
    Ok(format!(
        "# The CA is valid until {}. Give {cert_path:?} to all nodes and clients.\n\
         # {key_path:?} can issue node certificates: do not copy it to nodes or clients.\n",
        end_date(life)
    ))
}

/// Describes the authority with `key`. Everything that a node's certificate refers to derives from the key, so signing
/// needs no parser for `ca.pem`.
fn authority_params(key: &KeyPair) -> CertificateParams {
    let mut params = CertificateParams::default();
    let id = HEXLOWER.encode(&digest(&SHA256, key.public_key_raw()).as_ref()[..4]);
    params.distinguished_name.push(DnType::CommonName, format!("Larder authority {id}"));
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    params
}

fn issue(dir: &Path, name: &str, hosts: &[String], life: Duration) -> Result<String, Failure> {
    let (ca_path, ca_key_path) = (dir.join("ca.pem"), dir.join("ca-key.pem"));
    let ca_key = read_file(&ca_key_path, CREDENTIALS_LEN_MAX).map_err(|error| {
        let path = ca_key_path.display();
        Failure::failed(format!("{path} can't be read: {error}; run `larder cert ca` first, or name its --dir"))
    })?;
    let foreign = |why: &str| {
        let (ca, key) = (ca_path.display(), ca_key_path.display());
        Failure::failed(format!("{ca} and {key} are not a valid CA made by `larder cert ca`: {why}"))
    };
    let ca_key = KeyPair::from_pem(&String::from_utf8_lossy(&ca_key)).map_err(|_| foreign("the key can't be read"))?;
    let mut params = valid_for(CertificateParams::new(hosts).map_err(signing_failure)?, life);
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.use_authority_key_identifier_extension = true;
    let key = KeyPair::generate().map_err(signing_failure)?;
    let cert = params.signed_by(&key, &Issuer::new(authority_params(&ca_key), ca_key)).map_err(signing_failure)?;
    let (new_key, new_cert) = (stage(dir, &key.serialize_pem(), SECRET_MODE)?, stage(dir, &cert.pem(), PUBLIC_MODE)?);

    // Load the files as a node would, before they replace ones that work.
    let mut settings = SecuritySettings::default();
    settings.files = Some(CertificateFiles::new(new_cert.path(), new_key.path(), &ca_path));
    settings.node_names = hosts.to_vec();
    let security = Security::new(settings).map_err(|error| foreign(error.message()))?;
    if security.check_own_certificate("").is_err() {
        return Err(foreign("the key does not match the certificate, or another tool created the certificate"));
    }
    let left = security.stats().expiry_seconds.and_then(|left| u64::try_from(left).ok());
    let left = Duration::from_secs(left.ok_or_else(|| foreign("it has expired"))?);

    let (cert_path, key_path) = (dir.join(format!("{name}.pem")), dir.join(format!("{name}-key.pem")));
    new_key.persist(&key_path).map_err(|failed| write_failure(&key_path, &failed.error))?;
    new_cert.persist(&cert_path).map_err(|failed| write_failure(&cert_path, &failed.error))?;
    let [cert, key, ca] = [cert_path, key_path, ca_path].map(|path| toml::Value::from(&*path.to_string_lossy()));
    Ok(format!(
        "\n# For {}, valid until {}. A running node picks up renewed files by itself.\n\
         [security]\ncert = {cert}\nkey = {key}\nca = {ca}\n",
        hosts.join(", "),
        end_date(left)
    ))
}

fn create_token(dir: &Path, name: &str, may: &[String], groups: &[String]) -> Result<String, Failure> {
    let path = dir.join(format!("{name}.token"));
    let mut random = [0; 32];
    getrandom::fill(&mut random)
        .map_err(|_| Failure::failed("the system's random number generator failed: try again"))?;
    // The prefix lets secret scanners recognize a token, and keeps it from starting with a dash.
    let secret = format!("larder_{}", BASE64URL_NOPAD.encode(&random));
    stage(dir, &format!("{secret}\n"), SECRET_MODE)?.persist_noclobber(&path).map_err(|failed| {
        match failed.error.kind() {
            io::ErrorKind::AlreadyExists => Failure::failed(format!("{} exists: choose another name", path.display())),
            _ => write_failure(&path, &failed.error),
        }
    })?;
    let sha256 = HEXLOWER.encode(digest(&SHA256, secret.as_bytes()).as_ref());
    let groups = if groups.is_empty() { String::new() } else { format!("groups = {groups:?}\n") };
    Ok(format!(
        "\n# Clients send the secret in {path:?}.\n\
         [[security.tokens]]\nname = {name:?}\nsha256 = {sha256:?}\nmay = {may:?}\n{groups}"
    ))
}

fn valid_for(mut params: CertificateParams, life: Duration) -> CertificateParams {
    let now = date_time_ymd(1970, 1, 1) + Duration::from_millis(SystemClock.wall_ms());
    (params.not_before, params.not_after) = (now - BACKDATING, now + life);
    params
}

fn end_date(life: Duration) -> String {
    let end = std::time::UNIX_EPOCH + Duration::from_millis(SystemClock.wall_ms()) + life;
    humantime::format_rfc3339_seconds(end).to_string()
}

/// Writes `text` to a temporary file in `dir`, to be renamed. A node therefore never sees a half-written file.
fn stage(dir: &Path, text: &str, mode: u32) -> Result<NamedTempFile, Failure> {
    let write = || {
        let mut file = NamedTempFile::new_in(dir)?;
        file.as_file().set_permissions(fs::Permissions::from_mode(mode))?;
        file.write_all(text.as_bytes())?;
        file.as_file().sync_all().map(|()| file)
    };
    write().map_err(|error| write_failure(dir, &error))
}

fn write_failure(path: &Path, error: &io::Error) -> Failure {
    Failure::failed(format!("{} can't be written: {error}", path.display()))
}

#[expect(clippy::needless_pass_by_value, reason = "designed for use with map_err")]
fn signing_failure(error: rcgen::Error) -> Failure {
    Failure::failed(format!("the certificate can't be created: {error}"))
}

fn life(text: &str) -> Result<Duration, String> {
    positive_duration(text).and_then(|life| (life <= LIFE_MAX).then_some(life).ok_or("expected at most 100y".into()))
}

fn file_name(text: &str) -> Result<String, &'static str> {
    let is_valid = Token::is_valid_name(text) && !text.starts_with('.');
    is_valid.then(|| text.to_owned()).ok_or("expected up to 64 letters, digits, \".\", \"_\" and \"-\"")
}

fn node_file_name(text: &str) -> Result<String, &'static str> {
    let lower = text.to_ascii_lowercase();
    if lower == "ca" || lower.ends_with("-key") {
        return Err("its files could overwrite the CA or a private key: choose another name");
    }
    file_name(text)
}

fn host(text: &str) -> Result<String, &'static str> {
    if text.parse().is_ok_and(|ip: std::net::IpAddr| ip.is_unspecified()) {
        return Err("this is a wildcard address: list the addresses that clients and peers connect to");
    }
    let is_host = is_node_name(text) && !text.contains('/');
    is_host.then(|| text.to_owned()).ok_or("expected a host name or an IP address, without a port")
}

fn group_pattern(text: &str) -> Result<String, &'static str> {
    is_group_pattern(text).then(|| text.to_owned()).ok_or("expected a group's name, or the start of one followed by *")
}
