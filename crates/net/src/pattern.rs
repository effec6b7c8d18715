//! [`StarPattern`]: a name in which `*` stands for any text, as in the settings that list cookies.

/// One pattern, as the pieces around its stars.
#[derive(Clone, PartialEq, Debug)]
pub struct StarPattern(Vec<Vec<u8>>);

impl StarPattern {
    /// Parses a pattern, which can't fail.
    #[must_use]
    pub fn new(pattern: &str) -> Self {
        Self(pattern.split('*').map(Vec::from).collect())
    }

    /// Returns the pattern with `change` applied to the text around its stars.
    #[must_use]
    pub fn map_pieces(&self, change: impl Fn(&[u8]) -> Vec<u8>) -> Self {
        Self(self.0.iter().map(|piece| change(piece)).collect())
    }

    /// Returns the text before the first star and after the last.
    #[must_use]
    pub fn ends(&self) -> (&[u8], &[u8]) {
        (&self.0[0], &self.0[self.0.len() - 1])
    }

    /// Returns whether the pattern matches the whole `name`.
    #[inline]
    #[must_use]
    pub fn matches(&self, name: &[u8]) -> bool {
        self.matches_with(name, |text, piece| text == piece)
    }

    /// Like [`matches`](Self::matches), ignoring the case of ASCII letters.
    #[inline]
    #[must_use]
    pub fn matches_in_any_case(&self, name: &[u8]) -> bool {
        self.matches_with(name, <[u8]>::eq_ignore_ascii_case)
    }

    /// Returns the pattern as it was written.
    #[must_use]
    pub fn text(&self) -> Vec<u8> {
        self.0.join(&b'*')
    }

    #[inline]
    fn matches_with(&self, name: &[u8], is_equal: impl Fn(&[u8], &[u8]) -> bool) -> bool {
        let [first, inner @ .., last] = &*self.0 else { return is_equal(name, &self.0[0]) };
        let Some(middle_len) = name.len().checked_sub(first.len() + last.len()) else { return false };
        let (start, rest) = name.split_at(first.len());
        let (mut middle, end) = rest.split_at(middle_len);
        if !is_equal(start, first) || !is_equal(end, last) {
            return false;
        }
        for piece in inner.iter().filter(|piece| !piece.is_empty()) {
            let Some(at) = middle.windows(piece.len()).position(|window| is_equal(window, piece)) else { return false };
            middle = &middle[at + piece.len()..];
        }
        true
    }
}
