//! Recognizes simple SQL statements whose effect can be inferred from their text.
//!
//! This is not a full parser. A statement that it does not recognize is assumed to be able to do anything.

use larder_core::Change;

use super::text::{PieceKind, first_piece, without_comments};

/// Functions with which a `select` returns a row even if the table has none.
const AGGREGATES: [&str; 9] = ["count", "sum", "min", "max", "avg", "total", "every", "bool_or", "bool_and"];

/// Casts that keep a value, or change it only in ways that [`may_be_equal`] allows for.
const PLAIN_CASTS: [&str; 5] = ["::text", "::varchar", "::bytea", "::json", "::jsonb"];

/// The beginnings of casts that turn several keys into one.
const CONVERTING_CASTS: [&str; 4] = ["$1::text::", "$1::numeric(", "$1::timestamp(", "$1::timestamptz("];

/// Words with which a condition matches a key in more than one spelling.
const LOOSE_MATCHES: [&str; 12] =
    ["lower", "upper", "trim", "btrim", "ltrim", "rtrim", "unaccent", "like", "ilike", "collate", "date", "datetime"];

/// What it means if a write statement changes no row although `select` finds one.
#[derive(Clone, Copy, Default, Debug)]
pub(crate) struct WriteShape {
    /// The statement is an `UPDATE` or a `DELETE`, and so misses a row that is inserted while it runs.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "SQLite has one writer at a time"))]
    pub(crate) needs_row: bool,
    /// The statement is an `UPDATE` of the one table that `select` reads.
    #[cfg_attr(not(feature = "postgres"), expect(dead_code, reason = "SQLite has no row security"))]
    pub(crate) updates_selected_table: bool,
    /// The statement has no condition that the selected row could fail. For a put, `select` also returns just what the
    /// statement stores.
    is_unconditional: bool,
}

/// The verdict on a write that has changed no row although `select` finds one.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Unchanged {
    /// The row has the value already.
    AsWritten,
    /// Something other than the statement has kept the row from changing.
    Skipped,
    /// The statement may have left the row alone on purpose.
    Unexplained,
}

impl WriteShape {
    pub(crate) fn new(select: &str, write: &str) -> Self {
        let (select, write) = (tokenize(select), tokenize(write));
        let (select, write) = (as_strs(&select), as_strs(&write));
        let needs_row = matches!(write.first(), Some(&("update" | "delete")));
        let (["update", table, rest @ ..]
        | ["delete", "from", table, rest @ ..]
        | ["insert", "into", table, rest @ ..]) = &write[..]
        else {
            return Self::default();
        };
        let is_same_table = selected_table(&select) == Some(*table);
        let reaches_row = match (conditions(&write), conditions(&select)) {
            _ if rest.iter().any(|word| ["select", "from", "using"].contains(word)) => false,
            (Some(own), Some(selected)) if needs_row => own.iter().all(|condition| selected.contains(condition)),
            _ => !write.contains(&"where") && write.windows(2).any(|words| words == ["do", "update"]),
        };
        let is_readable = !write.contains(&"$2") || stores_selected_column(&select, &write);
        Self {
            needs_row,
            updates_selected_table: is_same_table && write[0] == "update",
            is_unconditional: is_same_table && reaches_row && is_readable,
        }
    }

    /// Judges a change by the value that `select` returns after it.
    pub(crate) fn judge(self, change: &Change, stored: &[u8]) -> Unchanged {
        match change {
            Change::Put(value) if **value == *stored => Unchanged::AsWritten,
            // A trigger may skip a row that would stay the same.
            Change::Put(value) if may_be_equal(value, stored) => Unchanged::Unexplained,
            _ if self.is_unconditional => Unchanged::Skipped,
            _ => Unchanged::Unexplained,
        }
    }

    /// Notes that `select` returns whole rows, which can't be compared with a put's value.
    pub(crate) const fn for_rows(self) -> Self {
        Self { is_unconditional: false, ..self }
    }
}

/// Returns whether a statement calls a procedure.
#[cfg(feature = "postgres")]
pub(crate) fn is_call(sql: &str) -> bool {
    tokenize(sql).first().is_some_and(|word| word == "call")
}

/// Returns the table into which `upsert` inserts, in lower case, if `select` names it too.
#[cfg(feature = "postgres")]
pub(crate) fn inserted_table(select: &str, upsert: &str) -> Option<String> {
    let table = tokenize(upsert).into_iter().skip_while(|word| word != "into").nth(1)?;
    let is_same_table = |word: &String| word.rsplit('.').next() == table.rsplit('.').next();
    tokenize(select).iter().any(is_same_table).then_some(table)
}

/// Returns the table and the column with which a statement compares its key, if that is all it does with it and it
/// uses no other table.
#[cfg(feature = "postgres")]
pub(crate) fn compared_column(sql: &str) -> Option<(String, String)> {
    // The words are in lower case, which a quoted name need not be.
    let has_quoted_capital =
        without_comments(sql).split('"').skip(1).step_by(2).any(|name| name.contains(char::is_uppercase));
    if has_quoted_capital || KeyUse::of(sql) != (KeyUse::Compared { collation: None }) {
        return None;
    }
    let words = tokenize(sql);
    let table = match as_strs(&words)[..] {
        ["delete", "from", table, ref rest @ ..] | ["update", table, ref rest @ ..] => {
            (!rest.iter().any(|word| ["select", "from", "using"].contains(word))).then_some(table)
        }
        ref select => selected_table(select),
    };
    Some((table?.to_owned(), super::find_key_column(sql)?.to_lowercase()))
}

/// Returns whether a column's type could turn `written` into `stored`.
fn may_be_equal(written: &[u8], stored: &[u8]) -> bool {
    let number = |bytes| str::from_utf8(bytes).ok()?.trim().parse().ok().map(f64::to_bits);
    let json = |bytes| serde_json::from_slice::<serde_json::Value>(bytes).ok();
    written.trim_ascii_end().eq_ignore_ascii_case(stored.trim_ascii_end())
        || number(written).is_some_and(|written| Some(written) == number(stored))
        || json(written).is_some_and(|written| Some(written) == json(stored))
}

/// Returns whether `select` returns one column, and `write` sets it to `$2` as it is.
fn stores_selected_column(select: &[&str], write: &[&str]) -> bool {
    let ["select", column, "from", ..] = select else { return false };
    let is_inserted = write.windows(3).any(|words| matches!(words, [",", "$2", "," | ")"]))
        && write.iter().skip_while(|word| **word != "values").filter(|word| **word == "(").count() <= 2;
    let excluded = format!("excluded.{column}");
    let is_value = |word: &str| word == "$2" || is_inserted && word == excluded;
    (0..write.len()).any(|at| match write[at..] {
        ["set" | ",", name, "=", value] | ["set" | ",", name, "=", value, "," | "where", ..] => {
            name == *column && is_value(value)
        }
        _ => false,
    })
}

pub(super) fn calls_aggregate(words: &[&str]) -> bool {
    let is_aggregate = |name: &str| AGGREGATES.contains(&name) || name.contains("agg") || name.contains("group_");
    words.windows(2).any(|words| words[1] == "(" && is_aggregate(words[0]))
}

/// Returns the table, in lower case, that a statement names before the column that it compares with its key.
#[cfg(feature = "sqlite")]
pub(crate) fn qualifying_table(sql: &str) -> Option<String> {
    let words = tokenize_with_tables(sql);
    let words = as_strs(&words);
    let (qualifier, _) = words.windows(3).find_map(|words| match words {
        [column, "=", "$1"] | ["$1", "=", column] => column.rsplit_once('.'),
        _ => None,
    })?;
    (0..words.len()).find_map(|at| match words[at..] {
        ["from" | "join" | ",", table, "as", alias, ..] | ["from" | "join" | ",", table, alias, ..]
            if alias == qualifier =>
        {
            Some(table.to_owned())
        }
        ["from" | "join" | ",", table, ..] if table == qualifier => Some(table.to_owned()),
        _ => None,
    })
}

/// Returns the table of a `select` that reads only one, and returns nothing if it has no matching row.
fn selected_table<'words>(select: &[&'words str]) -> Option<&'words str> {
    if select.iter().filter(|word| **word == "select").count() != 1 || calls_aggregate(select) {
        return None;
    }
    match select[select.iter().position(|word| *word == "from")?..] {
        [_, table, "where", ..] | [_, table, _, "where", ..] | [_, table, "as", _, "where", ..] => Some(table),
        _ => None,
    }
}

/// Returns the conditions of a `WHERE` clause in which all must hold.
fn conditions<'words>(words: &'words [&'words str]) -> Option<Vec<&'words [&'words str]>> {
    let clause = &words[words.iter().position(|word| *word == "where")? + 1..];
    let clause = clause.split(|word| ["order", "limit"].contains(word)).next()?;
    let is_conjunction = !clause.iter().any(|word| ["or", "between", "case"].contains(word));
    is_conjunction.then(|| clause.split(|word| *word == "and").collect())
}

/// How a `select` uses its key.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) enum KeyUse {
    /// It only compares it with a column by `=`, under the column's collation or this one.
    Compared {
        collation: Option<String>,
    },
    /// It only compares the result of `lower` or `upper` of the key, so the case of the key makes no difference.
    Folded,
    /// It converts the key or the column, so that several keys may match one row.
    Converted,
    /// It uses the key once, in some other way.
    Once,
    Repeatedly,
}

impl KeyUse {
    pub(crate) fn of(select: &str) -> Self {
        let words = tokenize(select);
        let words = as_strs(&words);
        let is_once = words.iter().filter(|word| **word == "$1").count() == 1;
        let is_word = |word: &str| word.chars().all(super::is_identifier_char);
        // A name that the statement gives to an expression may hide a column of another type.
        let is_given_at = |at: usize| match words[..=at] {
            // An ORM names each column after itself.
            [.., "select" | ",", column, "as", name] => column != name,
            [.., "as" | ")", _] => true,
            _ => false,
        };
        let is_column = |word: &str| is_word(word) && !(0..words.len()).any(|at| words[at] == word && is_given_at(at));
        let comparison = (0..words.len()).find_map(|at| match &words[at..] {
            ["where" | "and" | "or" | "on" | "(", column, "=", "$1", rest @ ..]
            | ["where" | "and" | "or" | "on" | "(", "$1", "=", column, rest @ ..]
                if is_column(column) =>
            {
                Some(rest)
            }
            _ => None,
        });
        let text = without_comments(select).to_ascii_lowercase();
        let is_converted = CONVERTING_CASTS.iter().any(|cast| text.contains(cast))
            || words.windows(3).any(|words| matches!(words, ["$1", "as", "int" | "integer" | "real" | "numeric"]));
        let is_folded = words.windows(5).any(|words| {
            matches!(words, ["=", "lower" | "upper", "(", "$1", ")"] | ["lower" | "upper", "(", "$1", ")", "="])
        });
        let mut clause = words.iter().skip_while(|word| **word != "where");
        match comparison.filter(|_| is_once) {
            _ if is_converted => Self::Converted,
            _ if is_folded && is_once => Self::Folded,
            Some(["collate", name, ..]) => Self::Compared { collation: Some((*name).to_owned()) },
            Some(rest) if rest.first().is_none_or(|next| *next == ")" || is_word(next)) => {
                Self::Compared { collation: None }
            }
            _ if clause.any(|word| LOOSE_MATCHES.contains(word)) => Self::Converted,
            _ if is_once => Self::Once,
            _ => Self::Repeatedly,
        }
    }
}

pub(super) fn as_strs(words: &[String]) -> Vec<&str> {
    words.iter().map(String::as_str).collect()
}

/// Splits a statement into words in lower case, string constants and signs. Leaves out comments, plain casts, casts of
/// the key, the quotes of names, and the tables before columns other than `excluded`. Parameters are spelled as `$1`.
pub(super) fn tokenize(sql: &str) -> Vec<String> {
    split_words(sql, |table, before| table == "excluded" || ["from", "into", "update"].contains(&before))
}

/// Like [`tokenize`], but a column keeps its table, as in `users.id`.
pub(super) fn tokenize_with_tables(sql: &str) -> Vec<String> {
    split_words(sql, |_, _| true)
}

/// `keeps_qualifier` gets what precedes a dot, and the word before that.
fn split_words(sql: &str, keeps_qualifier: fn(&str, &str) -> bool) -> Vec<String> {
    let (mut words, mut rest) = (Vec::<String>::new(), sql.trim_start());
    while let Some(first) = rest.chars().next()
        && let Some((kind, piece_len)) = first_piece(rest)
    {
        let piece = &rest[..piece_len];
        let name_end =
            |from| rest[from..].find(|char| !super::is_identifier_char(char)).map_or(rest.len(), |at| from + at);
        let (len, word) = match first {
            _ if kind == PieceKind::Blank => (piece_len, None),
            '"' | '`' => (piece_len, Some(piece.trim_matches(first).to_lowercase())),
            _ if kind == PieceKind::Quoted => (piece_len, Some(piece.to_owned())),
            ':' if rest.starts_with("::") => {
                let cast = rest[..name_end(2)].to_lowercase();
                let is_left_out = PLAIN_CASTS.contains(&&*cast) || words.last().is_some_and(|last| last == "$1");
                (name_end(2), (!is_left_out).then_some(cast))
            }
            ';' => (1, None),
            '=' if rest.starts_with("==") => (2, Some("=".to_owned())),
            '$' | '?' | ':' | '@' => {
                let number = &rest[1..name_end(1)];
                (name_end(1), Some(format!("${}", if number.is_empty() && first == '?' { "1" } else { number })))
            }
            _ if super::is_identifier_char(first) => (name_end(0), Some(rest[..name_end(0)].to_lowercase())),
            _ => (1, Some(first.to_string())),
        };
        rest = rest[len..].trim_start();
        let Some(mut word) = word else { continue };
        if words.pop_if(|last| last == ".").is_some() {
            let qualifier = words.pop().unwrap_or_default();
            if keeps_qualifier(&qualifier, words.last().map_or("", String::as_str)) {
                word = format!("{qualifier}.{word}");
            }
        }
        words.push(word);
    }
    words
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_write_without_a_condition_of_its_own_must_change_the_selected_row() {
        let select = "SELECT t.body FROM app.t WHERE t.id = $1 AND tenant = 'a' -- or all\nLIMIT 1;";
        let upsert = "INSERT INTO app.t VALUES ($1, $2) ON CONFLICT (id) DO";
        for (write, expected) in [
            ("UPDATE app.t SET seen = now(), \"body\" = $2::text WHERE id = $1", true),
            ("DELETE FROM app.t WHERE tenant = 'a' AND id = $1", true),
            (&format!("{upsert} UPDATE SET body = excluded.body"), true),
            (&format!("{upsert} UPDATE SET body = excluded.body WHERE t.open"), false),
            (&format!("{upsert} NOTHING"), false),
            ("UPDATE app.t SET body = lower($2) WHERE id = $1", false),
            ("UPDATE app.t SET body = $2 WHERE id = $1 AND body <> $2", false),
            ("DELETE FROM app.t WHERE id = $1 AND tenant = 'b'", false),
            ("DELETE FROM old.t WHERE id = $1", false),
            ("CALL put($1, $2)", false),
        ] {
            assert_eq!(WriteShape::new(select, write).is_unconditional, expected, "{write}");
        }
        for select in ["SELECT count(*) FROM t WHERE id = $1", "SELECT coalesce((SELECT v FROM t WHERE id = $1), '')"] {
            assert!(!WriteShape::new(select, "DELETE FROM t WHERE id = $1").is_unconditional, "{select}");
        }
    }

    #[test]
    fn key_is_compared_only_if_nothing_else_sees_it() {
        for (condition, expected) in [
            ("u.id == ? AND lower(state) = 'on'", KeyUse::Compared { collation: None }),
            ("$1 = id COLLATE NOCASE", KeyUse::Compared { collation: Some("nocase".into()) }),
            ("lower(id) = lower($1)", KeyUse::Folded),
            ("upper($1) = id", KeyUse::Folded),
            ("lower(id) = lower($1) OR name = $1", KeyUse::Converted),
            ("lower(id) = lower(trim($1))", KeyUse::Converted),
            ("id = $1::text::date", KeyUse::Converted),
            ("id = $1 || 'é'", KeyUse::Once),
            ("id = $1 OR name = $1", KeyUse::Repeatedly),
        ] {
            assert_eq!(KeyUse::of(&format!("SELECT v FROM u WHERE {condition}")), expected, "{condition}");
        }
    }
}
