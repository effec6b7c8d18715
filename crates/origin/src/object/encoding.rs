//! Decompresses objects according to their `Content-Encoding`.

use bytes::Bytes;
use larder_core::Error;

use crate::http::gzip;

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
            Self::Gzip => gzip::unpack(bytes, len_max)
                .await?
                .ok_or_else(|| encoding_error(format_args!("is labeled \"gzip\" but can't be decompressed"))),
        }
    }
}

fn encoding_error(problem: std::fmt::Arguments<'_>) -> Error {
    Error::origin(format_args!("the key's object {problem}: store it as gzip, or without Content-Encoding"))
        .about_one_key()
}
