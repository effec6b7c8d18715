//! `larder import`: copies the keys of a running Redis, Valkey or other Larder cluster to a node's Redis port.
//!
//! It is an ordinary client of both servers, because hosted services forbid replication. It therefore takes no snapshot
//! and follows no changes. Most keys are short strings, and [`entry_page`] copies those together. Each other key takes
//! several steps, so many run at once.

mod aliases;
mod audit;
mod connection;
mod endpoint;
mod entry;
mod report;
mod source;
mod survey;
mod target;
mod trust;

use std::{ffi::OsString, path::PathBuf, sync::Arc};

use clap::Args;
use futures_util::{StreamExt, stream};
use larder_net::tls::{Identity, Roots, client_config};
use tokio::time::Instant;

use self::{
    audit::KeyAudit,
    endpoint::RedisEndpoint,
    entry::{CopyOutcome, NotCopied, RedisType, expiry_of},
    report::ImportReport,
    source::SourceReader,
    survey::{SourceDatabase, SourceSurvey},
    target::TargetWriter,
    trust::AnyNameVerifier,
};
use super::{Credentials, Failure, run_single_threaded};
use crate::{
    cli::{options::CredentialArgs, parsers::path_parser},
    config::Secret,
};

/// How many keys are copied at once. This hides the round trips, and barely delays the source's other clients.
const CONCURRENT_KEYS_MAX: usize = 128;

/// The variable from which `redis-cli` also takes its password.
const PASSWORD_ENV: &str = "REDISCLI_AUTH";

/// The URLs are parsed later, because clap would quote a malformed one with its password.
#[derive(Args)]
pub(crate) struct ImportArgs {
    /// The server to read: redis://USER:PASSWORD@HOST:PORT/DATABASE, or rediss:// for TLS. Without a database, all are
    /// copied. Prefer REDISCLI_AUTH for the password, since other users can see arguments. It is ignored if it holds
    /// Larder's token.
    source: String,
    /// The Redis port of any node (redis.listen). Keys keep their database unless this URL names another.
    #[arg(long, value_name = "URL", default_value = "127.0.0.1:6379")]
    to: String,
    /// Copies only the keys that match a pattern of SCAN, such as 'session:*'.
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Option<OsString>,
    /// The redis.prefixes of a source that is a Larder node, whose port does not list them: users,carts or '' for none.
    #[arg(long, value_name = "GROUPS", conflicts_with = "pattern")]
    source_prefixes: Option<String>,
    /// Overwrites the keys that Larder already has. By default they are kept.
    #[arg(long)]
    replace: bool,
    /// The CA certificate to verify the source with, instead of the system's.
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    source_ca: Option<PathBuf>,
    /// Trusts the certificates of --source-ca and those that they have signed, whatever host they name, like redis-cli.
    #[arg(long, requires = "source_ca")]
    source_any_name: bool,
    /// A client certificate, if the source requires one.
    #[arg(long, value_name = "FILE", value_parser = path_parser(), requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// The private key of --source-cert.
    #[arg(long, value_name = "FILE", value_parser = path_parser(), requires = "source_cert")]
    source_key: Option<PathBuf>,
    #[command(flatten)]
    credentials: CredentialArgs,
}

pub(crate) fn run(args: &ImportArgs) -> Result<(), Failure> {
    let credentials = &args.credentials.read()?;
    let mut source = args.source_endpoint()?;
    let target = args.target_endpoint(credentials)?;
    source.spare_password = password_from_env(&target, credentials);
    if target.database.is_some() && source.database.is_none() {
        return Err(Failure::usage("--to names a database, so the source must name one too, as in redis://HOST/0"));
    }
    run_single_threaded(import(args, &source, target))
}

/// Returns the password in [`PASSWORD_ENV`], unless it is Larder's token, which may be there for `redis-cli`.
fn password_from_env(target: &RedisEndpoint, credentials: &Credentials) -> Option<Secret> {
    let password = std::env::var(PASSWORD_ENV).ok().filter(|password| !password.is_empty())?;
    let mut tokens = target.password.iter().chain(&credentials.token);
    let is_token = tokens.any(|token| token.reveal().trim_ascii() == password.trim_ascii());
    (!is_token).then(|| Secret::new(password))
}

async fn import(args: &ImportArgs, source: &RedisEndpoint, target: RedisEndpoint) -> Result<(), Failure> {
    let mut target = TargetWriter::open(target, args.replace).await?;
    let survey = SourceSurvey::take(source, args.source_prefixes.as_deref()).await?;
    let databases = &survey.databases;
    // A database that Larder lacks fails the import before anything is written.
    for database in databases {
        target.select_for(database.number).await?;
    }
    aliases::check_separate(databases, &mut target).await?;
    let evicted_before = target.evicted_keys().await?;

    let pattern = args.pattern.as_ref().map(|pattern| pattern.as_encoded_bytes());
    let total = pattern.is_none().then(|| databases.iter().map(|database| database.keys).sum());
    let mut report = ImportReport::new(total);
    let mut audit = KeyAudit::new();
    let copied = copy_databases(databases, pattern, &mut target, &mut report, &mut audit).await;
    report.print_summary()?;
    copied?;
    survey.check_not_resharded().await?;
    let missing = audit.count_missing(&mut target).await?;
    report.verdict(missing, target.evicted_keys().await?.saturating_sub(evicted_before))
}

async fn copy_databases(
    databases: &[SourceDatabase],
    pattern: Option<&[u8]>,
    target: &mut TargetWriter,
    report: &mut ImportReport,
    audit: &mut KeyAudit,
) -> Result<(), Failure> {
    // A Redis Cluster keeps a name on the same server in all its databases.
    for on_server in databases.chunk_by(|one, next| one.server.address == next.server.address) {
        let mut earlier = Vec::new();
        for database in on_server {
            earlier.push(copy_database(database, &earlier, pattern, target, report, audit).await?);
        }
    }
    Ok(())
}

/// Copies one database, and returns its reader. `earlier` are those of the databases that have been copied.
async fn copy_database(
    database: &SourceDatabase,
    earlier: &[SourceReader],
    pattern: Option<&[u8]>,
    target: &mut TargetWriter,
    report: &mut ImportReport,
    audit: &mut KeyAudit,
) -> Result<SourceReader, Failure> {
    let source = SourceReader::open(database).await?;
    target.select_for(database.number).await?;
    let own_pattern = (!database.prefix.is_empty()).then(|| format!("{}*", database.prefix));
    let pattern = own_pattern.as_ref().map(String::as_bytes).or(pattern);
    // Such a group is in every database of the source too, but is copied only once.
    let earlier = if own_pattern.is_some() { &[] } else { earlier };
    let mut cursor = 0;
    loop {
        let (next, mut keys) = source.scan(cursor, pattern).await?;
        for other in earlier {
            let shared = aliases::shared_with(other, &keys, target).await?;
            keys.retain(|key| !shared.contains(key));
            for key in shared {
                let reason = format!("db{} has it too, and redis.prefixes makes them one key", other.number);
                report.record(database.number, &key, Err(NotCopied::Skipped(reason)))?;
            }
        }
        // Only Larder knows the expiry of a key that it has kept, or that may have got its group's ttl.
        let mut undated = Vec::new();
        let record = |key: &[u8], outcome| {
            match outcome {
                Ok(None) | Err(NotCopied::Kept) => undated.push(key.to_vec()),
                Ok(expires_at) => audit.add(database.number, key, expires_at)?,
                Err(_) => {}
            }
            report.record(database.number, key, outcome)
        };
        entry_page(&keys, &source, target, record).await?;
        let asked_at = Instant::now();
        for (key, pttl) in undated.iter().zip(target.pttls_of(&undated).await?) {
            // If it is gone already, the source shows whether it has expired or was evicted.
            let pttl = if pttl == -2 { source.pttl_of(key).await? } else { pttl };
            audit.add(database.number, key, expiry_of(pttl, asked_at))?;
        }
        report.show_progress();
        if next == 0 {
            return Ok(source);
        }
        cursor = next;
    }
}

async fn entry_page(
    keys: &[Vec<u8>],
    source: &SourceReader,
    target: &TargetWriter,
    mut record: impl FnMut(&[u8], CopyOutcome) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (mut strings, mut others) = (Vec::new(), Vec::new());
    for (key, kind) in keys.iter().zip(source.kinds_of(keys).await?) {
        match kind {
            Ok(RedisType::String) => strings.push(&key[..]),
            Ok(kind) => others.push((&key[..], kind)),
            Err(reason) => record(key, Err(reason))?,
        }
    }
    let entries = source.read_short_strings(&strings).await?;
    for (key, outcome) in strings.iter().zip(target.write_short_strings(&strings, &entries).await?) {
        match outcome {
            Some(outcome) => record(key, outcome)?,
            None => others.push((key, RedisType::String)),
        }
    }
    let copies = stream::iter(others).map(async |(key, kind)| (key, copy_key(key, kind, source, target).await));
    let mut copies = copies.buffer_unordered(CONCURRENT_KEYS_MAX);
    while let Some((key, outcome)) = copies.next().await {
        record(key, outcome)?;
    }
    Ok(())
}

async fn copy_key(key: &[u8], kind: RedisType, source: &SourceReader, target: &TargetWriter) -> CopyOutcome {
    target.check_wanted(key).await?;
    match kind {
        RedisType::String => {
            let entry = source.read_string(key).await?;
            target.write_string(key, &entry).await.map(|()| entry.expires_at())
        }
        RedisType::Collection(kind) => {
            let entry = source.read_collection(key, kind).await?;
            target.write_collection(key, kind, &entry).await.map(|()| entry.expires_at())
        }
    }
}

impl ImportArgs {
    fn source_endpoint(&self) -> Result<RedisEndpoint, Failure> {
        let has_files = self.source_ca.is_some() || self.source_cert.is_some();
        let tls = || {
            let roots = self.source_ca.as_deref().map_or(Roots::System, Roots::UsableInFile);
            let files = self.source_cert.as_deref().zip(self.source_key.as_deref());
            let identity = files.map(|(cert, key)| Identity::Fixed(cert, key));
            let mut config = client_config(roots, identity).map_err(|error| error.to_string())?;
            if self.source_any_name {
                let roots = roots.load().map_err(|error| error.to_string())?;
                let algorithms = config.crypto_provider().signature_verification_algorithms;
                config.dangerous().set_certificate_verifier(Arc::new(AnyNameVerifier { roots, algorithms }));
            }
            Ok(config)
        };
        let source = RedisEndpoint::parse(endpoint::SOURCE, &self.source, has_files, tls)?;
        if has_files && source.tls.is_none() {
            return Err(Failure::usage("--source-ca and --source-cert need TLS: begin the source with rediss://"));
        }
        Ok(source)
    }

    fn target_endpoint(&self, credentials: &Credentials) -> Result<RedisEndpoint, Failure> {
        let target = RedisEndpoint::parse("the target", &self.to, credentials.ca.is_some(), || credentials.tls(true))?;
        Ok(target.or_password(credentials.token.as_ref().map(|token| token.reveal().trim_ascii())))
    }
}
