//! The tables `[console]` and `[tracing]`.

use std::{collections::BTreeMap, path::PathBuf};

use super::{
    Secret,
    difference::Differences,
    keys::PEM_FILE,
    origin::{HEADERS_MAX, HeaderValue, TRACING_HEADER_NAME},
    section::{Default, KeyDefinition, KeyPresence, Optional, Reader, Section, section},
    values::{
        containers::NameMap,
        formats,
        kind::{Boolean, CheckedText, Fraction},
    },
};

section! {
    /// What the console, `larder top` and the admin API show.
    pub(crate) struct ConsoleConfig {
        /// Whether the lists of hot keys hide the keys' text, and failed loads are reported without their keys. Set it
        /// on every node if keys hold personal data or secrets.
        mask_keys: bool = Boolean, Default("false");
    }
}

section! {
    /// Sends traces to an OpenTelemetry receiver. If this table is present, `OTEL_*` variables supply what it leaves
    /// unset. See [Traces](../operating/monitoring.md#traces).
    pub(crate) struct TracingConfig {
        /// The receiver of OTLP over HTTP. If the URL has no path, `/v1/traces` is added.
        endpoint: Option<String> = ENDPOINT, Optional("`OTEL_EXPORTER_OTLP_ENDPOINT`, or no tracing");
        /// The share of the requests without `traceparent` that are traced. A request with it is traced if its caller
        /// samples it.
        sample_ratio: f64 = Fraction { max: 1.0 }, Default("0.01");
        /// Whether spans contain keys and the text of errors, which may quote keys.
        record_keys: bool = Boolean, Default("false");
        /// The `service.name` of the spans.
        service_name: String = formats::LABEL, Default("larder");
        /// Headers to send to the receiver, such as `headers = { authorization = "env:OTLP_TOKEN" }`.
        headers: BTreeMap<String, Secret> = NameMap {
            suffix: "",
            names: TRACING_HEADER_NAME,
            values: HeaderValue,
            len_max: HEADERS_MAX,
        }, Default("{}");
        /// A PEM file with the CA certificates for verifying an `https` receiver.
        ca_file: Option<PathBuf> = PEM_FILE, Optional("the system's trust store");
    }
}

const ENDPOINT: CheckedText = CheckedText {
    expected: r#"an http or https URL without a password or query, such as "http://127.0.0.1:4318""#,
    is_valid: TracingConfig::is_endpoint,
};

impl TracingConfig {
    pub(crate) fn is_endpoint(text: &str) -> bool {
        text.parse::<http::Uri>().is_ok_and(|uri| {
            let has_plain_host =
                uri.authority().is_some_and(|it| formats::is_valid_authority(it) && !it.as_str().contains('@'));
            has_plain_host && uri.query().is_none() && matches!(uri.scheme_str(), Some("http" | "https"))
        })
    }
}
