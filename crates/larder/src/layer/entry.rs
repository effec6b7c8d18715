//! The keys and values that the layer stores.
//!
//! A URI's key holds either its only response or a [`VariantIndex`]. The keys of the variants depend on the index's
//! random ID. Invalidating the URI's key therefore makes all its variants unreachable, with one request to one owner.

use std::collections::BTreeSet;

use aws_lc_rs::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use bytes::{Buf, BufMut, Bytes};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use larder_core::{Version, placement::Slot};

use super::{
    body::LARGE_BODY_LEN,
    rules::{CookieSharing, Freshness, NO_WINDOW},
    site::stamp::RuleStamp,
    variants::VariantIndex,
};

/// The polynomial of the CRC that maps keys to slots. Adding it anywhere in a key leaves the CRC as it is.
const SLOT_POLYNOMIAL: [u8; 3] = [0x01, 0x10, 0x21];

/// Part of every key. All releases use the same keys, so that their invalidations reach each other's entries.
const KEY_PREFIX: &[u8] = b"larder response 1";

/// The first byte of each kind of value. A release takes a kind that it does not know for a miss, and replaces it.
const RESPONSE: u8 = b'R';
const COMPRESSIBLE_RESPONSE: u8 = b'P';
const COMPRESSED_RESPONSE: u8 = b'Z';
const GZIP_RESPONSE: u8 = b'G';
/// The stamp of a response's rule follows, and then the response with its own kind.
const STAMPED: u8 = b'T';
/// Earlier releases write this. Its stamp has only an ID.
const STAMPED_WITH_ID: u8 = b'S';
const INDEX: u8 = b'i';
const INDEX_WITH_ENCODING: u8 = b'e';
const UNCACHEABLE: u8 = b'u';
const FAILING: u8 = b'f';
/// Earlier releases write this. It lacks the first three fields of a [`RESPONSE`].
const FRESH_RESPONSE: u8 = b'r';

/// The bits of the byte that says which requests with credentials may have a response. Earlier releases set only the
/// first. They read any byte but 1 as not public, and so can serve our pages.
const FOR_AUTHORIZATION: u8 = 1;
const NOT_FOR_COOKIES: u8 = 2;
const FOR_COOKIES: u8 = 4;

/// Room for the headers of a usual response, and for those that a hit adds.
const HEADERS_EXPECTED: usize = 12;

/// Room for all that is hashed into the key of a usual URL.
const KEY_INPUT_LEN_EXPECTED: usize = 256;

/// A key in the group. It is a SHA-256 hash, so a URI of any length fits, header values such as tokens are not stored,
/// and a client cannot construct a collision.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug)]
pub(super) struct EntryKey([u8; SHA256_OUTPUT_LEN]);

impl EntryKey {
    /// `origin` is what else the proxy knows about the URL that the client has used.
    pub(super) fn of_uri(host: &[u8], path_and_query: &str, origin: &[u8]) -> Self {
        let mut input = KeyInput::new();
        input.add(KEY_PREFIX);
        input.add_in_lowercase(host);
        input.add(path_and_query.as_bytes());
        if !origin.is_empty() {
            input.add(origin);
        }
        input.hash()
    }

    /// Returns the key whose ticket is the right to replace one version of this key's entry.
    pub(super) fn of_turn(self, version: Version) -> Self {
        let mut input = KeyInput::new();
        input.add(&self.0);
        input.add(version.to_string().as_bytes());
        input.hash()
    }

    /// Returns a key of the same slot that has no entry. A get of it takes the same path, but its answer is small.
    pub(super) fn empty_neighbor(self, group: &str) -> Self {
        let with_same_checksum = |offset: usize| {
            let mut key = self;
            for (byte, term) in key.0[offset..].iter_mut().zip(SLOT_POLYNOMIAL) {
                *byte ^= term;
            }
            key
        };
        // A change that adds or removes a brace may move the key's hash tag, and with it the slot.
        let slot = Slot::of(group, &self.0);
        let mut candidates = (0..=self.0.len() - SLOT_POLYNOMIAL.len()).map(with_same_checksum);
        candidates.find(|key| Slot::of(group, &key.0) == slot).unwrap_or(self)
    }

    /// Returns the first 64 bits.
    pub(super) fn prefix(self) -> u64 {
        self.0.first_chunk().copied().map_or(0, u64::from_le_bytes)
    }
}

impl AsRef<[u8]> for EntryKey {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// The fields of a key, each after its length. Hashing them in one call is cheaper than one by one.
pub(super) struct KeyInput(Vec<u8>);

impl KeyInput {
    pub(super) fn new() -> Self {
        Self(Vec::with_capacity(KEY_INPUT_LEN_EXPECTED))
    }

    #[inline]
    pub(super) fn add(&mut self, field: &[u8]) {
        self.0.extend_from_slice(&(field.len() as u64).to_le_bytes());
        self.0.extend_from_slice(field);
    }

    /// Adds a list whose order has no meaning.
    pub(super) fn add_set(&mut self, fields: impl IntoIterator<Item: AsRef<[u8]> + Ord>) {
        let fields = BTreeSet::from_iter(fields);
        self.add(&(fields.len() as u64).to_le_bytes());
        for field in fields {
            self.add(field.as_ref());
        }
    }

    fn add_in_lowercase(&mut self, field: &[u8]) {
        self.add(field);
        let start = self.0.len() - field.len();
        self.0[start..].make_ascii_lowercase();
    }

    pub(super) fn hash(self) -> EntryKey {
        let mut key = [0; SHA256_OUTPUT_LEN];
        key.copy_from_slice(digest(&SHA256, &self.0).as_ref());
        EntryKey(key)
    }
}

/// Returns whether a key looks like one of the layer's hashes, rather than a key of another client.
#[must_use]
pub fn is_page_key(key: &[u8]) -> bool {
    key.len() == SHA256_OUTPUT_LEN && std::str::from_utf8(key).is_err()
}

/// A value in the group.
#[derive(PartialEq, Debug)]
pub(super) enum LayerEntry {
    Response(StoredResponse),
    Index(VariantIndex),
    /// The last response could not be shared. Requests that find this run the handler without waiting for each other.
    Uncacheable,
    /// The handler failed the last request. Anonymous requests that find this run it one after another.
    Failing,
}

#[derive(Clone, PartialEq, Debug)]
pub(super) struct StoredResponse {
    pub(super) freshness: Freshness,
    /// The hybrid clock of the node that called the handler, just before the call.
    pub(super) requested_at: u64,
    /// The stamp of the rule under which the proxy has stored it.
    pub(super) stamp: Option<RuleStamp>,
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) coding: BodyCoding,
    pub(super) body: Bytes,
}

/// What the proxy has done to a stored body.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum BodyCoding {
    /// Every client gets the handler's bytes.
    AsSent,
    /// These are the handler's bytes, but the first client that accepts gzip has them compressed.
    Compressible,
    /// The proxy has compressed the handler's bytes. The headers describe the plain body.
    Gzip { plain_len: usize },
    /// The handler has sent gzip, which is decompressed for the clients that don't accept it.
    SentAsGzip { plain_len: usize },
}

impl LayerEntry {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Uncacheable => out.put_u8(UNCACHEABLE),
            Self::Failing => out.put_u8(FAILING),
            Self::Index(VariantIndex { id, names, encoding }) => {
                out.put_u8(if encoding.is_some() { INDEX_WITH_ENCODING } else { INDEX });
                out.put_slice(id);
                if let Some(encoding) = encoding {
                    put_field(&mut out, encoding);
                }
                for name in names {
                    put_field(&mut out, name.as_ref());
                }
            }
            Self::Response(StoredResponse { freshness, requested_at, stamp, status, headers, coding, body }) => {
                if let Some(RuleStamp { id, safeguards }) = stamp {
                    out.put_u8(if safeguards.is_some() { STAMPED } else { STAMPED_WITH_ID });
                    out.put_u64(*id);
                    if let Some(safeguards) = safeguards {
                        put_field(&mut out, safeguards);
                    }
                }
                match coding {
                    BodyCoding::AsSent => out.put_u8(RESPONSE),
                    BodyCoding::Compressible => out.put_u8(COMPRESSIBLE_RESPONSE),
                    BodyCoding::Gzip { plain_len } => {
                        out.put_u8(COMPRESSED_RESPONSE);
                        out.put_u32(*plain_len as u32);
                    }
                    BodyCoding::SentAsGzip { plain_len } => {
                        out.put_u8(GZIP_RESPONSE);
                        out.put_u32(*plain_len as u32);
                    }
                }
                out.put_u64(*requested_at);
                out.put_u64(freshness.while_revalidating_ms);
                out.put_u64(freshness.if_error_ms);
                out.put_u64(freshness.generated_ms);
                out.put_u64(freshness.expires_ms);
                out.put_slice(&[freshness.is_explicit.into(), encode_sharing(freshness)]);
                out.put_u16(status.as_u16());
                for (name, value) in headers {
                    put_field(&mut out, name.as_ref());
                    put_field(&mut out, value.as_bytes());
                }
                // An empty name ends the headers.
                put_field(&mut out, b"");
                out.reserve_exact(body.len());
                out.put_slice(body);
            }
        }
        out
    }

    /// Returns `None` if the layer did not write `bytes`. The body is not copied.
    pub(super) fn decode(bytes: &Bytes) -> Option<Self> {
        let rest = &mut &bytes[..];
        let mut stamp = None;
        if let [kind @ (STAMPED | STAMPED_WITH_ID), stamped @ ..] = *rest {
            *rest = stamped;
            let id = rest.try_get_u64().ok()?;
            let safeguards = if *kind == STAMPED { Some(bytes.slice_ref(take_field(rest)?)) } else { None };
            stamp = Some(RuleStamp { id, safeguards });
        }
        match rest.try_get_u8().ok()? {
            UNCACHEABLE => Some(Self::Uncacheable),
            FAILING => Some(Self::Failing),
            kind @ (INDEX | INDEX_WITH_ENCODING) => {
                let id = rest.try_get_u128().ok()?.to_be_bytes();
                let encoding = if kind == INDEX { None } else { Some(bytes.slice_ref(take_field(rest)?)) };
                let mut names = Vec::new();
                while !rest.is_empty() {
                    names.push(HeaderName::from_bytes(take_field(rest)?).ok()?);
                }
                Some(Self::Index(VariantIndex { id, names, encoding }))
            }
            kind @ (RESPONSE | COMPRESSIBLE_RESPONSE | COMPRESSED_RESPONSE | GZIP_RESPONSE | FRESH_RESPONSE) => {
                let coding = match kind {
                    COMPRESSIBLE_RESPONSE => BodyCoding::Compressible,
                    COMPRESSED_RESPONSE => BodyCoding::Gzip { plain_len: rest.try_get_u32().ok()? as usize },
                    GZIP_RESPONSE => BodyCoding::SentAsGzip { plain_len: rest.try_get_u32().ok()? as usize },
                    _ => BodyCoding::AsSent,
                };
                // A response from an earlier release counts as requested after every purge, and is never served stale.
                let mut requested_at = u64::MAX;
                let mut while_revalidating_ms = NO_WINDOW;
                let mut if_error_ms = NO_WINDOW;
                if kind != FRESH_RESPONSE {
                    requested_at = rest.try_get_u64().ok()?;
                    while_revalidating_ms = rest.try_get_u64().ok()?;
                    if_error_ms = rest.try_get_u64().ok()?;
                }
                let generated_ms = rest.try_get_u64().ok()?;
                let expires_ms = rest.try_get_u64().ok()?;
                let is_explicit = rest.try_get_u8().ok()? == 1;
                let sharing = rest.try_get_u8().ok()?;
                let freshness = Freshness {
                    generated_ms,
                    expires_ms,
                    while_revalidating_ms,
                    if_error_ms,
                    is_explicit,
                    is_public: sharing & FOR_AUTHORIZATION != 0,
                    cookies: decode_cookie_sharing(sharing)?,
                };
                let status = StatusCode::from_u16(rest.try_get_u16().ok()?).ok()?;
                let mut headers = HeaderMap::with_capacity(HEADERS_EXPECTED);
                loop {
                    let name = take_field(rest)?;
                    if name.is_empty() {
                        let body = bytes.slice_ref(rest);
                        let response = StoredResponse { freshness, requested_at, stamp, status, headers, coding, body };
                        return Some(Self::Response(response));
                    }
                    // A connection of HTTP/2 remembers the headers that it has sent, and must not keep a large body alive.
                    let value = match take_field(rest)? {
                        value if bytes.len() < LARGE_BODY_LEN => bytes.slice_ref(value),
                        value => Bytes::copy_from_slice(value),
                    };
                    let value = HeaderValue::from_maybe_shared(value).ok()?;
                    headers.try_append(HeaderName::from_bytes(name).ok()?, value).ok()?;
                }
            }
            _ => None,
        }
    }
}

fn encode_sharing(freshness: &Freshness) -> u8 {
    let for_cookies = match freshness.cookies {
        CookieSharing::Allowed => FOR_COOKIES,
        CookieSharing::Refused => NOT_FOR_COOKIES,
        CookieSharing::Unknown => 0,
    };
    if freshness.is_public { for_cookies | FOR_AUTHORIZATION } else { for_cookies }
}

fn decode_cookie_sharing(sharing: u8) -> Option<CookieSharing> {
    match sharing & !FOR_AUTHORIZATION {
        FOR_COOKIES => Some(CookieSharing::Allowed),
        NOT_FOR_COOKIES => Some(CookieSharing::Refused),
        0 => Some(CookieSharing::Unknown),
        _ => None,
    }
}

/// Appends `field` after its length. A group rejects a value long before a length could overflow.
pub(super) fn put_field(out: &mut Vec<u8>, field: &[u8]) {
    out.put_u32(field.len() as u32);
    out.put_slice(field);
}

pub(super) fn take_field<'a>(bytes: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = bytes.try_get_u32().ok()? as usize;
    bytes.split_off(..len)
}

#[cfg(test)]
mod tests {
    use http::header::{ACCEPT, LINK};

    use super::*;

    const FRESHNESS: Freshness = Freshness {
        generated_ms: 1,
        expires_ms: 2,
        while_revalidating_ms: 0,
        if_error_ms: 0,
        is_explicit: false,
        is_public: true,
        cookies: CookieSharing::Unknown,
    };

    #[test]
    fn entries_survive_encoding_and_a_truncated_head_is_rejected() {
        let freshness =
            Freshness { while_revalidating_ms: 3, if_error_ms: 4, cookies: CookieSharing::Allowed, ..FRESHNESS };
        let links = [&b"a"[..], b"", b"\xff"].map(|value| (LINK, HeaderValue::from_bytes(value).unwrap()));
        let status = StatusCode::GONE;
        let headers = HeaderMap::from_iter(links);
        let response = LayerEntry::Response(StoredResponse {
            freshness,
            requested_at: 5,
            stamp: Some(RuleStamp { id: 7, safeguards: Some("1234".into()) }),
            status,
            headers,
            coding: BodyCoding::Gzip { plain_len: 6 },
            body: "b".into(),
        });
        let encoded = Bytes::from(response.encode());
        assert!((0..encoded.len() - 1).all(|len| LayerEntry::decode(&encoded.slice(..len)).is_none()));
        let index = |encoding| LayerEntry::Index(VariantIndex::new(vec![ACCEPT, LINK], encoding).unwrap());
        for entry in [response, index(None), index(Some("br".into())), LayerEntry::Uncacheable, LayerEntry::Failing] {
            assert_eq!(LayerEntry::decode(&entry.encode().into()), Some(entry));
        }
    }

    #[test]
    fn response_of_an_earlier_release_is_read_whole() {
        let written = b"r\0\0\0\0\0\0\0\x01\0\0\0\0\0\0\0\x02\0\x01\0\xc8\0\0\0\x04link\0\0\0\x01a\0\0\0\0body";
        let status = StatusCode::OK;
        let headers = HeaderMap::from_iter([(LINK, HeaderValue::from_static("a"))]);
        let expected = StoredResponse {
            freshness: FRESHNESS,
            requested_at: u64::MAX,
            stamp: None,
            status,
            headers,
            coding: BodyCoding::AsSent,
            body: "body".into(),
        };
        assert_eq!(LayerEntry::decode(&Bytes::from_static(written)), Some(LayerEntry::Response(expected.clone())));

        let stamped = [&b"S\0\0\0\0\0\0\0\x07R"[..], &[0; 24], &written[1..]].concat();
        let expected =
            StoredResponse { requested_at: 0, stamp: Some(RuleStamp { id: 7, safeguards: None }), ..expected };
        assert_eq!(LayerEntry::decode(&stamped.into()), Some(LayerEntry::Response(expected)));
    }

    #[test]
    fn keys_are_the_same_in_every_release() {
        assert_eq!(EntryKey::of_uri(b"Host", "/A?b", b"").prefix(), 0xb7a0_385b_7eb7_4ccd);
        assert_eq!(EntryKey::of_uri(b"Host", "/A?b", b"0https\n").prefix(), 0x268b_de1d_496a_9cbc);
    }

    #[test]
    fn parts_of_a_key_do_not_run_into_each_other() {
        assert_ne!(EntryKey::of_uri(b"a", "/b/c", b""), EntryKey::of_uri(b"a/b", "/c", b""));
        assert_ne!(EntryKey::of_uri(b"a", "/b", b"c"), EntryKey::of_uri(b"a", "/bc", b""));
    }

    #[test]
    fn empty_neighbor_is_another_key_of_the_same_slot() {
        for page in 0..2_000 {
            let key = EntryKey::of_uri(b"host", &format!("/{page}"), b"");
            let neighbor = key.empty_neighbor("pages");
            assert_ne!(neighbor.0, key.0);
            assert_eq!(Slot::of("pages", &neighbor.0), Slot::of("pages", &key.0));
        }
    }
}
