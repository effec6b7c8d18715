//! [`OtelVariables`]: the `OTEL_*` environment variables of OpenTelemetry's specification.
//!
//! Platforms set them for every process, so an unusable one is ignored with a warning. The warning never quotes the
//! value, which may be a secret.

use std::{collections::BTreeMap, env};

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use percent_encoding::percent_decode_str;

use crate::config::TracingConfig;

/// The variables that are not empty, by name.
pub(super) struct OtelVariables(BTreeMap<String, String>);

impl OtelVariables {
    pub(super) fn of_process() -> Self {
        let texts = env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Self::new(texts.filter(|(name, _)| name.starts_with("OTEL_")))
    }

    fn new(all: impl Iterator<Item = (String, String)>) -> Self {
        Self(all.map(|(name, value)| (name, value.trim().to_owned())).filter(|(_, value)| !value.is_empty()).collect())
    }

    /// Returns the whole URL for spans, unless the variables ask for no export over HTTP.
    pub(super) fn url(&self) -> Option<String> {
        let lowercase = |name: &str| self.0.get(name).map(|value| value.to_ascii_lowercase());
        if lowercase("OTEL_SDK_DISABLED").is_some_and(|value| value == "true")
            || lowercase("OTEL_TRACES_EXPORTER").is_some_and(|names| !names.contains("otlp"))
        {
            return None;
        }
        let (name, url) = self.of_exporter("ENDPOINT")?;
        if self.of_exporter("PROTOCOL").is_some_and(|(_, protocol)| protocol.eq_ignore_ascii_case("grpc")) {
            return ignore(
                name,
                "its protocol is grpc; set tracing.endpoint to the receiver's HTTP port, usually 4318",
            );
        }
        if !TracingConfig::is_endpoint(url) {
            return ignore(name, "expected an http or https URL without a password or query");
        }
        Some(if name.contains("TRACES") { url.clone() } else { with_traces_path(url) })
    }

    /// Returns the headers for `url`: none if the variables name another host, whose secrets they may hold.
    pub(super) fn headers(&self, url: &Uri) -> HeaderMap {
        let is_same_host = |named: Uri| (named.scheme(), named.host()) == (url.scheme(), url.host());
        if self.of_exporter("ENDPOINT").is_some_and(|(_, named)| !named.parse().is_ok_and(is_same_host)) {
            let ignored = self.of_exporter("HEADERS");
            return ignored
                .and_then(|(name, _)| ignore(name, "tracing.endpoint names another host"))
                .unwrap_or_default();
        }
        let parse = |(name, value): (String, String)| {
            let mut value = HeaderValue::from_bytes(value.as_bytes()).ok()?;
            value.set_sensitive(true);
            Some((HeaderName::try_from(name).ok()?, value))
        };
        self.of_exporter("HEADERS").and_then(|variable| parse_list(variable, parse)).unwrap_or_default()
    }

    /// Returns the attributes of the resource, including any `service.name`.
    pub(super) fn attributes(&self) -> Vec<(String, String)> {
        let list = self.0.get_key_value("OTEL_RESOURCE_ATTRIBUTES");
        let mut attributes: Vec<_> = list.and_then(|variable| parse_list(variable, Some)).unwrap_or_default();
        attributes.extend(self.0.get("OTEL_SERVICE_NAME").map(|name| ("service.name".to_owned(), name.clone())));
        attributes
    }

    /// Returns the name and value of the variable for traces, or else of the one for all signals.
    fn of_exporter(&self, option: &str) -> Option<(&String, &String)> {
        ["TRACES_", ""].iter().find_map(|signal| self.0.get_key_value(&format!("OTEL_EXPORTER_OTLP_{signal}{option}")))
    }
}

pub(super) fn with_traces_path(base: &str) -> String {
    format!("{}/v1/traces", base.trim_end_matches('/'))
}

/// Parses `key=value,key=value`. One malformed pair discards the whole list.
fn parse_list<T, C: FromIterator<T>>(
    (name, list): (&String, &String),
    convert: impl Fn((String, String)) -> Option<T>,
) -> Option<C> {
    let decode = |text: &str| Some(percent_decode_str(text.trim()).decode_utf8().ok()?.into_owned());
    let pairs = list.split(',').map(str::trim).filter(|pair| !pair.is_empty()).map(|pair| {
        let (key, value) = pair.split_once('=').filter(|(key, _)| !key.is_empty())?;
        convert((decode(key)?, decode(value)?))
    });
    pairs.collect::<Option<C>>().or_else(|| ignore(name, "expected key=value pairs, percent-encoded, between commas"))
}

fn ignore<T>(name: &str, why: &str) -> Option<T> {
    tracing::warn!("{name} is ignored: {why}");
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses `NAME=value;…`, where `~` stands for the prefix of the exporter's variables.
    fn variables(text: &str) -> OtelVariables {
        let pairs = text.split(';').map(|pair| pair.split_once('=').unwrap());
        OtelVariables::new(pairs.map(|(name, value)| (name.replace('~', "OTEL_EXPORTER_OTLP_"), value.to_owned())))
    }

    #[test]
    fn only_the_general_endpoint_gets_a_path_and_an_unusable_one_is_ignored() {
        for (text, url) in [
            ("~ENDPOINT=http://a/base/;~TRACES_ENDPOINT=", Some("http://a/base/v1/traces")),
            ("~ENDPOINT=http://a;~TRACES_ENDPOINT=http://b", Some("http://b")),
            ("~ENDPOINT=http://a;~PROTOCOL=grpc;~TRACES_PROTOCOL=http/protobuf", Some("http://a/v1/traces")),
            ("~ENDPOINT=http://a;~PROTOCOL=grpc", None),
            ("~ENDPOINT=http://a;OTEL_SDK_DISABLED=TRUE", None),
            ("~ENDPOINT=http://a;OTEL_TRACES_EXPORTER=none", None),
            ("~ENDPOINT=a:4317", None),
        ] {
            assert_eq!(variables(text).url().as_deref(), url, "{text}");
        }
    }

    #[test]
    fn headers_go_only_to_the_host_that_the_variables_name() {
        let variables = variables("~ENDPOINT=https://a:4317;~HEADERS=key=secret");
        let sent = ["https://a:4318/v1/traces", "http://a", "https://b"]
            .map(|url| variables.headers(&Uri::from_static(url)).len());
        assert_eq!(sent, [1, 0, 0]);
    }

    #[test]
    fn list_is_decoded_or_discarded_as_a_whole() {
        let headers = variables("~HEADERS=c=1;~TRACES_HEADERS= A = x%2Cy== ,b=,").headers(&Uri::default());
        assert_eq!((headers["a"].to_str().unwrap(), headers.len()), ("x,y==", 2));
        for list in ["a=1,b", "a=1,=2", "a=1,b=%0A", "a=1,b c=2", "a=%ff"] {
            assert!(variables(&format!("~HEADERS={list}")).headers(&Uri::default()).is_empty(), "{list}");
        }
    }
}
