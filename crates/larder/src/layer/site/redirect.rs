//! [`IgnoredParameters`]: gives a visitor's campaign parameters back to a redirect.
//!
//! The application never sees what `ignore_query` lists, so it can't pass it on to the page whose script would read it.
//! The parameters are added on delivery, and so never reach the stored response or another visitor.

use http::{HeaderValue, Response, Uri, header, request::Parts};

use crate::layer::target;

/// An extension of a request that has lost some of its query.
#[derive(Clone)]
pub(in crate::layer) struct IgnoredParameters {
    parameters: Vec<String>,
    /// The names under which the visitor has reached the site.
    hosts: Vec<Site>,
}

impl IgnoredParameters {
    pub(super) fn new(request: &Parts, parameters: Vec<String>) -> Self {
        let hosts = target::forwarded_hosts(request).into_iter().chain([target::host(request)]);
        Self { parameters, hosts: hosts.filter_map(|host| site_of(&Uri::try_from(host).ok()?)).collect() }
    }

    pub(in crate::layer) fn add_to<B>(&self, response: &mut Response<B>) {
        if response.status().is_redirection()
            && let Some(location) = response.headers_mut().get_mut(header::LOCATION)
            && let Some(longer) = location.to_str().ok().and_then(|location| self.added_to(location))
            && let Ok(longer) = HeaderValue::try_from(longer.into_bytes())
        {
            *location = longer;
        }
    }

    /// Returns `None` if `location` is on another site. Parameters that it has already keep their values.
    fn added_to(&self, location: &str) -> Option<String> {
        let (url, fragment) = location.split_at(location.find('#').unwrap_or(location.len()));
        let (path, query) = url.split_once('?').unwrap_or((url, ""));
        let own = query.split('&').filter(|parameter| !parameter.is_empty());
        let is_missing = |parameter: &&str| own.clone().all(|other| name_of(other) != name_of(parameter));
        let all = Vec::from_iter(own.clone().chain(self.parameters.iter().map(String::as_str).filter(is_missing)));
        self.is_on_site(path).then(|| format!("{path}?{}{fragment}", all.join("&")))
    }

    fn is_on_site(&self, url: &str) -> bool {
        // Browsers read a backslash as a slash, and skip tabs.
        let url = url.replace('\\', "/").replace('\t', "").to_ascii_lowercase();
        let Some(rest) = ["http://", "https://", "//"].iter().find_map(|start| url.strip_prefix(start)) else {
            return !url.split('/').next().is_some_and(|first| first.contains(':'));
        };
        let site = rest.split('/').next().and_then(|authority| site_of(&authority.parse().ok()?));
        site.is_some_and(|(host, port)| self.hosts.iter().any(|own| own.0 == host && (port.is_none() || own.1 == port)))
    }
}

pub(super) fn name_of(parameter: &str) -> &str {
    parameter.split_once('=').map_or(parameter, |(name, _)| name)
}

/// A host, and its port unless that is a default one.
type Site = (String, Option<u16>);

/// A redirect to HTTPS or to `www.` stays within the site.
fn site_of(authority: &Uri) -> Option<Site> {
    let host = authority.host()?.to_ascii_lowercase();
    let port = authority.port_u16().filter(|port| ![80, 443].contains(port));
    Some((host.strip_prefix("www.").unwrap_or(&host).to_owned(), port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parameter_may_hold_more_than_ascii() {
        let (request, ()) = http::Request::new(()).into_parts();
        let mut redirect = Response::builder().status(301).header("location", "/a").body(()).unwrap();
        IgnoredParameters::new(&request, vec!["utm_campaign=café".into()]).add_to(&mut redirect);
        assert_eq!(redirect.headers()["location"], "/a?utm_campaign=café".as_bytes());
    }

    #[test]
    fn only_a_redirect_within_the_site_gets_the_parameters() {
        let (request, ()) = http::Request::get("/").header("host", "shop.example:8080").body(()).unwrap().into_parts();
        let ignored = IgnoredParameters::new(&request, vec!["utm_id=1".into(), "gclid".into()]);
        for (location, expected) in [
            ("/a/", Some("/a/?utm_id=1&gclid")),
            ("a?b=c#d", Some("a?b=c&utm_id=1&gclid#d")),
            ("/a?utm_id=2", Some("/a?utm_id=2&gclid")),
            ("https://WWW.shop.example/", Some("https://WWW.shop.example/?utm_id=1&gclid")),
            ("https://bank.example/", None),
            ("http://shop.example:9000/", None),
            ("https://shop.example@bank.example/", None),
            ("//bank.example/", None),
            ("/\\bank.example/", None),
            ("mailto:a@shop.example", None),
        ] {
            assert_eq!(ignored.added_to(location).as_deref(), expected, "{location}");
        }
    }
}
