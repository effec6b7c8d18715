//! The public ways to build a daemon, all of which call [`build_daemon`].

use std::{future::pending, sync::Arc};

use larder::{Loader, cluster::Static};

use super::config::{Config, DaemonConfig};
use crate::{
    assemble::{Daemon, Listeners, build_daemon},
    commands::Failure,
    http::Api,
    reload::Reload,
};

#[doc(hidden)]
pub async fn assemble(
    config: &Config,
    listeners: Listeners,
    is_first_start: bool,
    read: impl Fn() -> Result<Config, Failure> + Send + Sync + 'static,
) -> Result<Daemon, Failure> {
    let daemon = assemble_around(config, listeners, is_first_start, |loader| loader).await?;
    Ok(daemon.reloading_from(move || Ok(read()?.to_settings())))
}

#[doc(hidden)]
pub async fn assemble_unless(
    config: &Config,
    listeners: Listeners,
    is_first_start: bool,
    read: impl Fn() -> Result<Config, Failure> + Send + Sync + 'static,
    stop: impl Future<Output = ()>,
) -> Result<Option<Daemon>, Failure> {
    let daemon = build_daemon(&config.to_settings(), listeners, is_first_start, |loader| loader, stop).await?;
    Ok(daemon.map(|daemon| daemon.reloading_from(move || Ok(read()?.to_settings()))))
}

#[doc(hidden)]
pub async fn assemble_daemon(
    config: &DaemonConfig,
    listeners: Listeners,
    is_first_start: bool,
    read: impl Fn() -> Result<DaemonConfig, Failure> + Send + Sync + 'static,
    stop: impl Future<Output = ()>,
) -> Result<Option<Daemon>, Failure> {
    let daemon = build_daemon(&config.settings, listeners, is_first_start, |loader| loader, stop).await?;
    Ok(daemon.map(|daemon| daemon.reloading_from(move || Ok(read()?.settings))))
}

#[doc(hidden)]
pub async fn assemble_around(
    config: &Config,
    listeners: Listeners,
    is_first_start: bool,
    wrap_loader: impl Fn(Arc<dyn Loader>) -> Arc<dyn Loader>,
) -> Result<Daemon, Failure> {
    let daemon = build_daemon(&config.to_settings(), listeners, is_first_start, wrap_loader, pending()).await?;
    daemon.ok_or_else(|| Failure::failed("startup was cancelled"))
}

#[doc(hidden)]
impl Listeners {
    pub async fn bind(config: &Config) -> Result<Self, Failure> {
        Self::open(&config.to_settings()).await
    }
}

#[doc(hidden)]
impl Reload {
    #[must_use]
    pub fn new(config: Config, list: Option<Static>, api: Api) -> Self {
        Self::of_daemon(DaemonConfig::from(config).settings, list, None, None, api)
    }

    #[must_use]
    pub fn reading(self, read: impl Fn() -> Result<Config, Failure> + Send + Sync + 'static) -> Self {
        self.reading_settings(move || Ok(read()?.to_settings()))
    }
}
