//! The metrics of certificates and tokens.

use super::{MetricFamily, MetricType};

pub(super) const FAMILIES: &[MetricFamily] = &[
    MetricFamily {
        name: "larder_certificate_expiry_seconds",
        kind: MetricType::Gauge,
        labels: &[],
        help: "Seconds until the first of the certificates that the node presents expires; negative afterwards",
        read: |sources, samples| sources.security.expiry_seconds.map_or(Ok(()), |seconds| samples.signed(seconds)),
    },
    MetricFamily {
        name: "larder_auth_failures",
        kind: MetricType::Counter,
        labels: &["reason"],
        help: "Connections and requests that failed for lack of a certificate, a token or a permission",
        read: |sources, samples| sources.security.failures.iter().try_for_each(|(why, n)| samples.count(&[why], *n)),
    },
    MetricFamily {
        name: "larder_token_requests",
        kind: MetricType::Counter,
        labels: &["token"],
        help: "Requests by the name of their token",
        read: |sources, samples| sources.security.tokens.iter().try_for_each(|(name, n)| samples.count(&[name], *n)),
    },
    MetricFamily {
        name: "larder_insecure_uses",
        kind: MetricType::Counter,
        labels: &["kind"],
        help: "Connections and requests that only `insecure` lets through, on a node that has a certificate",
        read: |sources, samples| sources.security.insecure.iter().try_for_each(|(kind, n)| samples.count(&[kind], *n)),
    },
];
