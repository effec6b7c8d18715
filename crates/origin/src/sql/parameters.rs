//! Finds out what a statement does with each part of a key. Loads use the statement as it was written.

use super::{
    is_identifier_char,
    shape::{as_strs, tokenize},
    text::{PieceKind, pieces},
};

/// Replaces each parameter such as `$2` or `?2` with the text for its number.
pub(crate) fn replace_parameters(sql: &str, replacement: impl Fn(usize) -> String) -> String {
    let (mut replaced, mut copied) = (String::new(), 0);
    for (at, _) in sql.match_indices(['$', '?']) {
        let digits = sql[at + 1..].bytes().take_while(u8::is_ascii_digit).count();
        let is_in_name = sql[at..].starts_with('$') && sql[..at].ends_with(is_identifier_char);
        if let Ok(number) = sql[at + 1..][..digits].parse()
            && !is_in_name
        {
            replaced += &sql[copied..at];
            replaced += &replacement(number);
            copied = at + 1 + digits;
        }
    }
    replaced + &sql[copied..]
}

/// Returns the statement as it would read if the key had only the part at `place`.
pub(crate) fn focus_on_part(sql: &str, place: usize) -> String {
    replace_parameters(sql, |number| if number == place + 1 { "$1" } else { "NULL" }.to_owned())
}

/// Returns whether a statement has a parameter such as `$3` outside its comments and quotes.
pub(crate) fn uses_parameter(sql: &str, parameter: &str) -> bool {
    tokenize(sql).iter().any(|word| word == parameter)
}

/// Returns whether a statement has a parameter. `signs` are the characters with which one can begin in its database.
pub(crate) fn has_parameter(sql: &str, signs: &[char]) -> bool {
    pieces(sql).any(|(kind, place)| kind == PieceKind::Code && sql[place].starts_with(signs))
}

/// Returns whether `$1` is part of a `LIMIT` or an `OFFSET`.
pub(crate) fn counts_rows(select: &str) -> bool {
    const CLAUSES: [&str; 8] = ["select", "from", "on", "where", "having", "by", "limit", "offset"];
    // The clause of the innermost query is last.
    let mut clauses = vec![""];
    as_strs(&tokenize(select)).into_iter().any(|word| {
        let clause = clauses.pop().unwrap_or_default();
        match word {
            "(" => clauses.extend([clause, clause]),
            ")" => {}
            _ => clauses.push(if CLAUSES.contains(&word) { word } else { clause }),
        }
        word == "$1" && matches!(clause, "limit" | "offset")
    })
}

/// Returns whether `$1` is cast to an integer.
#[cfg(feature = "sqlite")]
pub(crate) fn is_cast_to_integer(select: &str) -> bool {
    as_strs(&tokenize(select)).windows(3).any(|words| matches!(words, ["$1", "as", "int" | "integer"]))
}

/// Returns whether a bare `$1` is compared with something other than a column, from which SQLite would take its type.
#[cfg(feature = "sqlite")]
pub(crate) fn is_compared_with_expression(select: &str) -> bool {
    let words = tokenize(select);
    let words = as_strs(&words);
    let is_sign = |word: &&&str| ["=", "<", ">", "!", "between", "in", "is"].contains(*word);
    let is_word = |word: &str| word.chars().all(is_identifier_char);
    let is_column =
        |word: &str| is_word(word) && !words.windows(2).any(|pair| pair == ["as", word] || pair == [")", word]);
    let ends_operand = |word: Option<&&str>| word.is_none_or(|word| is_word(word) || *word == ")");
    let begins_operand = |word: Option<&&str>| word.is_some_and(|word| is_word(word) || *word == "(");
    (0..words.len()).filter(|at| words[*at] == "$1").any(|at| {
        let (before, after) = match (&words[..at], &words[at + 1..]) {
            (before @ [.., "between", _, "and"], after) => (&before[..at - 2], after),
            ([before @ .., "("], after) if before.ends_with(&["in"]) => (before, &after[..0]),
            both => both,
        };
        let (signs_before, signs_after) =
            (before.iter().rev().take_while(is_sign).count(), after.iter().take_while(is_sign).count());
        match (&before[..before.len() - signs_before], &after[signs_after..]) {
            ([earlier @ .., operand], _) if signs_before > 0 && ends_operand(after.first()) => {
                !(is_column(operand) && begins_operand(earlier.last()))
            }
            (_, [operand, later @ ..]) if signs_after > 0 && begins_operand(before.last()) => {
                !(is_column(operand) && ends_operand(later.first()))
            }
            _ => false,
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_of_a_subquery_ends_with_it() {
        assert!(counts_rows("SELECT a FROM t LIMIT (SELECT n FROM u) OFFSET 20 * ($1 - 1)"));
        assert!(!counts_rows("SELECT a FROM t WHERE b = (SELECT b FROM t LIMIT 1) AND c = $1"));
    }

    #[cfg(feature = "sqlite")]
    #[test]
    fn only_a_column_gives_a_part_its_type() {
        let is_untyped =
            |it| is_compared_with_expression(&format!("SELECT sum(a) AS total, avg(a) mean FROM t WHERE {it} LIMIT 1"));
        for condition in [
            "a - b <= $1",
            "$1 = count(*)",
            "total > $1",
            "abs(a) BETWEEN 1 AND $1",
            "$1 < a + 1",
            "a - b IN ($1)",
            "mean IS $1",
        ] {
            assert!(is_untyped(condition), "{condition}");
        }
        for condition in [
            "t.a >= $1",
            "($1 <> a)",
            "a IN ($1, NULL)",
            "a BETWEEN NULL AND $1",
            "a - b < $1 + 0",
            "a - b < CAST($1 AS INT)",
        ] {
            assert!(!is_untyped(condition), "{condition}");
        }
    }

    #[test]
    fn focus_leaves_one_parameter() {
        let sql = "SELECT a$1, $$x$$ FROM t WHERE a=$1 AND b = ?2 AND c ? 'k' LIMIT $12";
        assert_eq!(focus_on_part(sql, 1), "SELECT a$1, $$x$$ FROM t WHERE a=NULL AND b = $1 AND c ? 'k' LIMIT NULL");
    }
}
