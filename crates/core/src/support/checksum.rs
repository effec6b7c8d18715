//! The three CRCs that all nodes must compute alike: they place keys, number tags and compare views.
//!
//! Each uses slicing (Kounavis and Berry, 2005): table `n` holds the checksum of a byte followed by `n` zeros, so
//! several bytes are looked up independently. The tests compare them with the `crc` crate.

/// CRC-64/XZ.
pub(crate) static CRC_64: ReflectedCrc = ReflectedCrc::new(0xc96c_5795_d787_0f42, u64::MAX);

static CRC_32: ReflectedCrc = ReflectedCrc::new(0xedb8_8320, u32::MAX as u64);

/// Returns the CRC-32 (IEEE) of `bytes`.
pub(crate) fn crc_32(bytes: &[u8]) -> u32 {
    CRC_32.checksum(bytes) as u32
}

/// A CRC of up to 64 bits that takes each byte's lowest bit first, and starts and ends by inverting all bits.
pub(crate) struct ReflectedCrc {
    tables: [[u64; 256]; 8],
    all_bits: u64,
}

impl ReflectedCrc {
    const fn new(polynomial: u64, all_bits: u64) -> Self {
        let mut tables = [[0; 256]; 8];
        let mut index = 0;
        while index < 8 * 256 {
            let (zeros, byte) = (index / 256, index % 256);
            tables[zeros][byte] = if zeros == 0 {
                let (mut crc, mut bit) = (byte as u64, 0);
                while bit < 8 {
                    crc = (crc >> 1) ^ (polynomial * (crc & 1));
                    bit += 1;
                }
                crc
            } else {
                let shorter = tables[zeros - 1][byte];
                (shorter >> 8) ^ tables[0][shorter as u8 as usize]
            };
            index += 1;
        }
        Self { tables, all_bits }
    }

    pub(crate) fn checksum(&self, bytes: &[u8]) -> u64 {
        self.extend(0, bytes)
    }

    /// Given the checksum of some text, returns the checksum of that text followed by `bytes`.
    pub(crate) fn extend(&self, checksum: u64, bytes: &[u8]) -> u64 {
        let (words, rest) = bytes.as_chunks::<8>();
        let mut crc = checksum ^ self.all_bits;
        for word in words {
            let mixed = (crc ^ u64::from_le_bytes(*word)).to_be_bytes();
            crc = self.tables.iter().zip(mixed).fold(0, |crc, (table, byte)| crc ^ table[usize::from(byte)]);
        }
        for byte in rest {
            crc = (crc >> 8) ^ self.tables[0][usize::from(crc as u8 ^ byte)];
        }
        crc ^ self.all_bits
    }
}

/// Keys are short, so CRC-16 takes only four bytes a step.
static CRC_16_TABLES: [[u16; 256]; 4] = {
    let mut tables = [[0; 256]; 4];
    let mut byte = 0;
    while byte < 256 {
        let (mut crc, mut bit) = ((byte as u16) << 8, 0);
        while bit < 32 {
            crc = (crc << 1) ^ (0x1021 * (crc >> 15));
            tables[bit / 8][byte] = crc;
            bit += 1;
        }
        byte += 1;
    }
    tables
};

/// Given the CRC-16/XMODEM of some text, or 0 for none, returns that of the text followed by `bytes`.
#[inline]
pub(crate) fn extend_crc_16(mut crc: u16, bytes: &[u8]) -> u16 {
    let look_up = |zeros: usize, byte: u8| CRC_16_TABLES[zeros][usize::from(byte)];
    let (words, rest) = bytes.as_chunks::<4>();
    for &[first, second, third, fourth] in words {
        let [high, low] = crc.to_be_bytes();
        crc = look_up(3, high ^ first) ^ look_up(2, low ^ second) ^ look_up(1, third) ^ look_up(0, fourth);
    }
    rest.iter().fold(crc, |crc, byte| (crc << 8) ^ look_up(0, (crc >> 8) as u8 ^ byte))
}

#[cfg(test)]
mod tests {
    use crc::Crc;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn checksums_match_the_reference_however_the_text_is_split(head: Vec<u8>, tail: Vec<u8>) {
            let whole = [&head[..], &tail].concat();
            let reference = Crc::<u64>::new(&crc::CRC_64_XZ).checksum(&whole);
            prop_assert_eq!(CRC_64.extend(CRC_64.checksum(&head), &tail), reference);
            prop_assert_eq!(crc_32(&whole), Crc::<u32>::new(&crc::CRC_32_ISO_HDLC).checksum(&whole));
            let reference = Crc::<u16>::new(&crc::CRC_16_XMODEM).checksum(&whole);
            prop_assert_eq!(extend_crc_16(extend_crc_16(0, &head), &tail), reference);
        }
    }
}
