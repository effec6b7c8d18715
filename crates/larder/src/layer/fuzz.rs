//! Fuzzes the layer's parsers: clients send `Cache-Control`, and any writer of the group can store an entry.

use bytes::Bytes;
use http::{HeaderMap, HeaderValue, header::CACHE_CONTROL};
use larder_core::testing::fuzz::cases;
use larder_net::headers::CacheControl;

use super::entry::LayerEntry;

#[test]
fn fuzz_cache_control() {
    for case in cases(&[r#"max-age=60, s-maxage="5", private="a, b""#, "no-store,no-cache, min-fresh=1"], 5_000) {
        let Ok(value) = HeaderValue::from_bytes(&case.bytes) else { continue };
        let mut headers = HeaderMap::from_iter([(CACHE_CONTROL, value)]);
        headers.append(CACHE_CONTROL, HeaderValue::from_static("no-store"));
        assert!(CacheControl::parse(&headers).no_store, "one header must not hide the next");
    }
}

#[test]
fn fuzz_entries() {
    let response = [&b"R"[..], &[0; 42], &200_u16.to_be_bytes(), b"\0\0\0\x04etag\0\0\0\x01x\0\0\0\0body"].concat();
    let index = [&b"e"[..], &[7; 16], b"\0\0\0\x02br\0\0\0\x06accept"].concat();
    let stamped = [&b"S12345678"[..], &response].concat();
    let with_safeguards = [&b"T12345678\0\0\0\x04abcd"[..], &response].concat();
    for case in cases(&[response, stamped, with_safeguards, index], 5_000) {
        match LayerEntry::decode(&Bytes::copy_from_slice(&case.bytes)) {
            Some(entry) => assert_eq!(LayerEntry::decode(&entry.encode().into()), Some(entry)),
            None => assert!(!case.is_intact),
        }
    }
}
