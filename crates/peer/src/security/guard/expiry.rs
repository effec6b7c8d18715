//! Tells when a certificate expires, and warns of that in time.

use std::{path::Path, time::Duration};

use rustls::pki_types::{CertificateDer, UnixTime};
use tokio::time::Instant;

use super::validity::Validity;

/// Warnings start in the last fifth of a certificate's life, because tools that renew it do so before its last third.
const WARNING_LIFE_DIVISOR: i64 = 5;

/// Warnings start at most this long before a certificate expires.
const WARNING_SECONDS_MAX: i64 = 30 * 86_400;

/// How often a warning about expiry is repeated.
const WARNING_INTERVAL: Duration = Duration::from_secs(3_600);

/// The validity of the certificate that expires first in a chain, in Unix seconds.
#[derive(Clone, Copy, Debug)]
pub struct CertificateLifetime {
    start: i64,
    end: i64,
}

impl CertificateLifetime {
    /// Considers `chain`, and the one of `authorities` that has signed its last certificate. Returns `None` if the chain
    /// is malformed.
    #[must_use]
    pub fn of(chain: &[CertificateDer<'_>], authorities: &[CertificateDer<'_>]) -> Option<Self> {
        let chain: Vec<Validity<'_>> = chain.iter().map(|der| Validity::parse(der)).collect::<Option<_>>()?;
        let issuer = chain.last()?.issuer;
        // An authority that was renewed under the same name may be listed twice.
        let authorities = authorities.iter().filter_map(|der| Validity::parse(der));
        let authority = authorities.filter(|it| it.subject == issuer).max_by_key(|it| it.not_after);
        let first = chain.iter().chain(&authority).min_by_key(|it| it.not_after)?;
        Some(Self { start: first.not_before, end: first.not_after })
    }

    /// Is negative after the expiry.
    #[must_use]
    pub fn seconds_left(self) -> i64 {
        self.end - unix_now()
    }
}

/// Logs the coming expiry of one certificate, and then its expiry.
#[derive(Default)]
pub struct ExpiryWarnings {
    /// The time of the last message, and whether the certificate had expired by then.
    last: Option<(Instant, bool)>,
}

impl ExpiryWarnings {
    /// Logs a warning or an error about the certificate from the file `path`, if one is due.
    pub fn log_if_due(&mut self, path: &Path, lifetime: CertificateLifetime) {
        let seconds_left = lifetime.seconds_left();
        if seconds_left > ((lifetime.end - lifetime.start) / WARNING_LIFE_DIVISOR).min(WARNING_SECONDS_MAX) {
            self.last = None;
            return;
        }
        let (has_expired, path) = (seconds_left < 0, path.display());
        if self.last.is_some_and(|(at, had_expired)| had_expired == has_expired && at.elapsed() < WARNING_INTERVAL) {
            return;
        }
        self.last = Some((Instant::now(), has_expired));
        if has_expired {
            tracing::error!("the certificate {path} or its CA has expired, so new connections fail: renew it");
        } else {
            tracing::warn!(seconds_left, "the certificate {path} or its CA expires soon: renew it");
        }
    }
}

/// Reads the system's clock, by which rustls checks certificates too.
pub(super) fn unix_now() -> i64 {
    i64::try_from(UnixTime::now().as_secs()).unwrap_or(i64::MAX)
}
