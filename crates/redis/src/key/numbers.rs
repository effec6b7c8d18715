//! The arithmetic of counters, which strings and hashes share.

use crate::wire::Result;

pub(super) fn float(text: &[u8]) -> Result<f64> {
    let number = str::from_utf8(text).ok().and_then(|text| text.parse::<f64>().ok());
    number.filter(|number| !number.is_nan()).ok_or_else(|| "ERR value is not a valid float".into())
}

pub(super) fn add(old: i64, by: i64) -> Result<i64> {
    old.checked_add(by).ok_or_else(|| "ERR increment or decrement would overflow".into())
}

pub(super) fn add_floats(old: f64, by: f64) -> Result<String> {
    // Adding zero turns -0 into 0.
    let sum = old + by + 0.0;
    if sum.is_finite() { Ok(sum.to_string()) } else { Err("ERR increment would produce NaN or Infinity".into()) }
}
