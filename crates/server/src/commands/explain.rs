//! `larder explain`: shows how the queries of a configuration are followed, and what the database needs for that.

use std::path::PathBuf;

use clap::Args;
use larder::{
    core::LoadError,
    origin::{Explanation, PostgresOrigin},
};

use super::{Failure, print, run_single_threaded};
use crate::{
    cli::parsers::path_parser,
    config::{OriginConfig, Override, PostgresOriginConfig, Settings},
};

#[derive(Args)]
pub(crate) struct ExplainArgs {
    /// The configuration file.
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    config: PathBuf,
    /// Sets any configuration key by its dotted path, as `serve` would.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<Override>,
    /// Explains only this group. Repeat it for several.
    #[arg(long = "group", value_name = "NAME")]
    groups: Vec<String>,
    /// Prints only the statements that an administrator runs once.
    #[arg(long)]
    sql: bool,
}

/// Connects to each group's database, and changes nothing there.
pub(crate) fn run(args: &ExplainArgs) -> Result<(), Failure> {
    let path = Some(args.config.as_path());
    let config = Settings::load(path, &args.set).map_err(|errors| Failure::invalid_config(path, &errors))?;
    let origins = chosen_origins(&config, &args.groups)?;
    let (mut explained, mut failures) = (Vec::new(), Vec::new());
    for (name, origin) in origins {
        match run_single_threaded(async { Ok(explain(origin).await) })? {
            Ok(explanation) => explained.push((name, explanation)),
            Err(error) => failures.push(format!("groups.{name}.origin: {error}")),
        }
    }
    if !args.sql {
        let sections = Vec::from_iter(explained.iter().map(|(name, explanation)| format!("[{name}]\n{explanation}")));
        print(sections.join("\n").as_bytes())?;
    } else if failures.is_empty() {
        if let Some([(one, _), (other, _)]) = explained.windows(2).find(|pair| !pair[0].1.has_same_database(&pair[1].1))
        {
            let message = format!("{one} and {other} read different databases: choose the groups of one with --group");
            return Err(Failure::usage(message));
        }
        print(Explanation::setup_sql(explained.iter().map(|(_, explanation)| explanation)).as_bytes())?;
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure::failed(failures.join("\n"))) }
}

fn chosen_origins<'config>(
    config: &'config Settings,
    names: &[String],
) -> Result<Vec<(&'config String, &'config PostgresOriginConfig)>, Failure> {
    let origins = config.groups.iter().filter_map(|(name, group)| match &group.origin {
        OriginConfig::Postgres(origin) if origin.follow && (names.is_empty() || names.contains(name)) => {
            Some((name, origin))
        }
        _ => None,
    });
    let origins = Vec::from_iter(origins);
    if let Some(name) = names.iter().find(|name| !origins.iter().any(|(known, _)| known == name)) {
        return Err(Failure::usage(format!("{name} is no group with follow = true: check --group")));
    }
    if origins.is_empty() {
        return Err(Failure::failed("no group follows its query: set follow = true on a PostgreSQL origin"));
    }
    Ok(origins)
}

async fn explain(origin: &PostgresOriginConfig) -> Result<Explanation, LoadError> {
    PostgresOrigin::new(origin.settings())?.explain().await
}
