//! How the daemon of version 0.1.1 identified an origin in a snapshot, so that an upgrade restarts warm.
//!
//! It hashed the `Debug` text of its settings, followed by their secrets. This module writes that text by hand.

use std::{env, path};

use ring::digest::{SHA256, digest};

use crate::config::{GroupSection, HttpOriginConfig, OriginConfig, OriginOptions, Secret};

/// Returns the digests that version 0.1.1 may have saved for the group's origin.
pub(super) fn origin_identities(group: &GroupSection) -> Vec<Vec<u8>> {
    let as_today = |hidden: String| vec![format!("{:?} {:?} {hidden}", group.origin, group.origin_options)];
    let texts = match &group.origin {
        OriginConfig::None => Vec::new(),
        // `read_back` had another default.
        OriginConfig::Http(http) => [false, true].map(|read_back| http_text(group, http, read_back)).into(),
        OriginConfig::Object(object) => as_today(reveal([&object.url].into_iter().chain(object.options.values()))),
        OriginConfig::Postgres(postgres) => as_today(reveal([&postgres.url])),
        OriginConfig::Redis(redis) => as_today(reveal([&redis.url])),
        OriginConfig::Directory(directory) => as_today(format!("{:?}", path::absolute(&directory.path).ok())),
        OriginConfig::Sqlite(_) => as_today(format!("{:?}", env::current_dir().ok())),
    };
    texts.iter().map(|text| digest(&SHA256, text.as_bytes()).as_ref().into()).collect()
}

fn http_text(group: &GroupSection, http: &HttpOriginConfig, read_back: bool) -> String {
    const DEFAULT_LISTS: &str =
        "not_found_statuses: [], follow_redirects: 0, redirect_hosts: [], keep_headers: [], tags_header: None";
    let HttpOriginConfig { url, respect_cache_control, headers, ca_file, cert_file, key_file } = http;
    let respects = respect_cache_control.unwrap_or(false);
    let lists = match &group.origin_options {
        Some(OriginOptions::Http(it)) => format!(
            "not_found_statuses: {:?}, follow_redirects: {}, redirect_hosts: {:?}, keep_headers: {:?}, tags_header: {:?}",
            it.not_found_statuses, it.follow_redirects, it.redirect_hosts, it.keep_headers, it.tags_header
        ),
        _ => DEFAULT_LISTS.to_owned(),
    };
    let options = if lists == DEFAULT_LISTS && !read_back {
        "None".to_owned()
    } else {
        format!("Some(Http(HttpOptions {{ {lists}, read_back: {read_back} }}))")
    };
    let hidden = reveal([url].into_iter().chain(headers.values()));
    format!(
        "Http(HttpOriginConfig {{ url: {url:?}, respect_cache_control: {respects}, headers: {headers:?}, \
         ca_file: {ca_file:?}, cert_file: {cert_file:?}, key_file: {key_file:?} }}) {options} {hidden}"
    )
}

fn reveal<'a>(secrets: impl IntoIterator<Item = &'a Secret>) -> String {
    format!("{:?}", Vec::from_iter(secrets.into_iter().map(Secret::reveal)))
}
