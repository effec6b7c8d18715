//! Bearer tokens (RFC 6750): what each permits, and the table in which a request's token is looked up.
//!
//! A node keeps only a token's SHA-256. A fast hash is enough, because tokens are random and not passwords.

use std::{collections::HashSet, fmt, net::SocketAddr, sync::Arc};

use aws_lc_rs::digest::{SHA256, digest};
use http::{HeaderMap, header::AUTHORIZATION};
use larder_core::{Error, ErrorKind, check_group_name, stats::Striped};
use subtle::{ConditionallySelectable, ConstantTimeEq};

use super::{
    invalid,
    refusals::{RefusalLog, RefusalReason},
};
use crate::security::Permission;

/// The most tokens of a node. A request is compared with all of them, and each is a label in the metrics.
pub const TOKENS_MAX: usize = 256;

/// The longest name of a token, in bytes.
const NAME_LEN_MAX: usize = 64;

/// A SHA-256, in words so that a comparison takes four steps.
type TokenDigest = [u64; 4];

/// A client's token and its permissions. It holds only a hash of the secret.
///
/// ```
/// use larder_peer::security::{Permission, Token};
///
/// let token = Token::new("web", "a long random secret").may([Permission::Read]).groups(["users", "thumbs-*"]);
/// assert!(!format!("{token:?}").contains("secret"));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Token {
    name: Arc<str>,
    digest: TokenDigest,
    may: Vec<Permission>,
    /// `None` stands for all groups.
    groups: Option<Vec<String>>,
}

impl Token {
    /// Creates a token without permissions. `name` stands for it in logs and metrics.
    pub fn new(name: impl Into<Arc<str>>, secret: impl AsRef<[u8]>) -> Self {
        Self { name: name.into(), digest: hash(secret.as_ref()), may: Vec::new(), groups: None }
    }

    /// Like [`new`](Self::new), given the SHA-256 of the secret.
    pub fn from_sha256(name: impl Into<Arc<str>>, sha256: [u8; 32]) -> Self {
        Self { name: name.into(), digest: to_words(&sha256), may: Vec::new(), groups: None }
    }

    /// Adds permissions.
    #[must_use]
    pub fn may(mut self, permissions: impl IntoIterator<Item = Permission>) -> Self {
        self.may.extend(permissions);
        self
    }

    /// Limits reading and writing to these groups. A `*` at the end of a name matches any rest.
    #[must_use]
    pub fn groups(self, groups: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { groups: Some(groups.into_iter().map(Into::into).collect()), ..self }
    }

    /// Returns whether `text` can be a token's name: 1 to 64 letters, digits, `.`, `_` and `-`.
    #[must_use]
    pub fn is_valid_name(text: &str) -> bool {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || b"._-".contains(&byte);
        (1..=NAME_LEN_MAX).contains(&text.len()) && text.bytes().all(is_allowed)
    }

    /// Checks that `tokens` can be used together.
    ///
    /// # Errors
    ///
    /// [`ErrorKind::Invalid`] if there are too many, one is malformed, or two share a name or a secret.
    pub fn check_all(tokens: &[Self]) -> Result<(), Error> {
        if tokens.len() > TOKENS_MAX {
            return Err(invalid(format!("a node takes at most {TOKENS_MAX} tokens")));
        }
        let (mut names, mut digests) = (HashSet::new(), HashSet::new());
        for Self { name, digest, groups, .. } in tokens {
            // An invalid name is not quoted, because it may be a secret in the wrong place.
            let mistake = if !Self::is_valid_name(name) {
                format!("a token's name has 1 to {NAME_LEN_MAX} letters, digits, \".\", \"_\" and \"-\"")
            } else if !names.insert(name) {
                format!("two tokens are named {name:?}: rename one")
            } else if !digests.insert(digest) {
                format!("the token {name:?} has the same secret as an earlier one: give each its own")
            } else if *digest == hash(b"") {
                format!("the token {name:?} is empty: generate one with `head -c 32 /dev/urandom | base64`")
            } else if let Some(pattern) = groups.iter().flatten().find(|pattern| !is_group_pattern(pattern)) {
                format!("{pattern:?} in the token {name:?} is not a group's name, or the start of one followed by *")
            } else {
                continue;
            };
            return Err(invalid(mistake));
        }
        Ok(())
    }
}

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, may, groups, .. } = self;
        f.debug_struct("Token").field("name", name).field("may", may).field("groups", groups).finish_non_exhaustive()
    }
}

/// Returns whether `text` is a group's name, the start of one followed by `*`, or `*` alone.
#[must_use]
pub fn is_group_pattern(text: &str) -> bool {
    text == "*" || check_group_name(text.strip_suffix('*').unwrap_or(text)).is_ok()
}

fn hash(secret: &[u8]) -> TokenDigest {
    to_words(digest(&SHA256, secret).as_ref())
}

fn to_words(sha256: &[u8]) -> TokenDigest {
    std::array::from_fn(|index| u64::from_le_bytes(sha256.as_chunks().0[index]))
}

/// Returns the request's bearer token. Other schemes, such as a proxy's `Basic`, count as no token.
pub(super) fn presented(headers: &HeaderMap) -> Option<&[u8]> {
    let (scheme, secret) = headers.get(AUTHORIZATION)?.as_bytes().split_at_checked("Bearer ".len())?;
    scheme.eq_ignore_ascii_case(b"Bearer ").then(|| secret.trim_ascii())
}

/// The tokens that a node accepts. It is replaced as a whole.
pub(super) struct TokenTable {
    digests: Vec<TokenDigest>,
    tokens: Vec<Arc<KnownToken>>,
    pub(super) has_open_metrics: bool,
}

struct KnownToken {
    token: Token,
    requests: Arc<Striped>,
    refusals: Arc<RefusalLog>,
}

impl TokenTable {
    /// Creates a table. Tokens that `old` has under the same name keep their counts.
    pub(super) fn new(
        tokens: Vec<Token>,
        has_open_metrics: bool,
        refusals: &Arc<RefusalLog>,
        old: Option<&Self>,
    ) -> Result<Self, Error> {
        Token::check_all(&tokens)?;
        let know = |token: Token| {
            let old = old.and_then(|old| old.tokens.iter().find(|old| old.token.name == token.name));
            let requests = old.map(|old| old.requests.clone()).unwrap_or_default();
            Arc::new(KnownToken { token, requests, refusals: refusals.clone() })
        };
        let digests = tokens.iter().map(|token| token.digest).collect();
        Ok(Self { digests, tokens: tokens.into_iter().map(know).collect(), has_open_metrics })
    }

    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.tokens.is_empty()
    }

    /// Looks up a secret, in a time that depends neither on which token matches nor on how nearly one does.
    pub(super) fn find(&self, secret: &[u8], address: Option<SocketAddr>) -> Option<TokenHolder> {
        let (presented, mut found) = (hash(secret), u32::MAX);
        for (index, digest) in (0..).zip(&self.digests) {
            let difference = digest.iter().zip(presented).fold(0, |bits, (ours, theirs)| bits | (ours ^ theirs));
            found.conditional_assign(&index, difference.ct_eq(&0));
        }
        let known = self.tokens.get(found as usize)?.clone();
        known.requests.add(1);
        Some(TokenHolder { known, address })
    }

    pub(super) fn counts(&self) -> Vec<(Arc<str>, u64)> {
        self.tokens.iter().map(|known| (known.token.name.clone(), known.requests.sum())).collect()
    }
}

/// A client that has presented a known token.
#[derive(Clone)]
pub(in crate::security) struct TokenHolder {
    known: Arc<KnownToken>,
    address: Option<SocketAddr>,
}

impl TokenHolder {
    pub(in crate::security) fn may(&self, permission: Permission) -> bool {
        self.known.token.may.contains(&permission)
    }

    /// Returns whether the token applies to `group`, or with `None` to every group.
    pub(in crate::security) fn covers(&self, group: Option<&[u8]>) -> bool {
        let matches = |pattern: &String| match (pattern.strip_suffix('*'), group) {
            (Some(start), group) => group.unwrap_or_default().starts_with(start.as_bytes()),
            (None, group) => group == Some(pattern.as_bytes()),
        };
        self.known.token.groups.as_ref().is_none_or(|patterns| patterns.iter().any(matches))
    }

    /// Records a refusal. `why` completes a sentence about the token.
    #[cold]
    pub(in crate::security) fn refuse(&self, why: &str) -> Error {
        let message = format!("the token {:?} {why}", self.known.token.name);
        self.known.refusals.record(RefusalReason::Forbidden, self.address, &message);
        Error::new(ErrorKind::Forbidden, message)
    }
}

impl fmt::Debug for TokenHolder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.known.token.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use larder_core::testing::fuzz::cases;

    use super::*;

    fn table(tokens: Vec<Token>) -> Result<TokenTable, Error> {
        TokenTable::new(tokens, false, &Arc::default(), None)
    }

    #[test]
    fn group_patterns_match_whole_names_or_their_start() {
        let holder = |groups: &[&str]| {
            table(vec![Token::new("t", "s").groups(groups.iter().copied())]).unwrap().find(b"s", None).unwrap()
        };
        let limited = holder(&["users", "thumbs-*"]);
        for (group, is_covered) in [("users", true), ("users2", false), ("thumbs-big", true), ("thumbs", false)] {
            assert_eq!(limited.covers(Some(group.as_bytes())), is_covered, "{group}");
        }
        assert!(!limited.covers(None) && !holder(&[]).covers(Some(b"users")));
        assert!(holder(&["*"]).covers(None));
    }

    #[test]
    fn ambiguous_or_empty_tokens_are_rejected() {
        for (tokens, expected) in [
            (vec![Token::new("a", "1"), Token::new("a", "2")], "two tokens are named"),
            (vec![Token::new("a", "1"), Token::new("b", "1")], "the same secret"),
            (vec![Token::new("a", "")], "is empty"),
            (vec![Token::new("a\n", "1")], "a token's name"),
            (vec![Token::new("a", "1").groups(["*-big"])], "is not a group's name"),
        ] {
            let error = table(tokens).err().unwrap();
            assert!(error.message().contains(expected), "{error}");
        }
    }

    #[test]
    fn fuzz_authorization() {
        let table = table(vec![Token::new("1", "one"), Token::new("2", "two")]).unwrap();
        for case in cases(&["Bearer one", "bearer  two ", "Basic one", "Bearer ONE", "Bearer "], 5_000) {
            let Ok(value) = HeaderValue::from_bytes(&case.bytes) else { continue };
            let headers = HeaderMap::from_iter([(AUTHORIZATION, value)]);
            let found = presented(&headers).and_then(|secret| table.find(secret, None));
            let text = String::from_utf8_lossy(&case.bytes);
            let secret = text.split_once(' ').filter(|(scheme, _)| scheme.eq_ignore_ascii_case("bearer"));
            let expected = match secret.map(|(_, secret)| secret.trim_ascii()) {
                Some("one") => Some("1"),
                Some("two") => Some("2"),
                _ => None,
            };
            assert_eq!(found.as_ref().map(|holder| &*holder.known.token.name), expected);
        }
    }
}
