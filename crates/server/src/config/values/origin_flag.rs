//! Parses the `--origin` shorthand into an origin's table.

use crate::config::{DEFAULT_GROUP, Override, without_credentials};

impl Override {
    /// `--origin`: makes `url` the origin of the group `default`.
    ///
    /// | form | origin |
    /// |---|---|
    /// | `http://HOST/PATH/{key}`, `https://…` | a web server |
    /// | `sqlite:FILE?select=STATEMENT` | an SQLite database; the statement is used verbatim, with `$1` as the key |
    /// | `postgres://USER@HOST/DATABASE?select=STATEMENT` | a PostgreSQL database; the statement comes last and is used verbatim |
    /// | `redis://HOST:PORT/DATABASE` | a Redis server |
    /// | `directory:PATH`, or a path with a `/` in it, or `.` | a directory |
    ///
    /// # Errors
    ///
    /// Fails with a message that lists the supported forms.
    pub(crate) fn origin(url: &str) -> Result<Self, String> {
        let quoted = |text: &str| toml::Value::from(text).to_string();
        let table = if url.starts_with("http://") || url.starts_with("https://") {
            format!("{{ kind = \"http\", url = {} }}", quoted(url))
        } else if let Some((file, select)) = url.strip_prefix("sqlite:").and_then(|rest| rest.split_once("?select=")) {
            format!("{{ kind = \"sqlite\", url = {}, select = {} }}", quoted(file), quoted(select))
        } else if let Some((database, select)) = split_postgres_url(url) {
            format!("{{ kind = \"postgres\", url = {}, select = {} }}", quoted(database), quoted(select))
        } else if url.starts_with("redis://") {
            format!("{{ kind = \"redis\", url = {} }}", quoted(url))
        } else if let Some(path) = directory_path(url) {
            format!("{{ kind = \"directory\", path = {} }}", quoted(path))
        } else {
            return Err(format!(
                "expected http://HOST/PATH/{{key}}, sqlite:FILE?select=STATEMENT, postgres://USER@HOST/DATABASE?select=STATEMENT, \
                 redis://HOST:PORT/DATABASE or directory:PATH, but found {:?}",
                without_credentials(url)
            ));
        };
        Ok(Self::new("--origin", format!("groups.{DEFAULT_GROUP}.origin"), table))
    }
}

/// Splits a PostgreSQL URL into the connection string and the `select` statement, which must be the last parameter.
fn split_postgres_url(url: &str) -> Option<(&str, &str)> {
    let has_scheme = ["postgres://", "postgresql://"].iter().any(|scheme| url.starts_with(scheme));
    let (at, name) = url.match_indices("select=").find(|(at, _)| url[..*at].ends_with(['?', '&']))?;
    has_scheme.then(|| (&url[..at - 1], &url[at + name.len()..]))
}

fn directory_path(url: &str) -> Option<&str> {
    let scheme = url.split_once(':').is_some_and(|(scheme, _)| scheme.bytes().all(|byte| byte.is_ascii_alphanumeric()));
    url.strip_prefix("directory:").or_else(|| (!scheme && (url.contains('/') || url == ".")).then_some(url))
}
