//! `larder check`: validates a configuration.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    process,
};

use clap::Args;
use larder::{
    origin::journal,
    peer::{
        grpc::limits::{PARTIAL_LEN_MAX, READY_LEN_MAX},
        security::Security,
    },
};
use larder_net::private_files;

use super::{Failure, config_file, print, print_error};
use crate::{
    advertised_host,
    assemble::{DefaultDirs, missing_resource},
    cli::parsers::path_parser,
    config::{DiscoveryKind, LockBackendKind, Override, PeerProtocol, Settings},
    memory,
    proxy::ProxyPort,
};

#[derive(Args)]
pub(crate) struct CheckArgs {
    /// The configuration file.
    #[arg(long, value_name = "FILE", value_parser = path_parser())]
    config: Option<PathBuf>,
    /// Checks only the variables and flags, although the working directory has a larder.toml.
    #[arg(long, conflicts_with = "config")]
    no_config: bool,
    /// Sets any configuration key by its dotted path, as `serve` would.
    #[arg(long = "set", value_name = "KEY=VALUE")]
    set: Vec<Override>,
    /// Prints the effective configuration as TOML, with secrets hidden.
    #[arg(long)]
    print: bool,
    /// Fails if there is a warning.
    #[arg(long)]
    strict: bool,
}

/// Prints every error with its line, or a summary if the configuration is valid. Missing files and insufficient memory
/// are only warnings on stderr, because the configuration may be meant for another machine.
pub(crate) fn run(args: &CheckArgs) -> Result<(), Failure> {
    let path = args.config.as_deref();
    config_file::check_none_is_overlooked(path, args.no_config)?;
    if path.is_none() && !(args.no_config || args.print || args.strict) {
        return Err(Failure::usage(
            "name the file to check with `--config FILE`, or add `--no-config` to check without one",
        ));
    }
    let config = Settings::load(path, &args.set);
    let config = &config.map_err(|errors| Failure::invalid_config(path, &errors))?;
    advertised_host::check(config)?;
    let warnings = warnings(config);
    let fails = args.strict && !warnings.is_empty();
    if args.print {
        print(config.effective_toml().as_bytes())?;
    } else if !fails {
        let groups: Vec<&str> = config.groups.keys().map(String::as_str).collect();
        let subject = path.map_or("the configuration".into(), |path| path.to_string_lossy());
        print(format!("{subject} is valid; its groups: {}\n", groups.join(", ")).as_bytes())?;
        if let Some(address) = config.redis.listen {
            print(format!("its Redis databases at {address}: {}\n", config.redis.databases().join(", ")).as_bytes())?;
        }
        if let Some((address, group)) = config.redis.cluster_listen.zip(config.redis.routed_group()) {
            print(format!("its database for Redis Cluster clients at {address}: {group}\n").as_bytes())?;
        }
    }
    warnings.iter().for_each(|warning| print_error(&format!("warning: {warning}")));
    let hints = unwritable_data_dir(config).into_iter().chain(unusable_default_dir(config));
    let hints = hints.chain(memory::takeover_hint(config));
    let hints = hints.chain(config.variable_hints.iter().cloned());
    hints.for_each(|hint| print_error(&format!("hint: {hint}")));
    if fails { Err(Failure::failed("--strict allows no warnings")) } else { Ok(()) }
}

fn warnings(config: &Settings) -> Vec<String> {
    let certificates = check_certificates(config).err();
    let certificates = certificates.map(|error| format!("serve would not start: security: {error}"));
    let proxy = config.proxy.listen.and_then(|_| ProxyPort::check(&config.proxy).err());
    let certificates = certificates.into_iter().chain(proxy.map(|error| format!("serve would not start: {error}")));
    let warnings = startup_warnings(config).into_iter().chain(certificates).chain(memory::capacity_warning(config));
    let warnings = warnings.chain(config.security_warnings()).map(|warning| format!("on this machine, {warning}"));
    warnings.chain(unforwardable_values(config)).chain(config.warnings()).collect()
}

/// Returns a warning for each group that allows larger values than the link between nodes carries.
fn unforwardable_values(config: &Settings) -> impl Iterator<Item = String> {
    let has_link = config.cluster.discovery != DiscoveryKind::None && config.node.transport == PeerProtocol::Grpc;
    let len_max = READY_LEN_MAX.min(PARTIAL_LEN_MAX);
    config.groups.iter().filter(move |(_, group)| has_link && group.max_value > len_max).map(move |(name, _)| {
        let mib = len_max >> 20;
        format!("groups.{name}.max_value: nodes can't forward values over {mib} MiB to each other: lower it")
    })
}

/// Loads the certificate files, and checks them as a node with peers does at its start.
fn check_certificates(config: &Settings) -> Result<(), larder::Error> {
    let (Settings { node, cluster, security, .. }, loaded) = (config, Security::new(config.security_settings())?);
    if cluster.discovery == DiscoveryKind::None || security.insecure {
        return Ok(());
    }
    let name = node.name(node.peer.port());
    let listed =
        cluster.members.iter().find(|member| cluster.discovery == DiscoveryKind::Static && member.name == name);
    loaded.check_own_certificate(&listed.map_or_else(|| node.advertised(node.peer), |me| me.address.clone()))
}

/// Returns a warning for each file or directory that the node needs and can't use.
fn startup_warnings(config: &Settings) -> Vec<String> {
    let Settings { node, cluster, groups, .. } = config;
    let origins = groups
        .iter()
        .filter_map(|(name, group)| Some(format!("groups.{name}.origin.{}", missing_resource(&group.origin)?)));
    let uses = |discovery, backend| cluster.discovery == discovery || cluster.locks == backend;
    let is_tls =
        uses(DiscoveryKind::Etcd, LockBackendKind::Etcd) && cluster.etcd.iter().any(|url| url.starts_with("https:"));
    let etcd = [("etcd_ca", &cluster.etcd_ca), ("etcd_cert", &cluster.etcd_cert), ("etcd_key", &cluster.etcd_key)];
    let is_consul = uses(DiscoveryKind::Consul, LockBackendKind::Consul) && cluster.consul.starts_with("https:");
    let consul =
        [("consul_ca", &cluster.consul_ca), ("consul_cert", &cluster.consul_cert), ("consul_key", &cluster.consul_key)];
    let consul = consul.into_iter().filter(|_| is_consul);
    let redis =
        [("redis_ca", &cluster.redis_ca), ("redis_cert", &cluster.redis_cert), ("redis_key", &cluster.redis_key)];
    let redis = redis.into_iter().filter(|_| cluster.locks == LockBackendKind::Redis);
    let files = etcd.into_iter().filter(|_| is_tls).chain(consul).chain(redis).filter_map(|(key, path)| {
        let path = path.as_deref()?;
        let error = File::open(path).err()?;
        Some(format!("cluster.{key}: {} can't be read: {error}", path.display()))
    });
    let dir = node.data_dir.as_ref().filter(|path| path.exists() && !path.is_dir());
    let dir = dir.map(|path| format!("node.data_dir: {} is not a directory", path.display()));
    origins.chain(files).chain(dir).map(|warning| format!("serve would not start: {warning}")).collect()
}

/// The node often runs as another user than the check, so this is only a hint.
fn unwritable_data_dir(config: &Settings) -> Option<String> {
    let path = config.node.data_dir.as_ref().filter(|path| !path.is_file())?;
    let error = try_writing(path).err()?;
    Some(format!(
        "node.data_dir: {} can't be written by this user: {error}: the user that runs the node needs write access",
        path.display()
    ))
}

/// This is only a hint for the same reason.
fn unusable_default_dir(config: &Settings) -> Option<String> {
    if config.node.data_dir.is_some() || config.cluster.discovery != DiscoveryKind::None {
        return None;
    }
    let error = DefaultDirs::of(config).and_then(|dirs| try_writing(dirs.folder())).err()?;
    Some(format!(
        "this user can't create the default data directory, so a restart would lose the values: {error}: set \
         node.data_dir"
    ))
}

/// Tries whether this user can create `dir` or files in it, and change its journal. Permissions alone don't tell, as on
/// a read-only mount. It leaves nothing behind, because the node may run as another user.
fn try_writing(dir: &Path) -> io::Result<()> {
    let existing = dir.ancestors().find(|path| path.exists()).unwrap_or(Path::new("."));
    let probe = existing.join(format!(".larder-check-{}", process::id()));
    private_files::open(&probe, File::options().write(true).create_new(true))?;
    fs::remove_file(probe)?;
    match File::options().write(true).open(journal::path_in(dir)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn max_value_beyond_the_link_is_a_warning_only_in_a_cluster() {
        for (discovery, size, count) in [("gossip", "65MiB", 1), ("gossip", "64MiB", 0), ("none", "65MiB", 0)] {
            let cluster = format!("cluster = {{ discovery = '{discovery}', min_members = 1 }}");
            let text = format!("{cluster}\n[groups.g]\ncapacity = '1GiB'\nmax_value = '{size}'");
            assert_eq!(unforwardable_values(&Settings::parse(&text, &[]).unwrap()).count(), count, "{text}");
        }
    }
}
