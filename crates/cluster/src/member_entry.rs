//! Parses the `NAME=ADDRESS` entries of a member list.

use larder_core::{Error, ErrorKind, Member};

/// Parses a member from `NAME=ADDRESS`, such as `a=127.0.0.1:5274` or `a=http://10.0.0.1:8080`.
///
/// The address is not normalized, because golang/groupcache hashes its exact bytes to build the ring. The
/// [`Transport`](larder_core::Transport) validates the address format.
///
/// # Errors
///
/// Returns [`ErrorKind::Invalid`] if the `=`, the name or the address is missing, or if the entry contains white space
/// or control characters.
///
/// # Examples
///
/// ```
/// let member = larder_cluster::parse_member("a=http://10.0.0.1:8080")?;
/// assert_eq!((&*member.name, &*member.address), ("a", "http://10.0.0.1:8080"));
///
/// let error = larder_cluster::parse_member("10.0.0.1:8080").unwrap_err();
/// assert!(error.message().contains(r#"expected NAME=ADDRESS, such as "a=127.0.0.1:5274""#));
/// # Ok::<(), larder_core::Error>(())
/// ```
pub fn parse_member(entry: &str) -> Result<Member, Error> {
    let invalid = |problem: &str| {
        let message =
            format!("{entry:?} is not a valid member, {problem}: expected NAME=ADDRESS, such as \"a=127.0.0.1:5274\"");
        Error::new(ErrorKind::Invalid, message)
    };
    let (name, address) = entry.split_once('=').ok_or_else(|| invalid("it has no \"=\""))?;
    if name.is_empty() {
        return Err(invalid("it has no name"));
    }
    if address.is_empty() {
        return Err(invalid("it has no address"));
    }
    if entry.contains(|letter: char| letter.is_whitespace() || letter.is_control()) {
        return Err(invalid("it contains white space or control characters"));
    }
    Ok(Member::new(name, address))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn error_names_the_problem_and_the_expected_format() {
        for (entry, problem) in [
            ("", "no \"=\""),
            ("127.0.0.1:5274", "no \"=\""),
            ("=127.0.0.1:5274", "no name"),
            ("a=", "no address"),
            ("=", "no name"),
            ("a = 127.0.0.1:5274", "white space"),
            ("a=127.0.0.1:5274\n", "white space"),
            ("a\0=127.0.0.1:5274", "control"),
        ] {
            let error = parse_member(entry).unwrap_err();
            assert!(error.is_invalid() && error.message().contains(problem), "{entry:?}: {error}");
            assert!(error.message().contains(&format!("{entry:?}")) && error.message().contains("NAME=ADDRESS"));
        }
    }

    proptest! {
        #[test]
        fn name_and_address_round_trip_exactly(name in "[^=\\s\\pC]{1,80}", address in "[^\\s\\pC]{1,80}") {
            let member = parse_member(&format!("{name}={address}")).unwrap();
            prop_assert_eq!(member, Member::new(name, address));
        }

        #[test]
        fn arbitrary_input_round_trips_or_is_rejected(entry in any::<String>()) {
            if let Ok(member) = parse_member(&entry) {
                prop_assert_eq!(format!("{}={}", member.name, member.address), entry);
            }
        }
    }
}
