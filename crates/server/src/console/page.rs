//! The files of the console's page. They hold no data, so they need no token.

use http::{HeaderName, HeaderValue, header};

use crate::http::Response;

/// Permits only this node's own files and API: no inline code, no markup from strings, and no framing by other pages.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'";

const SCRIPT: &str = "text/javascript; charset=utf-8";

/// The path, media type and contents of each file.
const FILES: [(&str, &str, &str); 10] = [
    ("/", "text/html; charset=utf-8", include_str!("page/index.html")),
    ("/console/style.css", "text/css; charset=utf-8", include_str!("page/style.css")),
    ("/console/icon.svg", "image/svg+xml", include_str!("page/icon.svg")),
    ("/console/main.js", SCRIPT, include_str!("page/main.js")),
    ("/console/api.js", SCRIPT, include_str!("page/api.js")),
    ("/console/dom.js", SCRIPT, include_str!("page/dom.js")),
    ("/console/charts.js", SCRIPT, include_str!("page/charts.js")),
    ("/console/cluster.js", SCRIPT, include_str!("page/cluster.js")),
    ("/console/groups.js", SCRIPT, include_str!("page/groups.js")),
    ("/console/requests.js", SCRIPT, include_str!("page/requests.js")),
];

/// One of the page's files.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct PageFile(usize);

impl PageFile {
    pub(crate) fn at(path: &str) -> Option<Self> {
        FILES.iter().position(|(known, ..)| *known == path).map(Self)
    }

    pub(crate) fn response(self) -> Response {
        let (_, media_type, contents) = FILES[self.0];
        let mut response = Response::new(contents.into());
        let headers: [(HeaderName, _); 5] = [
            (header::CONTENT_TYPE, media_type),
            (header::CONTENT_SECURITY_POLICY, POLICY),
            (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
            (header::REFERRER_POLICY, "same-origin"),
            // After an upgrade, a cached script would meet a newer API.
            (header::CACHE_CONTROL, "no-cache"),
        ];
        response.headers_mut().extend(headers.map(|(name, value)| (name, HeaderValue::from_static(value))));
        response
    }
}
