//! Decompresses gzip, with a limit on the output size.

use std::io::Read;

use bytes::Bytes;
use flate2::read::MultiGzDecoder;
use larder_core::Error;

use crate::too_large;

/// Returns how many packed bytes a value of `len_max` bytes can take. gzip slightly enlarges random data.
pub(super) fn packed_len_max(len_max: usize) -> usize {
    len_max.saturating_add(len_max / 100 + 1_024)
}

/// Returns `None` if `packed` is malformed. Fails if it holds more than `len_max` bytes.
pub(crate) async fn unpack(packed: Bytes, len_max: usize) -> Result<Option<Bytes>, Error> {
    let unpack = move || {
        let mut value = Vec::new();
        match MultiGzDecoder::new(&*packed).take((len_max as u64).saturating_add(1)).read_to_end(&mut value) {
            Ok(len) if len > len_max => Err(too_large(len_max)),
            Ok(_) => Ok(Some(value.into_boxed_slice().into())),
            Err(_) => Ok(None),
        }
    };
    // This can take many milliseconds, so run it off the async threads.
    tokio::task::spawn_blocking(unpack).await.map_err(Error::origin)?
}
