//! The metrics of a daemon's Redis port.

use super::{MetricFamily, MetricType};

pub(super) const FAMILIES: &[MetricFamily] = &[
    MetricFamily {
        name: "larder_redis_connections",
        kind: MetricType::Gauge,
        labels: &[],
        help: "Open connections of Redis clients",
        read: |sources, samples| sources.redis.iter().try_for_each(|it| samples.gauge(&[], it.connections)),
    },
    MetricFamily {
        name: "larder_redis_connections_refused",
        kind: MetricType::Counter,
        labels: &[],
        help: "Connections of Redis clients that were closed because too many were open",
        read: |sources, samples| sources.redis.iter().try_for_each(|it| samples.count(&[], it.connections_refused)),
    },
    MetricFamily {
        name: "larder_redis_commands",
        kind: MetricType::Counter,
        labels: &["command"],
        help: "Commands of Redis clients",
        read: |sources, samples| {
            sources.redis.iter().flat_map(|it| &it.commands).try_for_each(|(name, n)| samples.count(&[name], *n))
        },
    },
    MetricFamily {
        name: "larder_redis_unsupported",
        kind: MetricType::Counter,
        labels: &["command"],
        help: "Commands and scripts of Redis clients that were refused because Larder lacks something",
        read: |sources, samples| {
            sources.redis.iter().flat_map(|it| &it.unsupported).try_for_each(|(name, n)| samples.count(&[name], *n))
        },
    },
    MetricFamily {
        name: "larder_redis_errors",
        kind: MetricType::Counter,
        labels: &[],
        help: "Error replies to Redis clients",
        read: |sources, samples| sources.redis.iter().try_for_each(|it| samples.count(&[], it.errors)),
    },
    MetricFamily {
        name: "larder_redis_redirects",
        kind: MetricType::Counter,
        labels: &[],
        help: "Commands of cluster clients that were answered with MOVED",
        read: |sources, samples| sources.redis.iter().try_for_each(|it| samples.count(&[], it.redirects)),
    },
    MetricFamily {
        name: "larder_redis_split_transactions",
        kind: MetricType::Counter,
        labels: &[],
        help: "Transactions of Redis clients that were atomic only for each key",
        read: |sources, samples| sources.redis.iter().try_for_each(|it| samples.count(&[], it.split_transactions)),
    },
    MetricFamily {
        name: "larder_redis_subscribers",
        kind: MetricType::Gauge,
        labels: &[],
        help: "Connections of Redis clients that have a subscription",
        read: |sources, samples| sources.redis.iter().try_for_each(|it| samples.gauge(&[], it.subscribers)),
    },
    MetricFamily {
        name: "larder_redis_messages_published",
        kind: MetricType::Counter,
        labels: &[],
        help: "Messages that Redis clients have published at this node",
        read: |sources, samples| sources.redis.iter().try_for_each(|it| samples.count(&[], it.messages_published)),
    },
    MetricFamily {
        name: "larder_redis_subscribers_disconnected",
        kind: MetricType::Counter,
        labels: &["reason"],
        help: "Subscribers that were disconnected because they may have missed a message",
        read: |sources, samples| {
            sources.redis.iter().try_for_each(|it| {
                samples.count(&["slow"], it.subscribers_too_slow)?;
                samples.count(&["link"], it.subscribers_cut_off)
            })
        },
    },
    MetricFamily {
        name: "larder_redis_wrong_passwords",
        kind: MetricType::Counter,
        labels: &[],
        help: "Attempts of Redis clients to log in with a wrong password",
        read: |sources, samples| sources.redis.iter().try_for_each(|it| samples.count(&[], it.wrong_passwords)),
    },
    MetricFamily {
        name: "larder_redis_command_duration_seconds",
        kind: MetricType::Histogram,
        labels: &[],
        help: "Time from reading a Redis command until its reply is ready",
        read: |sources, samples| sources.redis.iter().try_for_each(|it| samples.histogram(&[], &it.durations)),
    },
    MetricFamily {
        name: "larder_redis_buffered_bytes",
        kind: MetricType::Gauge,
        labels: &[],
        help: "Memory for the unfinished requests and unread replies of Redis clients",
        read: |sources, samples| sources.redis.iter().try_for_each(|it| samples.gauge(&[], it.buffered_bytes)),
    },
];
