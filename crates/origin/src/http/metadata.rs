//! Takes a value's tags and kept headers from the origin's response.

use http::{HeaderMap, HeaderName};
use larder_core::{Error, Value, store::TagList};

use crate::ConfigError;

const LARDER_TAGS: HeaderName = HeaderName::from_static("larder-tags");

/// The most bytes of kept headers per value. Common proxies allow a response no more.
const KEPT_LEN_MAX: usize = 8 << 10;

/// The headers that Larder sets itself, that describe one connection, or that are meant for one client.
const NEVER_KEPT: [&str; 18] = [
    "accept-ranges",
    "age",
    "cache-control",
    "cache-status",
    "connection",
    "content-encoding",
    "content-length",
    "content-range",
    "content-type",
    "date",
    "etag",
    "keep-alive",
    "proxy-connection",
    "set-cookie",
    "te",
    "trailer",
    "transfer-encoding",
    "upgrade",
];

/// The headers that become part of a value.
pub(super) struct MetadataHeaders {
    kept: Vec<HeaderName>,
    tags: HeaderName,
}

impl MetadataHeaders {
    pub(super) fn new(keep_headers: &[String], tags_header: Option<&str>) -> Result<Self, ConfigError> {
        let parse = |setting, name: &str| {
            HeaderName::try_from(name)
                .map_err(|_| ConfigError::new(setting, format!("{name:?} is not a valid header name")))
        };
        let mut kept = Vec::new();
        for name in keep_headers {
            let name = parse("keep_headers", name)?;
            if NEVER_KEPT.contains(&name.as_str()) || name.as_str().starts_with("larder-") {
                let message = format!("Larder sets {name} itself, or must not share it among clients: remove it");
                return Err(ConfigError::new("keep_headers", message));
            }
            if name.as_str().contains('*') {
                return Err(ConfigError::new("keep_headers", "takes no wildcards: list each header"));
            }
            if !kept.contains(&name) {
                kept.push(name);
            }
        }
        Ok(Self { kept, tags: tags_header.map_or(Ok(LARDER_TAGS), |name| parse("tags_header", name))? })
    }

    /// Returns the response's tags, or else those that `value` has. Returns `None` if there are too many.
    pub(super) fn tags(&self, value: &Value, response: &HeaderMap) -> Option<TagList> {
        if !response.contains_key(&self.tags) {
            return TagList::from_tags(value.tag_list().iter().copied());
        }
        // As in a PUT, the names in our own header may contain spaces.
        let separators: &[u8] = if self.tags == LARDER_TAGS { b"," } else { b", \t" };
        let lines = response.get_all(&self.tags).iter();
        let names = lines.flat_map(|line| line.as_bytes().split(|byte| separators.contains(byte)));
        TagList::from_names(names.map(<[u8]>::trim_ascii).filter(|name| !name.is_empty()))
    }

    /// Gives `value` the response's kept headers. It retains those that the response lacks, as a 304 may.
    pub(super) fn keep(&self, value: Value, response: &HeaderMap) -> Result<Value, Error> {
        let mut lines = Vec::new();
        for header in &self.kept {
            let name = header.as_str().as_bytes();
            let sent = response.get_all(header).iter().map(|text| (name, text.as_bytes()));
            let retained = value.headers().filter(|(known, _)| *known == name && !response.contains_key(header));
            lines.extend(sent.chain(retained).flat_map(|(name, text)| [name, b": ", text, b"\n"].concat()));
        }
        if lines.len() > KEPT_LEN_MAX {
            let message =
                format!("the origin sent over {KEPT_LEN_MAX} bytes of the headers in keep_headers: keep fewer");
            return Err(Error::origin(message).about_one_key());
        }
        Ok(value.with_header_lines(&lines))
    }
}
