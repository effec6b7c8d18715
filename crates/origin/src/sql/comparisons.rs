//! Recognizes a key that a PostgreSQL statement only compares, so that nothing else can see how it is spelled.

use std::ops::Range;

use super::{
    is_identifier_char,
    text::{PieceKind, pieces},
};

/// `AND` can precede a whole key only as a part of `BETWEEN`, because this is never asked about a Boolean.
const COMPARISONS: [&str; 9] = ["=", "<>", "!=", "<", "<=", ">", ">=", "between", "and"];

const OPERATOR_CHARS: &str = "+-*/<>=~!@#%^&|?:";

/// A statement in which each `$1` is a whole operand of a comparison, with one cast at most.
pub(crate) struct ComparedKey {
    /// How often the statement has `$1`.
    pub(crate) uses: usize,
    /// The statement without those casts, if it has any. The server then gives `$1` the type of the other operand.
    pub(crate) uncast: Option<String>,
}

impl ComparedKey {
    pub(crate) fn of(sql: &str) -> Option<Self> {
        let places = word_places(sql);
        let lower_case = sql.to_ascii_lowercase();
        let words = Vec::from_iter(places.iter().map(|place| &lower_case[place.clone()]));
        let mut uses = 0;
        let mut uncast = String::new();
        let mut copied = 0;
        for at in (0..words.len()).filter(|at| words[*at] == "$1") {
            let operand = with_cast(&words, at);
            if !is_compared(words[..operand.start].last().copied(), words.get(operand.end).copied()) {
                return None;
            }
            uses += 1;
            uncast += sql.get(copied..places[operand.start].start)?;
            uncast += "$1";
            copied = places[operand.end - 1].end;
        }
        uncast += &sql[copied..];
        Some(Self { uses, uncast: (uncast != sql).then_some(uncast) })
    }
}

/// Returns the places of the words, operators and other signs.
fn word_places(sql: &str) -> Vec<Range<usize>> {
    let is_operator = |place: &Range<usize>| sql[place.clone()].starts_with(|char| OPERATOR_CHARS.contains(char));
    let mut places = Vec::<Range<usize>>::new();
    for (_, place) in pieces(sql).filter(|(kind, _)| *kind != PieceKind::Blank) {
        match places.last_mut() {
            Some(last) if last.end == place.start && is_operator(last) && is_operator(&place) => last.end = place.end,
            _ => places.push(place),
        }
    }
    places
}

/// Returns the words of the parameter at `at` and of its cast.
fn with_cast(words: &[&str], at: usize) -> Range<usize> {
    match (&words[..at], &words[at + 1..]) {
        (_, ["::", rest @ ..]) => at..at + 2 + type_len(rest),
        ([.., "cast", "("], ["as", rest @ ..]) if rest.get(type_len(rest)) == Some(&")") => {
            at - 2..at + 3 + type_len(rest)
        }
        _ => at..at + 1,
    }
}

/// Returns the number of words in the type with which `words` start, such as `public.citext` or `numeric(8, 2)`.
fn type_len(words: &[&str]) -> usize {
    match words {
        [_, ".", rest @ ..] => 2 + type_len(rest),
        [_, "(", _, ",", _, ")", ..] => 6,
        [_, "(", _, ")", ..] => 4,
        [_, ..] => 1,
        [] => 0,
    }
}

/// Returns whether what stands between these words is a whole operand of a comparison.
fn is_compared(before: Option<&str>, after: Option<&str>) -> bool {
    let is_comparison = |word: Option<&str>| word.is_some_and(|word| COMPARISONS.contains(&word));
    let is_boundary = |word: Option<&str>, signs: &[&str]| {
        word.is_none_or(|word| word.chars().all(is_identifier_char) || signs.contains(&word))
    };
    let is_right_operand = is_comparison(before) && is_boundary(after, &[")", ",", ";"]);
    let is_left_operand = is_comparison(after) && after != Some("and") && is_boundary(before, &["(", ","]);
    is_right_operand || is_left_operand
}
