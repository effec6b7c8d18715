//! Parses human-readable durations and rejects ambiguous units.

use std::time::Duration;

/// The error from parsing a duration.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum DurationError {
    /// The unit is ambiguous. The message lists the alternatives.
    Ambiguous(&'static str),
    /// The text is not a duration.
    Invalid,
}

/// Parses a duration such as `250ms`, `5m` or `1h 30m`, ignoring case.
///
/// Rejects `M`, which some programs read as months although users usually mean minutes.
pub(crate) fn parse_duration(text: &str) -> Result<Duration, DurationError> {
    let mut words = text.split(|ch: char| !ch.is_alphabetic());
    if words.any(|word| word == "M") {
        return Err(DurationError::Ambiguous(
            "\"M\" may be minutes or months: write \"5m\" for minutes, \"5months\" for months",
        ));
    }
    // Accept the Greek letter mu in place of the identical-looking micro sign.
    let text = text.to_lowercase().replace('\u{3bc}', "\u{b5}");
    humantime::parse_duration(&text).map_err(|_| DurationError::Invalid)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn capital_m_is_rejected_with_advice() {
        for text in ["5M", "1h 5M", "5 M", "5M30s", "PT5M"] {
            let Err(DurationError::Ambiguous(message)) = parse_duration(text) else {
                panic!("{text} should be rejected")
            };
            assert!(message.contains("write \"5m\" for minutes"), "{message}");
        }
    }

    #[test]
    fn other_units_may_be_written_in_capitals() {
        let seconds =
            [("5m", 300), ("30S", 30), ("1H 30m", 5_400), ("2D", 172_800), ("1Min", 60), ("2Months", 5_260_032)];
        for (text, seconds) in seconds {
            assert_eq!(parse_duration(text), Ok(Duration::from_secs(seconds)), "{text}");
        }
        for (text, micros) in [("250MS", 250_000), ("250Ms", 250_000), ("5\u{b5}s", 5), ("5\u{3bc}s", 5), ("0", 0)] {
            assert_eq!(parse_duration(text), Ok(Duration::from_micros(micros)), "{text}");
        }
        for text in ["", "5", "soon", "5 apples", "-5s", "5,5s"] {
            assert_eq!(parse_duration(text), Err(DurationError::Invalid), "{text}");
        }
    }
}
