//! `Content-Encoding`: an object that is stored compressed is the value that it was before.

use std::io::Read;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use larder_core::Error;

use crate::too_large;

/// What all that is gzip begins with (RFC 1952, section 2.3.1).
const GZIP_MAGIC: [u8; 2] = [0x1f, 0x8b];

/// What has to be done to an object's bytes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum ContentEncoding {
    Identity,
    Gzip,
}

impl ContentEncoding {
    /// Reads the header's value.
    ///
    /// # Errors
    ///
    /// If it is compressed by another encoding than gzip.
    pub(super) fn parse(header: Option<&str>) -> Result<Self, Error> {
        let header = header.unwrap_or_default();
        let has = |names: &[&str]| {
            header.split(',').any(|given| names.iter().any(|name| given.trim().eq_ignore_ascii_case(name)))
        };
        if has(&["br", "zstd", "deflate", "compress"]) {
            return Err(encoding_error(format_args!("is stored in the encoding {header:?}")));
        }
        // Stores keep whatever they are told. `utf-8` and the like change nothing, and `aws-chunked` is how the object was sent.
        Ok(if has(&["gzip", "x-gzip"]) { Self::Gzip } else { Self::Identity })
    }

    /// The value, of `len_max` bytes at most.
    pub(super) async fn decode(self, bytes: Bytes, len_max: usize) -> Result<Bytes, Error> {
        match self {
            Self::Identity => Ok(bytes),
            // Some label what they never compressed.
            Self::Gzip if !bytes.starts_with(&GZIP_MAGIC) => Ok(bytes),
            // It may take many milliseconds.
            Self::Gzip => tokio::task::spawn_blocking(move || unzip(&bytes, len_max)).await.map_err(Error::origin)?,
        }
    }
}

fn unzip(bytes: &[u8], len_max: usize) -> Result<Bytes, Error> {
    let mut value = Vec::new();
    let mut decoder = MultiGzDecoder::new(bytes).take((len_max as u64).saturating_add(1));
    decoder
        .read_to_end(&mut value)
        .map_err(|_| encoding_error(format_args!("is said to be \"gzip\" and is broken")))?;
    if value.len() > len_max {
        return Err(too_large(len_max));
    }
    Ok(value.into_boxed_slice().into())
}

fn encoding_error(problem: std::fmt::Arguments<'_>) -> Error {
    Error::origin(format_args!("the key's object {problem}: store it as gzip, or without Content-Encoding"))
        .about_one_key()
}
