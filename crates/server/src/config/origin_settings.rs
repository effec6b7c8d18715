//! Converts the configuration into each origin's own settings. The origins validate these themselves, so `larder check`
//! and startup agree.

use std::path::PathBuf;

use larder::origin::{
    ConfigError, HttpConfig, ObjectConfig, PostgresChanges, PostgresConfig, RedisConfig, SqliteConfig,
};

use super::{
    origin::{
        HttpOriginConfig, ObjectOriginConfig, OriginConfig, PostgresOriginConfig, RedisOriginConfig, SqliteOriginConfig,
    },
    values::path::expand_home,
};

impl OriginConfig {
    /// Validates the settings without opening files or contacting servers.
    pub(super) fn check(&self) -> Result<(), ConfigError> {
        match self {
            // These origins have nothing to validate without opening files.
            Self::None | Self::Directory(_) => Ok(()),
            Self::Sqlite(origin) => origin.settings().check(),
            Self::Http(origin) => origin.settings().check(),
            Self::Postgres(origin) => {
                origin.settings().check()?;
                origin.listen.as_ref().map_or(Ok(()), |channel| PostgresChanges::check(channel, None))
            }
            Self::Object(origin) => origin.settings().check(),
            Self::Redis(origin) => origin.settings().check(),
        }
    }
}

impl HttpOriginConfig {
    pub(crate) fn settings(&self) -> HttpConfig {
        let mut http = HttpConfig::new(self.url.reveal());
        if let Some(respect) = self.respect_cache_control {
            http = http.respect_cache_control(respect);
        }
        for (name, value) in &self.headers {
            http = http.header(name, value.reveal());
        }
        http = with_text(http, &self.tags_header, HttpConfig::tags_header)
            .not_found_statuses(self.not_found_statuses.iter().copied())
            .follow_redirects(self.follow_redirects)
            .redirect_hosts(&self.redirect_hosts)
            .opaque_keys(self.opaque_keys)
            .ignore_cookies(&self.ignore_cookies)
            .keep_headers(&self.keep_headers)
            .read_back(self.read_back);
        http = with_file(http, &self.ca_file, HttpConfig::ca_file);
        http = with_file(http, &self.cert_file, HttpConfig::cert_file);
        with_file(http, &self.key_file, HttpConfig::key_file)
    }
}

impl SqliteOriginConfig {
    /// Returns the path or URI to open. `~/` is left unexpanded if there is no home directory.
    pub(crate) fn database(&self) -> String {
        let url = ["sqlite://", "sqlite:"].iter().find_map(|scheme| self.url.strip_prefix(scheme)).unwrap_or(&self.url);
        let path = expand_home(url.into()).ok().and_then(|path| path.into_string().ok());
        path.unwrap_or_else(|| url.to_owned())
    }

    pub(crate) fn settings(&self) -> SqliteConfig {
        let mut sqlite = SqliteConfig::new(self.database(), &self.select).format(self.format).read_back(self.read_back);
        sqlite = with_text(sqlite, &self.key, SqliteConfig::key);
        sqlite = with_text(sqlite, &self.select_many, SqliteConfig::select_many);
        sqlite = with_text(sqlite, &self.upsert, SqliteConfig::upsert);
        sqlite = with_text(sqlite, &self.upsert_many, SqliteConfig::upsert_many);
        with_text(sqlite, &self.delete, SqliteConfig::delete)
    }
}

impl PostgresOriginConfig {
    pub(crate) fn settings(&self) -> PostgresConfig {
        let mut postgres =
            PostgresConfig::new(self.url.reveal(), self.select.as_str()).format(self.format).read_back(self.read_back);
        if let Some(url) = &self.listen_url {
            postgres = postgres.listen_url(url.reveal());
        }
        postgres = with_text(postgres, &self.key, PostgresConfig::key).follow(self.follow);
        postgres = with_text(postgres, &self.select_many, PostgresConfig::select_many);
        postgres = with_text(postgres, &self.upsert, PostgresConfig::upsert);
        postgres = with_text(postgres, &self.upsert_many, PostgresConfig::upsert_many);
        postgres = with_text(postgres, &self.delete, PostgresConfig::delete);
        with_file(postgres, &self.ca_file, PostgresConfig::ca_file).connections_max(self.connections)
    }

    /// Creates the change feed if `listen` is configured.
    pub(crate) fn changes(&self) -> Result<Option<PostgresChanges>, ConfigError> {
        self.listen.as_ref().map(|channel| PostgresChanges::new(&self.settings(), channel.as_str())).transpose()
    }
}

impl ObjectOriginConfig {
    pub(crate) fn settings(&self) -> ObjectConfig {
        let mut object = ObjectConfig::new(self.url.reveal());
        for (name, value) in &self.options {
            object = object.option(name, value.reveal());
        }
        object = object.not_found_statuses(self.not_found_statuses.iter().copied());
        with_file(object, &self.ca_file, ObjectConfig::ca_file)
    }
}

impl RedisOriginConfig {
    pub(crate) fn settings(&self) -> RedisConfig {
        let mut redis = RedisConfig::new(self.url.reveal()).prefix(self.prefix.as_str()).write_ttl(self.write_ttl);
        if self.cluster {
            redis = redis.cluster();
        }
        redis = with_text(redis, &self.sentinel, RedisConfig::sentinel);
        if let Some(password) = &self.sentinel_password {
            redis = redis.sentinel_password(password.reveal());
        }
        redis = with_file(redis, &self.ca_file, RedisConfig::ca_file);
        redis = with_file(redis, &self.cert_file, RedisConfig::cert_file);
        with_file(redis, &self.key_file, RedisConfig::key_file)
    }
}

/// Applies the setter if the string is configured.
fn with_text<C>(settings: C, statement: &Option<String>, set: fn(C, String) -> C) -> C {
    match statement {
        Some(statement) => set(settings, statement.clone()),
        None => settings,
    }
}

/// Applies the setter if the path is configured.
fn with_file<C>(settings: C, path: &Option<PathBuf>, set: fn(C, PathBuf) -> C) -> C {
    match path {
        Some(path) => set(settings, path.clone()),
        None => settings,
    }
}
