//! Walks an error's chain of sources, and explains the failures of TLS.

use std::{error::Error, io, iter};

/// Completes a sentence about a certificate whose chain the TLS provider can't verify.
pub const UNSUPPORTED_SIGNATURE: &str = "has an unsupported signature (by an Ed448 CA, or with SHA-1): \
    have an RSA, P-256, P-384 or P-521 CA sign it with SHA-256, SHA-384 or SHA-512";

/// Formats an error and all its sources on one line.
pub fn format_error_chain(error: &dyn Error) -> String {
    chain(error).map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Returns the innermost error, such as "Connection refused", which is usually the most specific.
pub fn root_cause(error: &dyn Error) -> &dyn Error {
    chain(error).last().unwrap_or(error)
}

/// Returns the outermost error of type `E`.
pub fn find_source<'a, E: Error + 'static>(error: &'a (dyn Error + 'static)) -> Option<&'a E> {
    // The `source` of an I/O error skips the error that it wraps.
    chain(error)
        .find_map(|cause| cause.downcast_ref().or_else(|| find_source(cause.downcast_ref::<io::Error>()?.get_ref()?)))
}

/// Returns the cause and the cure if `error` is about a certificate. `ca` and `cert` name the client's settings.
///
/// It goes by the words of rustls, because some clients keep only the text of an error.
pub fn certificate_advice(error: &dyn Error, ca: &str, cert: &str) -> Option<String> {
    let text = root_cause(error).to_string();
    let has = |words: &[&str]| words.iter().any(|word| text.contains(word));
    let Some((_, defect)) = text.split_once("invalid peer certificate: ") else {
        let is_refused = has(&["alert: Certificate", "alert: BadCertificate", "alert: UnknownCA"]);
        return is_refused.then(|| format!("it demands a valid client certificate: check {cert}"));
    };
    Some(if has(&["not valid for name", "NotValidForName"]) {
        format!("{}: use a host that it bears, or issue it anew", defect.replace(char::is_control, " "))
    } else if has(&["UnknownIssuer", "BadSignature"]) {
        format!("its certificate is not trusted: set the PEM file of its CA in {ca}")
    } else if has(&["UnsupportedSignatureAlgorithm"]) {
        format!("its certificate {UNSUPPORTED_SIGNATURE}")
    } else if has(&["CaUsedAsEndEntity"]) {
        format!("its certificate is a CA certificate that is not trusted: set that very file in {ca}")
    } else if has(&["expired", "Expired", "not valid yet", "NotValidYet"]) {
        "its certificate has expired or is not valid yet: renew it, or check the clocks".to_owned()
    } else {
        format!("its certificate is not acceptable ({defect}): issue it anew, or check {ca}")
    })
}

fn chain<'a, 'e>(error: &'a (dyn Error + 'e)) -> impl Iterator<Item = &'a (dyn Error + 'e)> {
    iter::successors(Some(error), |&cause| Some(cause.source()? as _))
}

#[cfg(test)]
mod tests {
    use std::{ffi::CString, str::Utf8Error};

    use super::*;

    #[cfg(feature = "tls")]
    #[test]
    fn advice_follows_the_words_of_rustls() {
        use rustls::{AlertDescription, CertificateError as Defect, Error::AlertReceived, pki_types::UnixTime};

        let (time, expected) = (UnixTime::now(), "a".try_into().unwrap());
        let unsupported = Defect::UnsupportedSignatureAlgorithmForPublicKeyContext {
            signature_algorithm_id: Vec::new(),
            public_key_algorithm_id: Vec::new(),
        };
        for (error, cure) in [
            (Defect::UnknownIssuer.into(), "its CA in CA"),
            (Defect::ExpiredContext { time, not_after: time }.into(), "renew"),
            (Defect::NotValidForNameContext { expected, presented: vec!["b".into()] }.into(), "for b: use a host"),
            (unsupported.into(), "CA sign it with SHA-256"),
            (AlertReceived(AlertDescription::CertificateRequired), "check CERT"),
        ] {
            let advice = certificate_advice(&io::Error::other::<rustls::Error>(error), "CA", "CERT").unwrap();
            assert!(advice.contains(cure), "{advice}");
        }
        assert_eq!(certificate_advice(&io::Error::from(io::ErrorKind::ConnectionRefused), "CA", "CERT"), None);
    }

    #[test]
    fn causes_are_found_through_io_errors_and_named_once() {
        let outer = CString::new([0xff]).unwrap().into_string().unwrap_err();
        let (inner, error) = (outer.utf8_error(), io::Error::other(io::Error::other(outer.clone())));
        assert_eq!(format_error_chain(&error), format!("{outer}: {inner}"));
        assert_eq!(root_cause(&error).to_string(), inner.to_string());
        assert_eq!((find_source(&error), find_source(&error)), (Some(&outer), Some(&inner)));
        assert_eq!(find_source::<Utf8Error>(&io::Error::other("other")), None);
    }
}
