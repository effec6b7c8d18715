//! Selects among the responses of one URI by the request headers that `Vary` names (RFC 9111, section 4.1).
//!
//! Clients spell `Accept-Encoding` in many ways, but most servers use only one or two encodings. Comparing that header
//! would store the same response many times, so a variant index checks only whether the client accepts the encoding of
//! the server's response. The proxy needs no such index for a page that it can compress or decompress itself.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, header};
use larder_core::{Error, ErrorKind};
use larder_net::headers::list;
use larder_net::sharing;

use super::{
    entry::{EntryKey, KeyInput},
    site::PageRule,
};

/// In an index, these names stand for parts of the stamp of the request's rule, and not for headers.
pub(super) static BY_SAFEGUARDS: HeaderName = HeaderName::from_static("larder-safeguards");
pub(super) static BY_STAMP_ID: HeaderName = HeaderName::from_static("larder-stamp-id");

/// The encodings that tell clients apart before the server's are known. A client without any of them may get an
/// uncompressed response that the others would not.
const COMMON_ENCODINGS: [&[u8]; 3] = [b"gzip", b"br", b"zstd"];

/// Says which request headers select the next key.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct VariantIndex {
    pub(super) id: [u8; 16],
    pub(super) names: Vec<HeaderName>,
    /// If the key depends on the accepted encodings, the one to ask about first. It may be empty.
    pub(super) encoding: Option<Bytes>,
}

/// What the indexes on the way to an entry have asked about the request.
#[derive(Clone, Default)]
pub(super) struct VariantPath {
    names: Vec<HeaderName>,
    /// For each index that has asked, the encoding that all requests for the entry accept. Empty stands for none.
    encodings: Vec<Bytes>,
    /// The [number](VariantIndex::number) of the last index.
    pub(super) last_index: Option<u32>,
    /// What the request's rule has for [`BY_SAFEGUARDS`] and [`BY_STAMP_ID`].
    safeguards_id: u64,
    stamp_id: u64,
}

impl VariantIndex {
    pub(super) fn new(names: Vec<HeaderName>, encoding: Option<Bytes>) -> Result<Self, Error> {
        let mut id = [0; 16];
        let failed = |_| Error::new(ErrorKind::Overloaded, "the system's random number generator failed");
        getrandom::fill(&mut id).map_err(failed)?;
        Ok(Self { id, names, encoding })
    }

    /// Returns a short form of the ID for the labels of its variants, which is never 0.
    pub(super) fn number(&self) -> u32 {
        u128::from_le_bytes(self.id) as u32 | 1
    }

    /// Returns the key of the variant for a request, and adds this step to `path`.
    pub(super) fn follow(&self, request: &HeaderMap, path: &mut VariantPath) -> EntryKey {
        let mut input = KeyInput::new();
        input.add(&self.id);
        for name in &self.names {
            if name == BY_SAFEGUARDS || name == BY_STAMP_ID {
                let id = if name == BY_SAFEGUARDS { path.safeguards_id } else { path.stamp_id };
                // An earlier release looks for a header here. That gives one field at most, and so another key.
                input.add(b"");
                input.add(&id.to_le_bytes());
            } else if let Some(value) = normalized(request, name) {
                // An absent header differs from an empty one.
                input.add(&value);
            }
            // A value cannot contain a line feed, so that marks the end of a header.
            input.add(b"\n");
        }
        if let Some(preferred) = &self.encoding {
            let encoding = accepted_encoding(request, preferred);
            input.add(&encoding);
            path.encodings.push(encoding);
        }
        path.names.extend_from_slice(&self.names);
        path.last_index = Some(self.number());
        input.hash()
    }
}

impl VariantPath {
    /// Starts the path of a request to which `rule` applies.
    pub(super) fn under(rule: &PageRule) -> Self {
        Self { safeguards_id: rule.safeguards_id, stamp_id: rule.stamp_id().unwrap_or_default(), ..Self::default() }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.names.is_empty() && self.encodings.is_empty()
    }

    /// Returns whether the key depends on all of `names`.
    pub(super) fn covers(&self, names: &[HeaderName]) -> bool {
        names.iter().all(|name| self.names.contains(name))
    }

    /// Returns those of `names` that the key does not depend on.
    pub(super) fn missing(&self, names: &[HeaderName]) -> Vec<HeaderName> {
        names.iter().filter(|name| !self.names.contains(name)).cloned().collect()
    }

    /// Returns the index that has to come between this path and the response to `request`, if any.
    pub(super) fn next_index(
        &self,
        request: &HeaderMap,
        response: &HeaderMap,
        suits_all_encodings: bool,
    ) -> Result<Option<VariantIndex>, Error> {
        let mut varied = sharing::vary(response).unwrap_or_default();
        if suits_all_encodings {
            varied.retain(|name| name != header::ACCEPT_ENCODING);
        }
        let mut names = self.missing(&varied);
        let used = Vec::from_iter(list(response, &header::CONTENT_ENCODING)).join(&b',').to_ascii_lowercase();
        // An encoding that the client has not asked for says nothing about other clients, so the header is compared.
        let is_negotiated = used.is_empty() || accepts(request, &used);
        let mut encoding = None;
        if names.contains(&header::ACCEPT_ENCODING) && is_negotiated {
            names.retain(|name| name != header::ACCEPT_ENCODING);
            if !self.covers_encoding(&used) {
                encoding = Some(used.into());
            }
        }
        if names.is_empty() && encoding.is_none() {
            return Ok(None);
        }
        VariantIndex::new(names, encoding).map(Some)
    }

    /// Returns whether an index on this path already selects the clients for a response in the encoding `used`. For an
    /// uncompressed response, any index that asks about encodings does.
    fn covers_encoding(&self, used: &[u8]) -> bool {
        if used.is_empty() {
            return !self.encodings.is_empty();
        }
        self.encodings.iter().any(|accepted| accepted == used)
    }
}

/// Returns `preferred` if the client accepts it, or else the first common encoding that it accepts, or else no bytes.
fn accepted_encoding(request: &HeaderMap, preferred: &Bytes) -> Bytes {
    if accepts(request, preferred) {
        return preferred.clone();
    }
    let common = COMMON_ENCODINGS.into_iter().find(|encoding| accepts(request, encoding));
    Bytes::from_static(common.unwrap_or_default())
}

/// Returns a request header without the differences that have no meaning.
fn normalized(request: &HeaderMap, name: &HeaderName) -> Option<Vec<u8>> {
    let lines = Vec::from_iter(request.get_all(name).iter().map(|line| line.as_bytes()));
    if lines.is_empty() {
        return None;
    }
    let value = lines.join(&b", "[..]);
    if name == header::ACCEPT_LANGUAGE {
        let languages = Vec::from_iter(value.split(|byte| *byte == b',').map(<[u8]>::trim_ascii));
        return Some(languages.join(&b',').to_ascii_lowercase());
    }
    Some(value)
}

/// Returns whether `Accept-Encoding` names `encoding` with a weight above zero.
pub(super) fn accepts(request: &HeaderMap, encoding: &[u8]) -> bool {
    if encoding.is_empty() {
        return false;
    }
    let is_above_zero = |weight: &[u8]| weight.iter().any(|byte| matches!(byte, b'1'..=b'9'));
    list(request, &header::ACCEPT_ENCODING).any(|member| {
        let mut parts = member.splitn(2, |byte| *byte == b';');
        let name = parts.next().unwrap_or_default().trim_ascii();
        let weight = parts.next();
        name.eq_ignore_ascii_case(encoding) && weight.is_none_or(is_above_zero)
    })
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use http::header::{ACCEPT, ACCEPT_LANGUAGE};

    use super::*;

    fn key(index: &VariantIndex, pairs: &[(HeaderName, &str)]) -> EntryKey {
        let request = pairs.iter().map(|(name, value)| (name.clone(), value.parse().unwrap())).collect();
        index.follow(&request, &mut VariantPath::default())
    }

    #[test]
    fn requests_share_a_key_only_if_their_headers_mean_the_same() {
        let index = VariantIndex::new(vec![ACCEPT, ACCEPT_LANGUAGE], None).unwrap();
        let requests = [
            &[][..],
            &[(ACCEPT, "")],
            &[(ACCEPT, "a")],
            &[(ACCEPT, "A")],
            &[(ACCEPT_LANGUAGE, "a")],
            &[(ACCEPT, "a, b"), (ACCEPT_LANGUAGE, "de,en")],
            &[(ACCEPT, "a, b"), (ACCEPT_LANGUAGE, "d e,en")],
            &[(ACCEPT, "a"), (ACCEPT_LANGUAGE, "b")],
        ];
        assert_eq!(HashSet::<_>::from_iter(requests.map(|pairs| key(&index, pairs))).len(), requests.len());
        assert_eq!(key(&index, &[(ACCEPT, "a"), (ACCEPT, "b"), (ACCEPT_LANGUAGE, "DE, en")]), key(&index, requests[5]));
    }
}
