//! Walks an error's chain of sources.

use std::{error::Error, io, iter};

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

fn chain<'a, 'e>(error: &'a (dyn Error + 'e)) -> impl Iterator<Item = &'a (dyn Error + 'e)> {
    iter::successors(Some(error), |&cause| Some(cause.source()? as _))
}

#[cfg(test)]
mod tests {
    use std::{ffi::CString, str::Utf8Error};

    use super::*;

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
