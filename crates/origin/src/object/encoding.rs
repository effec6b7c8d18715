//! Decompresses objects according to their `Content-Encoding`.

use std::io::Read;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use larder_core::Error;

use crate::too_large;

/// The first two bytes of gzip data (RFC 1952, section 2.3.1).
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// A supported content encoding.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ContentEncoding {
    Identity,
    Gzip,
}

impl ContentEncoding {
    /// Parses a `Content-Encoding` value. Fails for compression formats other than gzip.
    pub(super) fn parse(header: Option<&str>) -> Result<Self, Error> {
        let header = header.unwrap_or_default();
        let has = |names: &[&str]| {
            header.split(',').any(|given| names.iter().any(|name| given.trim().eq_ignore_ascii_case(name)))
        };
        if has(&["br", "zstd", "deflate", "compress"]) {
            return Err(encoding_error(format_args!("is stored in the encoding {header:?}")));
        }
        // Stores accept any value here. Ignore labels such as `utf-8`, and `aws-chunked`, which only describes the
        // upload.
        Ok(if has(&["gzip", "x-gzip"]) { Self::Gzip } else { Self::Identity })
    }

    /// Decodes an object's bytes. Fails if they decompress to more than `len_max` bytes.
    pub(super) async fn decode(self, bytes: Bytes, len_max: usize) -> Result<Bytes, Error> {
        match self {
            Self::Identity => Ok(bytes),
            // Some uploaders label uncompressed data as gzip.
            Self::Gzip if !bytes.starts_with(&GZIP_MAGIC) => Ok(bytes),
            // Decompression can take many milliseconds, so run it off the async threads.
            Self::Gzip => tokio::task::spawn_blocking(move || unzip(&bytes, len_max)).await.map_err(Error::origin)?,
        }
    }
}

fn unzip(bytes: &[u8], len_max: usize) -> Result<Bytes, Error> {
    let mut value = Vec::new();
    let mut decoder = MultiGzDecoder::new(bytes).take((len_max as u64).saturating_add(1));
    decoder
        .read_to_end(&mut value)
        .map_err(|_| encoding_error(format_args!("is labeled \"gzip\" but can't be decompressed")))?;
    if value.len() > len_max {
        return Err(too_large(len_max));
    }
    Ok(value.into_boxed_slice().into())
}

fn encoding_error(problem: std::fmt::Arguments<'_>) -> Error {
    Error::origin(format_args!("the key's object {problem}: store it as gzip, or without Content-Encoding"))
        .about_one_key()
}
