//! `larder explain`: shows how the queries of a configuration are followed, and what the database needs for that.

use std::path::PathBuf;

use clap::Args;
use larder::{
    core::{Excerpt, LoadError},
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
    /// Prints only the statements that publish the tables, which their owner runs.
    #[arg(long)]
    sql: bool,
}

/// Connects to each group's database, and changes nothing there.
pub(crate) fn run(args: &ExplainArgs) -> Result<(), Failure> {
    let path = Some(args.config.as_path());
    let config = Settings::load(path, &args.set).map_err(|errors| Failure::invalid_config(path, &errors))?;
    let mut sections = Vec::new();
    let mut explained = Vec::new();
    let mut failures = Vec::new();
    for (name, origin) in chosen_origins(&config, &args.groups)? {
        match run_single_threaded(async { Ok(explain(origin).await) })? {
            Ok((text, explanation)) => {
                sections.push(format!("[{name}]\n{text}"));
                explained.extend(explanation.map(|explanation| (name, explanation)));
            }
            Err(error) => failures.push(format!("groups.{name}.origin: {}", Excerpt(error))),
        }
    }
    let has_output = if args.sql { !explained.is_empty() } else { !sections.is_empty() };
    if !has_output && failures.is_empty() {
        return Err(Failure::failed("no group follows its query: set follow = true on a PostgreSQL origin"));
    }
    let different_databases = explained.windows(2).find(|pair| !pair[0].1.has_same_database(&pair[1].1));
    if !args.sql {
        print(sections.join("\n").as_bytes())?;
    } else if let Some([(one, _), (other, _)]) = different_databases {
        failures.push(format!("{one} and {other} read different databases: choose the groups of one with --group"));
        return Err(Failure::usage(failures.join("\n")));
    } else if has_output {
        print(Explanation::setup_sql(explained.iter().map(|(_, explanation)| explanation)).as_bytes())?;
    }
    if failures.is_empty() { Ok(()) } else { Err(Failure::failed(failures.join("\n"))) }
}

/// Returns the groups in `names`, which must be followed, or all PostgreSQL groups if there are no names.
fn chosen_origins<'config>(
    config: &'config Settings,
    names: &[String],
) -> Result<Vec<(&'config String, &'config PostgresOriginConfig)>, Failure> {
    let origins = config.groups.iter().filter_map(|(name, group)| match &group.origin {
        OriginConfig::Postgres(origin) if names.is_empty() || (origin.follow && names.contains(name)) => {
            Some((name, origin))
        }
        _ => None,
    });
    let origins = Vec::from_iter(origins);
    if let Some(name) = names.iter().find(|name| !origins.iter().any(|(known, _)| known == name)) {
        return Err(Failure::usage(format!("{name} is no group with follow = true: check --group")));
    }
    Ok(origins)
}

/// Returns what there is to say about a group. A query that is not followed has no explanation, and fails only if its
/// database rejects it.
async fn explain(config: &PostgresOriginConfig) -> Result<(String, Option<Explanation>), LoadError> {
    let origin = PostgresOrigin::new(config.settings());
    if config.follow {
        let explanation = origin?.explain().await?;
        return Ok((explanation.to_string(), Some(explanation)));
    }
    let outcome = match async { origin?.check().await }.await {
        Ok(true) => "The database accepts it".to_owned(),
        Ok(false) => "It was not checked, because the database can't be reached".to_owned(),
        Err(error) if error.is_about_statement() => return Err(error.into()),
        // This machine may lack the certificates or the login for that database.
        Err(error) => format!("It was not checked ({})", Excerpt(error)),
    };
    Ok((format!("The query is not followed. {outcome}.\n"), None))
}
