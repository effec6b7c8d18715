//! `larder import`: copies the keys of a running Redis or Valkey to a node's Redis port.
//!
//! It is an ordinary client of both servers, because hosted services forbid replication. It therefore takes no snapshot
//! and follows no changes. [`copy_key`] copies one key. Many copies run at once, so their commands form pipelines.

mod connection;
mod endpoint;
mod entry;
mod report;
mod source;
mod survey;
mod target;

use std::{ffi::OsString, path::PathBuf};

use clap::Args;
use futures_util::{StreamExt, stream};
use larder_net::tls::{Identity, Roots, client_config};

use self::{
    endpoint::Endpoint,
    entry::{NotCopied, RedisType},
    report::ImportReport,
    source::SourceReader,
    survey::SourceDatabase,
    target::TargetWriter,
};
use super::{Credentials, Failure, run_single_threaded};
use crate::cli::path_parser;

/// How many keys are copied at once. This hides the round trips, and barely delays the source's other clients.
const CONCURRENT_KEYS_MAX: usize = 128;

/// The variable from which `redis-cli` also takes its password.
const PASSWORD_ENV: &str = "REDISCLI_AUTH";

/// The URLs are parsed later, because clap would quote a malformed one with its password.
#[derive(Args)]
pub(crate) struct ImportArgs {
    /// The server to read: redis://USER:PASSWORD@HOST:PORT/DATABASE, or rediss:// for TLS. Without a database, all are
    /// copied. Prefer REDISCLI_AUTH for the password, since other users can see arguments.
    source: String,
    /// The Redis port of any node (redis.listen). Keys keep their database unless this URL names another.
    #[arg(long, value_name = "URL", default_value = "127.0.0.1:6379")]
    to: String,
    /// Copies only the keys that match a pattern of SCAN, such as 'session:*'.
    #[arg(long = "match", value_name = "PATTERN")]
    pattern: Option<OsString>,
    /// Overwrites the keys that Larder already has. By default they are kept.
    #[arg(long)]
    replace: bool,
    /// The CA certificate to verify the source with, instead of the system's.
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    source_ca: Option<PathBuf>,
    /// A client certificate, if the source requires one.
    #[arg(long, value_name = "FILE", value_parser = path_parser(), requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// The private key of --source-cert.
    #[arg(long, value_name = "FILE", value_parser = path_parser(), requires = "source_cert")]
    source_key: Option<PathBuf>,
}

pub(crate) fn run(args: &ImportArgs, credentials: &Credentials) -> Result<(), Failure> {
    let source = args.source_endpoint()?;
    let target = args.target_endpoint(credentials)?;
    if target.database.is_some() && source.database.is_none() {
        return Err(Failure::usage("--to names a database, so the source must name one too, as in redis://HOST/0"));
    }
    run_single_threaded(import(args, &source, target))
}

async fn import(args: &ImportArgs, source: &Endpoint, target: Endpoint) -> Result<(), Failure> {
    let mut target = TargetWriter::open(target, args.replace).await?;
    let databases = survey::databases(source).await?;
    // A database that Larder lacks fails the import before anything is written.
    for database in &databases {
        target.select_for(database.number).await?;
    }
    let evicted_before = target.evicted_keys().await?;

    let pattern = args.pattern.as_ref().map(|pattern| pattern.as_encoded_bytes());
    let total = pattern.is_none().then(|| databases.iter().map(|database| database.keys).sum());
    let mut report = ImportReport::new(total);
    let copied = copy_databases(&databases, pattern, &mut target, &mut report).await;
    report.print_summary()?;
    copied?;
    report.verdict(target.evicted_keys().await?.saturating_sub(evicted_before))
}

async fn copy_databases(
    databases: &[SourceDatabase],
    pattern: Option<&[u8]>,
    target: &mut TargetWriter,
    report: &mut ImportReport,
) -> Result<(), Failure> {
    for database in databases {
        let source = SourceReader::open(database).await?;
        target.select_for(database.number).await?;
        let mut cursor = 0;
        loop {
            let (next, keys) = source.scan(cursor, pattern).await?;
            let copies = stream::iter(&keys).map(async |key| (key, copy_key(key, &source, target).await));
            let mut copies = copies.buffer_unordered(CONCURRENT_KEYS_MAX);
            while let Some((key, outcome)) = copies.next().await {
                report.record(database.number, key, outcome)?;
            }
            report.show_progress();
            if next == 0 {
                break;
            }
            cursor = next;
        }
    }
    Ok(())
}

async fn copy_key(key: &[u8], source: &SourceReader, target: &TargetWriter) -> Result<(), NotCopied> {
    let kind = source.kind_of(key).await?;
    target.check_wanted(key).await?;
    match kind {
        RedisType::String => target.write_string(key, &source.read_string(key).await?).await,
        RedisType::Collection(kind) => {
            target.write_collection(key, kind, &source.read_collection(key, kind).await?).await
        }
    }
}

impl ImportArgs {
    fn source_endpoint(&self) -> Result<Endpoint, Failure> {
        let has_files = self.source_ca.is_some() || self.source_cert.is_some();
        let tls = || {
            let roots = self.source_ca.as_deref().map_or(Roots::System, Roots::UsableInFile);
            let files = self.source_cert.as_deref().zip(self.source_key.as_deref());
            client_config(roots, files.map(|(cert, key)| Identity::Fixed(cert, key))).map_err(|error| error.to_string())
        };
        let source = Endpoint::parse("the source", &self.source, has_files, tls)?;
        if has_files && source.tls.is_none() {
            return Err(Failure::usage("--source-ca and --source-cert need TLS: begin the source with rediss://"));
        }
        Ok(source.or_password(std::env::var(PASSWORD_ENV).ok().as_deref()))
    }

    fn target_endpoint(&self, credentials: &Credentials) -> Result<Endpoint, Failure> {
        let target = Endpoint::parse("the target", &self.to, credentials.ca.is_some(), || credentials.tls(true))?;
        Ok(target.or_password(credentials.token.as_ref().map(|token| token.reveal().trim_ascii())))
    }
}
