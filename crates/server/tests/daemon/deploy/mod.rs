//! Larder as operators run it: under systemd, from its packages and from its Helm chart.

mod api_server;
mod chart;
mod chart_values;
mod disruptions;
mod kubelet;
pub(crate) mod notifications;
mod packages;
mod pods;
mod sandbox;
mod sizing;
mod training;

use std::time::Duration;

/// The name of the release's objects.
const NAME: &str = "cache-larder";

/// Far longer than any wait takes on a busy machine.
const PATIENCE: Duration = Duration::from_secs(120);

/// The pause between two checks that each start a process.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
