//! Reads the validity period of a certificate (RFC 5280, section 4.1), which webpki checks but does not reveal.
//!
//! This parser reads only the node's own files, and its results are used for messages and a metric.

use larder_net::der::{take_sequence, take_value};

const VERSION: u8 = 0xa0;
const UTC_TIME: u8 = 0x17;
const GENERALIZED_TIME: u8 = 0x18;

/// When a certificate is valid, in seconds since the Unix epoch, and the encoded names that link it to its issuer.
pub(super) struct Validity<'a> {
    pub(super) issuer: &'a [u8],
    pub(super) subject: &'a [u8],
    pub(super) not_before: i64,
    pub(super) not_after: i64,
}

impl<'a> Validity<'a> {
    pub(super) fn parse(mut der: &'a [u8]) -> Option<Self> {
        let mut certificate = take_sequence(&mut der)?;
        let mut fields = take_sequence(&mut certificate)?;
        if fields.first() == Some(&VERSION) {
            take_value(&mut fields)?;
        }
        let (_serial, _algorithm) = (take_value(&mut fields)?, take_sequence(&mut fields)?);
        let (issuer, mut period) = (take_sequence(&mut fields)?, take_sequence(&mut fields)?);
        let (not_before, not_after) = (take_time(&mut period)?, take_time(&mut period)?);
        Some(Self { issuer, subject: take_sequence(&mut fields)?, not_before, not_after })
    }
}

/// Reads `YYMMDDhhmmssZ` or `YYYYMMDDhhmmssZ`.
fn take_time(input: &mut &[u8]) -> Option<i64> {
    let (tag, text) = take_value(input)?;
    let digits =
        text.strip_suffix(b"Z").filter(|digits| digits.len() % 2 == 0 && digits.iter().all(u8::is_ascii_digit))?;
    let pairs: Vec<i64> = digits.chunks(2).map(|pair| i64::from((pair[0] - b'0') * 10 + pair[1] - b'0')).collect();
    let (year, rest) = match (tag, &pairs[..]) {
        (UTC_TIME, [year, rest @ ..]) => (year + if *year < 50 { 2000 } else { 1900 }, rest),
        (GENERALIZED_TIME, [century, year, rest @ ..]) => (century * 100 + year, rest),
        _ => return None,
    };
    let &[month, day, hour, minute, second] = rest else { return None };
    // Count years from March, so that a leap day is the last day of its year.
    let (year, month) = if month > 2 { (year, month - 3) } else { (year - 1, month + 9) };
    let days = year * 365 + year / 4 - year / 100 + year / 400 + (153 * month + 2) / 5 + day - 719_469;
    Some(((days * 24 + hour) * 60 + minute) * 60 + second)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use proptest::prelude::*;
    use rcgen::{CertificateParams, KeyPair, date_time_ymd};

    use super::*;

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn period_is_read_and_damage_never_panics(start in 0_u32.., days in 0_u64..40_000, damage: (usize, u8)) {
            let mut params = CertificateParams::default();
            params.not_before = date_time_ymd(1970, 1, 1) + Duration::from_secs(start.into());
            params.not_after = params.not_before + Duration::from_secs(days * 86_400);
            let mut der = params.self_signed(&KeyPair::generate().unwrap()).unwrap().der().to_vec();
            let Validity { not_before, not_after, issuer, subject } = Validity::parse(&der).unwrap();
            prop_assert_eq!((not_before, not_after), (start.into(), params.not_after.unix_timestamp()));
            prop_assert_eq!(issuer, subject);
            prop_assert!((0..der.len()).all(|len| Validity::parse(&der[..len]).is_none()));
            der[damage.0 % 120] = damage.1;
            Validity::parse(&der);
        }
    }
}
