//! The keys and values that the layer stores.
//!
//! A URI's key holds either its only response or a [`VariantIndex`]. The keys of the variants depend on the index's
//! random ID. Invalidating the URI's key therefore makes all its variants unreachable, with one request to one owner.

use bytes::{Buf, BufMut, Bytes};
use http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use ring::{
    digest::{Context, Digest, SHA256},
    rand::{SecureRandom, SystemRandom},
};

use super::rules::Freshness;

/// Part of every key. Change it with the format of the values, so that different versions never read each other's.
const FORMAT: &[u8] = b"larder response 1";

/// The first byte of each kind of value.
const RESPONSE: u8 = b'r';
const INDEX: u8 = b'i';
const UNCACHEABLE: u8 = b'u';

/// A key in the group. It is a SHA-256 hash, so a URI of any length fits, header values such as tokens are not stored,
/// and a client cannot construct a collision.
#[derive(Clone, Copy)]
pub(super) struct EntryKey(Digest);

impl EntryKey {
    pub(super) fn of_uri(host: &[u8], path_and_query: &str) -> Self {
        Self::hash([FORMAT, &host.to_ascii_lowercase(), path_and_query.as_bytes()])
    }

    fn hash<'a>(fields: impl IntoIterator<Item = &'a [u8]>) -> Self {
        let mut context = Context::new(&SHA256);
        for field in fields {
            context.update(&(field.len() as u64).to_le_bytes());
            context.update(field);
        }
        Self(context.finish())
    }
}

impl AsRef<[u8]> for EntryKey {
    fn as_ref(&self) -> &[u8] {
        self.0.as_ref()
    }
}

/// A value in the group.
#[derive(PartialEq, Debug)]
pub(super) enum LayerEntry {
    Response(StoredResponse),
    Index(VariantIndex),
    /// The last response could not be shared. Requests that find this run the handler without waiting for each other.
    Uncacheable,
}

#[derive(PartialEq, Debug)]
pub(super) struct StoredResponse {
    pub(super) freshness: Freshness,
    pub(super) status: StatusCode,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
}

/// Says which request headers select the next key.
#[derive(Clone, PartialEq, Debug)]
pub(super) struct VariantIndex {
    id: [u8; 16],
    pub(super) names: Vec<HeaderName>,
}

impl VariantIndex {
    /// Returns `None` if the system's random number generator fails.
    pub(super) fn new(names: Vec<HeaderName>) -> Option<Self> {
        let mut id = [0; 16];
        SystemRandom::new().fill(&mut id).ok()?;
        Some(Self { id, names })
    }

    /// Returns the key of the variant for a request. An absent header differs from an empty one.
    pub(super) fn key(&self, request: &HeaderMap) -> EntryKey {
        // A value cannot contain a line feed, so that marks the end of a header.
        let values = |name| request.get_all(name).into_iter().map(HeaderValue::as_bytes).chain([&b"\n"[..]]);
        EntryKey::hash([&self.id[..]].into_iter().chain(self.names.iter().flat_map(values)))
    }
}

impl LayerEntry {
    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        match self {
            Self::Uncacheable => out.put_u8(UNCACHEABLE),
            Self::Index(VariantIndex { id, names }) => {
                out.put_u8(INDEX);
                out.put_slice(id);
                names.iter().for_each(|name| put_field(&mut out, name.as_ref()));
            }
            Self::Response(StoredResponse { freshness, status, headers, body }) => {
                out.put_u8(RESPONSE);
                out.put_u64(freshness.generated_ms);
                out.put_u64(freshness.expires_ms);
                out.put_slice(&[freshness.is_explicit.into(), freshness.is_public.into()]);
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

    /// Returns `None` if the layer did not write `bytes`. The body and the header values are not copied.
    pub(super) fn decode(mut bytes: Bytes) -> Option<Self> {
        match bytes.try_get_u8().ok()? {
            UNCACHEABLE => Some(Self::Uncacheable),
            INDEX => {
                let (id, mut names) = (bytes.try_get_u128().ok()?.to_be_bytes(), Vec::new());
                while !bytes.is_empty() {
                    names.push(HeaderName::from_bytes(&take_field(&mut bytes)?).ok()?);
                }
                Some(Self::Index(VariantIndex { id, names }))
            }
            RESPONSE => {
                let freshness = Freshness {
                    generated_ms: bytes.try_get_u64().ok()?,
                    expires_ms: bytes.try_get_u64().ok()?,
                    is_explicit: bytes.try_get_u8().ok()? == 1,
                    is_public: bytes.try_get_u8().ok()? == 1,
                };
                let status = StatusCode::from_u16(bytes.try_get_u16().ok()?).ok()?;
                let mut headers = HeaderMap::new();
                loop {
                    let name = take_field(&mut bytes)?;
                    if name.is_empty() {
                        return Some(Self::Response(StoredResponse { freshness, status, headers, body: bytes }));
                    }
                    let value = HeaderValue::from_maybe_shared(take_field(&mut bytes)?).ok()?;
                    headers.try_append(HeaderName::from_bytes(&name).ok()?, value).ok()?;
                }
            }
            _ => None,
        }
    }
}

/// Appends `field` after its length. A group rejects a value long before a length could overflow.
fn put_field(out: &mut Vec<u8>, field: &[u8]) {
    out.put_u32(field.len() as u32);
    out.put_slice(field);
}

fn take_field(bytes: &mut Bytes) -> Option<Bytes> {
    let len = bytes.try_get_u32().ok()? as usize;
    (len <= bytes.len()).then(|| bytes.split_to(len))
}

#[cfg(test)]
mod tests {
    use http::header::{ACCEPT, LINK};

    use super::*;

    #[test]
    fn entries_survive_encoding_and_a_truncated_head_is_rejected() {
        let freshness = Freshness { generated_ms: 1, expires_ms: 2, is_explicit: false, is_public: true };
        let links = [&b"a"[..], b"", b"\xff"].map(|value| (LINK, HeaderValue::from_bytes(value).unwrap()));
        let headers = HeaderMap::from_iter(links);
        let response =
            LayerEntry::Response(StoredResponse { freshness, status: StatusCode::GONE, headers, body: "b".into() });
        let encoded = Bytes::from(response.encode());
        assert!((0..encoded.len() - 1).all(|len| LayerEntry::decode(encoded.slice(..len)).is_none()));
        for entry in
            [response, LayerEntry::Index(VariantIndex::new(vec![ACCEPT, LINK]).unwrap()), LayerEntry::Uncacheable]
        {
            assert_eq!(LayerEntry::decode(entry.encode().into()), Some(entry));
        }
    }

    #[test]
    fn different_requests_have_different_keys() {
        let index = VariantIndex::new(vec![ACCEPT, LINK]).unwrap();
        let requests = [
            &[][..],
            &[(ACCEPT, "")],
            &[(ACCEPT, "a")],
            &[(LINK, "a")],
            &[(ACCEPT, "a"), (ACCEPT, "b")],
            &[(ACCEPT, "a"), (LINK, "b")],
        ];
        let variants = requests.map(|pairs| {
            index.key(&pairs.iter().map(|(name, value)| (name.clone(), HeaderValue::from_static(value))).collect())
        });
        let uris = [EntryKey::of_uri(b"a", "/b/c"), EntryKey::of_uri(b"a/b", "/c")];
        let keys: std::collections::HashSet<&[u8]> = variants.iter().chain(&uris).map(AsRef::as_ref).collect();
        assert_eq!(keys.len(), variants.len() + uris.len());
    }
}
