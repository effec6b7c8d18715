//! [`PrivacyCheck`]: finds the responses that are meant for one client, and remembers the cookies that made them so.

use std::time::Duration;

use http::{HeaderMap, header::CACHE_CONTROL};
use larder_core::Excerpt;
use larder_net::{
    pattern::StarPattern,
    sharing::{Prohibition, cache_control, check_prohibitions, set_cookie_names, targeted_directives, vary},
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::ConfigError;

/// How long cookies are reported after the last response that they kept from being cached.
const NOTICE_TIME: Duration = Duration::from_secs(300);

pub(super) struct PrivacyCheck {
    ignored_cookies: Vec<StarPattern>,
    /// The time and the cookies of the last response that nothing but its cookies made private.
    latest_cookies: Mutex<Option<(Instant, String)>>,
}

impl PrivacyCheck {
    pub(super) fn new(ignore_cookies: &[String]) -> Result<Self, ConfigError> {
        if ignore_cookies.iter().any(|name| name.is_empty() || name.contains([' ', '=', ';', ','])) {
            return Err(ConfigError::new(
                "ignore_cookies",
                "must list names such as AWSALB or AWSALB*, without values",
            ));
        }
        let ignored_cookies = ignore_cookies.iter().map(|name| StarPattern::new(name)).collect();
        Ok(Self { ignored_cookies, latest_cookies: Mutex::default() })
    }

    /// Returns whether a response is meant for one client.
    ///
    /// The headers for CDNs can forbid sharing, but can't lift a prohibition in `Cache-Control` as they do for the
    /// proxy. They are often set for a whole site, whose API may also hand out tokens.
    pub(super) fn is_private(&self, response: &HeaderMap) -> bool {
        if vary(response).is_none() {
            return true;
        }
        let is_ignored = |name: &[u8]| self.ignored_cookies.iter().any(|pattern| pattern.matches(name));
        let directives = targeted_directives(response).chain([cache_control(response, &CACHE_CONTROL)]);
        let checks = directives.map(|directives| check_prohibitions(&directives, response, is_ignored));
        let prohibitions: Vec<Prohibition> = checks.filter_map(Result::err).collect();
        if prohibitions.is_empty() {
            return false;
        }
        if prohibitions.iter().all(|prohibition| *prohibition == Prohibition::SetCookie) {
            let names = set_cookie_names(response).filter(|name| !is_ignored(name));
            let quoted: Vec<String> = names.map(|name| format!("\"{}\"", name.escape_ascii())).collect();
            *self.latest_cookies.lock() = Some((Instant::now(), Excerpt(quoted.join(", ")).to_string()));
        }
        true
    }

    /// Returns the quoted names of the cookies that have lately kept a response from being cached.
    pub(super) fn blocking_cookies(&self) -> Option<String> {
        let latest = self.latest_cookies.lock();
        latest.as_ref().filter(|(at, _)| at.elapsed() < NOTICE_TIME).map(|(_, names)| names.clone())
    }
}

#[cfg(test)]
mod tests {
    use http::header::SET_COOKIE;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn cookie_is_reported_for_a_while_and_without_its_value() {
        let check = PrivacyCheck::new(&[]).unwrap();
        let lines = ["id=hunter2; Path=/", "hunter2; Path=/"];
        assert!(check.is_private(&lines.iter().map(|line| (SET_COOKIE, line.parse().unwrap())).collect()));
        assert_eq!(check.blocking_cookies().unwrap(), r#""id", """#);
        tokio::time::advance(NOTICE_TIME).await;
        assert_eq!(check.blocking_cookies(), None);
    }
}
