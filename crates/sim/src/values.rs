//! The values that the clients write: a number in decimal text, padded with spaces.

use larder_core::Value;

use crate::check::WriteId;

/// Padding is compared with this block by block, which is many times faster than byte by byte.
const PADDING: [u8; 1_024] = [b' '; 1_024];

/// Returns a value of at least `len` bytes.
pub(crate) fn padded(id: WriteId, len: usize) -> Value {
    let mut bytes = id.to_string().into_bytes();
    bytes.resize(len.max(bytes.len()), b' ');
    bytes.into()
}

/// Returns the ID in a value. For a damaged value it is one that nobody has written.
pub(crate) fn parse_id(value: &[u8]) -> WriteId {
    let (digits, padding) = value.split_at(value.iter().take_while(|byte| byte.is_ascii_digit()).count());
    let is_intact = padding.chunks(PADDING.len()).all(|block| PADDING.starts_with(block));
    String::from_utf8_lossy(digits).parse().ok().filter(|_| is_intact).unwrap_or(WriteId::MAX)
}
