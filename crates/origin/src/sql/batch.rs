//! Decides from their text whether `select_many` finds the same rows as `select`, each under its own key.
//!
//! The rows of a batch can't show that. If their first column is another number than the key, two rows may have each
//! other's key in it. So a statement is used only in the forms that are recognized here, and otherwise each key is
//! loaded with `select`.

use super::shape::{as_strs, calls_aggregate, tokenize_with_tables};

type Words<'sql> = &'sql [&'sql str];

/// The words that end a condition of `WHERE` or `ON`.
const CONDITION_ENDS: [&str; 16] = [
    ",", "join", "inner", "left", "right", "full", "cross", "natural", "where", "group", "having", "window", "order",
    "limit", "offset", "for",
];

/// Returns why `select_many` must not be used, if so. `first_column` is the name of its first column.
pub(crate) fn find_batch_flaw(select: &str, select_many: &str, first_column: &str) -> Option<&'static str> {
    let (select, many) = (uncast_words(select), uncast_words(select_many));
    let (select, many) = (as_strs(&select), as_strs(&many));
    if outer_places(&many).any(|at| ["union", "intersect", "except"].contains(&many[at])) {
        return Some("it combines several queries");
    }
    if many.iter().filter(|word| **word == "$1").count() > 1 {
        return Some("it uses the keys twice");
    }
    let elements = key_elements(&many);
    let many_conditions = conditions(&many);
    let compared = Vec::from_iter(many_conditions.iter().filter_map(|it| compared_with_keys(it, &elements)));

    let first = first_expression(&many, first_column);
    let first = as_strs(&first);
    let is_key = |expression: Words<'_>| {
        elements.iter().any(|element| is_same(expression, &[element]))
            || compared.iter().any(|column| is_same(expression, column) || is_same(expression, unfolded(column)))
    };
    if !is_key(&first) {
        return Some("its first column is not the one that it compares with the keys");
    }
    if mixes_keys(&many, is_key) {
        return Some("an aggregate, a window or OFFSET covers the rows of several keys");
    }
    if !picks_as_select_does(&select, &many) {
        return Some("it picks one of a key's rows in another order than select does");
    }
    conditions(&select).into_iter().find_map(|condition| match other_operand(condition, |operand| operand == ["$1"]) {
        Some(column) if compared.iter().any(|other| is_same(column, other)) => None,
        Some(_) => Some("it compares the keys with another column than select does"),
        None if many_conditions.iter().any(|other| is_same(condition, other)) => None,
        None => Some("it lacks a condition of select"),
    })
}

pub(crate) fn warn_of_unused_batch(select_many: &str, reason: &str) {
    tracing::warn!(
        statement = select_many,
        reason,
        "select_many is not used, because it might give a key another's row: copy select, put the key's column first, \
         and change only the comparison with $1"
    );
}

fn uncast_words(sql: &str) -> Vec<String> {
    let mut words = tokenize_with_tables(sql);
    words.retain(|word| !word.starts_with("::") && word != "[" && word != "]");
    words
}

/// Returns the places of the words outside all parentheses.
fn outer_places(words: Words<'_>) -> impl Iterator<Item = usize> {
    let mut depth = 0_usize;
    (0..words.len()).filter(move |at| {
        match words[*at] {
            "(" => depth += 1,
            ")" => depth = depth.saturating_sub(1),
            _ => return depth == 0,
        }
        false
    })
}

/// Splits `words` before the first of `ends` that is outside all parentheses.
fn split_before<'sql>(words: Words<'sql>, ends: &[&str]) -> (Words<'sql>, Words<'sql>) {
    words.split_at(outer_places(words).find(|at| ends.contains(&words[*at])).unwrap_or(words.len()))
}

/// Returns whether a row of the outer query may depend on those of other keys.
fn mixes_keys(words: Words<'_>, is_key: impl Fn(Words<'_>) -> bool) -> bool {
    let own = without_subqueries(words);
    let is_grouped_by_key = match split_before(&own, &["group"]) {
        (_, ["group", "by", rest @ ..]) => {
            let (list, _) = split_before(rest, &["having", "window", "order", "limit"]);
            list.split(|word| *word == ",").any(|item| item == ["1"] || is_key(item))
        }
        _ => !calls_aggregate(&own),
    };
    !is_grouped_by_key || own.contains(&"over") || own.contains(&"offset")
}

/// Returns false if the batch leaves out rows of a key, and its order does not end like that of `select`.
fn picks_as_select_does(select: Words<'_>, many: Words<'_>) -> bool {
    let leaves_out_rows =
        outer_places(many).any(|at| matches!(many[at..], ["limit" | "fetch", ..] | ["distinct", "on", ..]));
    let (wanted, order) = (order_of(select), order_of(many));
    !leaves_out_rows || order.len().checked_sub(wanted.len()).is_some_and(|start| is_same(&order[start..], wanted))
}

fn order_of(words: Words<'_>) -> Words<'_> {
    let (_, clause) = split_before(words, &["order"]);
    split_before(clause.get(2..).unwrap_or_default(), &["limit", "offset", "fetch", "for"]).0
}

fn without_subqueries<'sql>(mut words: Words<'sql>) -> Vec<&'sql str> {
    let mut own = Vec::new();
    while let [first, rest @ ..] = words {
        if *first == "(" && matches!(rest.first(), Some(&("select" | "with"))) {
            words = &words[outer_places(words).next().unwrap_or(words.len())..];
        } else {
            own.push(*first);
            words = rest;
        }
    }
    own
}

/// Returns the conditions of the outer query that must all hold.
fn conditions(words: Words<'_>) -> Vec<Words<'_>> {
    let (_, body) = split_before(words, &["from"]);
    let mut conditions = Vec::new();
    for at in outer_places(body).filter(|at| ["where", "on"].contains(&body[*at])) {
        let (mut clause, _) = split_before(&body[at + 1..], &CONDITION_ENDS);
        let has_alternatives = outer_places(clause).any(|at| clause[at] == "or");
        while !has_alternatives && let (first, [_, rest @ ..]) = split_before(clause, &["and"]) {
            conditions.push(first);
            clause = rest;
        }
        conditions.push(clause);
    }
    for at in outer_places(body).filter(|at| body[*at] == "using") {
        conditions.extend(body[at..].split_inclusive(|word| *word == ")").next());
    }
    conditions
}

/// Returns the names of the columns in which `FROM` lists the keys.
fn key_elements(words: Words<'_>) -> Vec<String> {
    let (_, body) = split_before(words, &["from"]);
    let element_at = |at| {
        let [function @ ("unnest" | "json_each"), "(", "$1", ")", rest @ ..] = &body[at..] else { return None };
        let rest = rest.strip_prefix(&["with", "ordinality"]).unwrap_or(rest);
        let rest = rest.strip_prefix(&["as"]).unwrap_or(rest);
        let alias = rest.first().filter(|word| !["on", "using"].contains(word) && !CONDITION_ENDS.contains(word));
        let table = alias.unwrap_or(function);
        Some(match rest {
            _ if *function == "json_each" => format!("{table}.value"),
            [_, "(", column, ..] if alias.is_some() => format!("{table}.{column}"),
            _ => format!("{table}.{table}"),
        })
    };
    outer_places(body).filter_map(element_at).collect()
}

/// Returns the expression that a condition requires to be one of the keys.
fn compared_with_keys<'sql>(condition: Words<'sql>, elements: &[String]) -> Option<Words<'sql>> {
    let is_element = |operand: Words<'_>| elements.iter().any(|element| is_same(operand, &[element]));
    match condition {
        [column @ .., "=", "any", "(", "$1", ")"]
        | [column @ .., "in", "(", "select", "unnest", "(", "$1", ")", ")"]
        | [column @ .., "in", "(", "select", "value", "from", "json_each", "(", "$1", ")", ")"] => Some(column),
        ["using", "(", column @ .., ")"] => is_element(column).then_some(column),
        _ => other_operand(condition, is_element),
    }
}

/// If the condition is an equality with the key on one side, returns its other side.
fn other_operand<'sql>(condition: Words<'sql>, is_key: impl Fn(Words<'_>) -> bool) -> Option<Words<'sql>> {
    let (left, ["=", right @ ..]) = split_before(condition, &["="]) else { return None };
    [(left, right), (right, left)].into_iter().find_map(|(key, other)| is_key(unfolded(key)).then_some(other))
}

/// Returns an operand without the cast, the collation or the change of case around it.
fn unfolded(operand: Words<'_>) -> Words<'_> {
    match operand {
        ["lower" | "upper", "(", inner @ .., ")"]
        | ["cast", "(", inner @ .., "as", _, ")"]
        | [inner @ .., "collate", _] => unfolded(inner),
        _ => operand,
    }
}

/// Returns the first expression that the outer query selects, with `first_column` in place of a `*`.
fn first_expression(words: Words<'_>, first_column: &str) -> Vec<String> {
    let (_, query) = split_before(words, &["select"]);
    let list = match query {
        [_, "distinct", "on", "(", column, ")", list @ ..] if list.first() == Some(column) => list,
        [_, "distinct", list @ ..] | [_, list @ ..] => list,
        [] => query,
    };
    let (expression, _) = split_before(list, &[",", "as", "from"]);
    let (_, body) = split_before(list, &["from"]);
    let (_, after_first_table) = split_before(body, &[",", "join", "where"]);
    let name = first_column.to_lowercase();
    match expression {
        // A column of this name in another table would be a different one.
        ["*"] if after_first_table.first() != Some(&"where") => vec![format!("*.{name}")],
        [star] if let Some(table) = star.strip_suffix('*') => vec![format!("{table}{name}")],
        ["cast", "(", inner @ .., "as", _, ")"] | inner => inner.iter().map(|word| (*word).to_owned()).collect(),
    }
}

/// Compares two expressions. A column without a table matches that of any, because the database rejects an ambiguous one.
fn is_same(left: Words<'_>, right: Words<'_>) -> bool {
    let is_column_of = |short: &str, long: &str| long.strip_suffix(short).is_some_and(|table| table.ends_with('.'));
    let is_same_word =
        |(left, right): (&&str, &&str)| left == right || is_column_of(left, right) || is_column_of(right, left);
    left.len() == right.len() && left.iter().zip(right).all(is_same_word)
}

#[cfg(test)]
mod tests {
    use super::*;

    const BY_ID: &str = "SELECT v FROM t WHERE id = $1";
    const LATEST: &str = "SELECT v FROM t WHERE id = $1 ORDER BY at DESC LIMIT 1";
    const JOINED: &str = "SELECT p.* FROM p JOIN u ON u.p = p.id WHERE u.id = $1 AND (a OR b)";

    #[test]
    fn usual_batches_are_used() {
        for (select, many) in [
            (BY_ID, "SELECT * FROM t WHERE t.id = ANY($1::int[]) ORDER BY id;"),
            (BY_ID, "SELECT DISTINCT t.* FROM t WHERE id IN (SELECT unnest($1::int[]))"),
            (BY_ID, "SELECT id::text AS k, v FROM t WHERE \"id\" IN (SELECT value FROM json_each(?))"),
            (BY_ID, "SELECT k, v FROM unnest($1::int[]) WITH ORDINALITY AS asked (k, n) LEFT JOIN t ON k = t.id"),
            (BY_ID, "SELECT value, v FROM json_each($1), t WHERE id = CAST(value AS BLOB)"),
            (BY_ID, "WITH x AS (SELECT 1 FROM y WHERE a OR b) SELECT id, v FROM t WHERE id = ANY($1) GROUP BY id"),
            (JOINED, "SELECT u.id, p.* FROM p JOIN u ON u.p = p.id WHERE (a OR b) AND u.id = ANY($1)"),
            ("SELECT v FROM t WHERE lower(k) = lower($1)", "SELECT k, v FROM t WHERE lower(k) = ANY($1)"),
            ("SELECT v FROM t WHERE d ->> 'k' = $1", "SELECT d ->> 'k', v FROM t WHERE d ->> 'k' = ANY($1)"),
            (BY_ID, "SELECT DISTINCT ON (id) id, v FROM t WHERE id = ANY($1) ORDER BY id, at"),
            (BY_ID, "SELECT CAST(id AS text), v FROM t WHERE id = ANY($1)"),
            (BY_ID, "SELECT id, v FROM unnest($1::int[]) AS asked (id) JOIN t USING (id)"),
            (BY_ID, "SELECT id, json_agg(v) FROM t WHERE id = ANY($1) GROUP BY a, 1"),
            (BY_ID, "SELECT id, (SELECT count(*) FROM o WHERE o.t = t.id) FROM t WHERE id = ANY($1)"),
            (LATEST, "SELECT DISTINCT ON (id) id, v FROM t WHERE id = ANY($1) ORDER BY id, at DESC"),
            ("SELECT f($1)", "SELECT k, f(k) FROM unnest($1::int[]) k"),
        ] {
            assert_eq!(find_batch_flaw(select, many, "id"), None, "{many}");
        }
    }

    #[test]
    fn batch_that_may_mix_up_rows_is_not_used() {
        for (select, many, reason) in [
            (BY_ID, "SELECT owner, v FROM t WHERE id = ANY($1)", "first column"),
            (BY_ID, "SELECT id + 1 AS id, v FROM t WHERE id = ANY($1)", "first column"),
            (BY_ID, "SELECT lower(id), v FROM t WHERE id = ANY($1)", "first column"),
            (BY_ID, "SELECT id, v FROM t WHERE id = ANY($1) OR a", "first column"),
            (BY_ID, "SELECT id, v FROM t WHERE u IN (SELECT u FROM x WHERE id = ANY($1))", "first column"),
            (BY_ID, "SELECT * FROM f($1)", "first column"),
            (BY_ID, "SELECT id, v FROM t WHERE id = ANY($1) UNION SELECT owner, v FROM t", "several queries"),
            (BY_ID, "SELECT id, json(json_group_array(v)) FROM t WHERE id = ANY($1)", "several keys"),
            (BY_ID, "SELECT id, sum(v) FROM t WHERE id = ANY($1) GROUP BY shop", "several keys"),
            (BY_ID, "SELECT id, rank() OVER (ORDER BY v) FROM t WHERE id = ANY($1)", "several keys"),
            (BY_ID, "SELECT id, v FROM t WHERE id = ANY($1) OFFSET 1", "several keys"),
            (BY_ID, "SELECT DISTINCT ON (shop) id, v FROM t WHERE id = ANY($1)", "first column"),
            (BY_ID, "SELECT id, (SELECT sum(v) FROM o WHERE t = ANY($1)) FROM t WHERE id = ANY($1)", "twice"),
            (LATEST, "SELECT DISTINCT ON (id) id, v FROM t WHERE id = ANY($1) ORDER BY id", "order"),
            (LATEST, "SELECT id, v FROM t WHERE id = ANY($1) LIMIT 1", "order"),
            (BY_ID, "SELECT a.value, v FROM json_each($1) a JOIN t ON id = a.key", "another column"),
            (BY_ID, "SELECT a, v FROM unnest($1) a JOIN t ON lower(id) = lower(a)", "another column"),
            (JOINED, "SELECT * FROM p JOIN u ON u.p = p.id WHERE u.id = ANY($1) AND (a OR b)", "first column"),
            (JOINED, "SELECT p.* FROM p JOIN u ON u.p = p.id WHERE u.id = ANY($1) AND (a OR b)", "first column"),
            (JOINED, "SELECT p.* FROM p JOIN u ON u.p = p.id WHERE p.id = ANY($1) AND (a OR b)", "another column"),
            (JOINED, "SELECT u.id, p.* FROM p JOIN u ON u.id = p.id WHERE u.id = ANY($1) AND (a OR b)", "lacks"),
            (JOINED, "SELECT u.id, p.* FROM p JOIN u ON u.p = p.id WHERE u.id = ANY($1)", "lacks"),
        ] {
            let flaw = find_batch_flaw(select, many, "id");
            assert!(flaw.is_some_and(|flaw| flaw.contains(reason)), "{many}: {flaw:?}");
        }
    }
}
