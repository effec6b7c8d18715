//! The three CRCs that all nodes must compute identically: they place keys, number tags and compare views.

use crc::{CRC_16_XMODEM, CRC_32_ISO_HDLC, CRC_64_XZ, Crc, Table};

pub(crate) static CRC_16: Crc<u16, Table<16>> = Crc::<u16, Table<16>>::new(&CRC_16_XMODEM);

pub(crate) static CRC_64: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_XZ);

/// Returns the CRC-64 (XZ) of `bytes`.
#[must_use]
pub fn crc_64(bytes: &[u8]) -> u64 {
    CRC_64.checksum(bytes)
}

/// Returns the CRC-32 (IEEE) of `bytes`.
#[must_use]
pub fn crc_32(bytes: &[u8]) -> u32 {
    static CRC_32: Crc<u32, Table<16>> = Crc::<u32, Table<16>>::new(&CRC_32_ISO_HDLC);
    CRC_32.checksum(bytes)
}
