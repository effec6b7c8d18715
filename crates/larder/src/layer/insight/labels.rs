//! [`PageLabel`] says which page an entry belongs to.
//!
//! It is stored as the value's content type. Every release carries that through handoffs and warm restarts, and no
//! release sends it to the proxy's clients, so the entry's own format stays the same.

use http::{header, request::Parts};
use larder_core::Value;

use super::names::page_name;
use crate::layer::{CacheLayer, target, variants::VariantPath};

const PREFIX: &str = "larder/page; ";

/// Replaces the number of an index in the label of an entry that is stored under its URI's own key.
const NO_INDEX: u32 = 0;

/// How much of a request header a label keeps.
const HEADER_LEN_MAX: usize = 24;

#[derive(Default)]
pub(in crate::layer) struct PageLabel<T = String> {
    pub(super) name: T,
    pub(super) scheme: T,
    /// The request's `Accept-Language`, if the page varies by it. Other headers may hold secrets.
    pub(super) language: T,
}

impl PageLabel {
    pub(in crate::layer) fn new(cache: &CacheLayer, request: &Parts) -> Self {
        let excerpt = |name: &str| {
            let value = request.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
            value.chars().filter(char::is_ascii_graphic).take(HEADER_LEN_MAX).collect()
        };
        Self {
            name: page_name(&cache.site, target::host(request), target::path_and_query(&request.uri)),
            scheme: excerpt("x-forwarded-proto"),
            language: excerpt("accept-language"),
        }
    }

    /// Labels the entry at the end of `path`.
    pub(in crate::layer) fn attach(&self, value: Value, path: &VariantPath) -> Value {
        let language = if path.covers(&[header::ACCEPT_LANGUAGE]) { &self.language } else { "" };
        let parent = path.last_index.unwrap_or(NO_INDEX);
        value.with_content_type(format!("{PREFIX}{} {} {language} {parent}", self.name, self.scheme))
    }
}

/// Returns an entry's label, and the number of the index that leads to it, or [`NO_INDEX`].
pub(super) fn read_label(value: &Value) -> Option<(PageLabel<&str>, u32)> {
    let mut fields = value.content_type()?.strip_prefix(PREFIX)?.split(' ');
    let label = PageLabel { name: fields.next()?, scheme: fields.next()?, language: fields.next()? };
    Some((label, fields.next()?.parse().ok()?))
}
