//! Finds the equalities in a condition as `EXPLAIN (VERBOSE)` prints it.
//!
//! That form has parentheses around every operation, and the alias before every column. Whatever is not recognized
//! yields no equality, and so narrows nothing.

/// One side of an equality.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) struct Term {
    pub(super) operand: Operand,
    /// Whether it is cast to `text`, as a `varchar` is.
    pub(super) is_cast: bool,
}

#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Operand {
    Parameter(usize),
    Column { alias: String, name: String },
}

/// Returns the equalities that hold for every row that passes `condition`.
pub(super) fn equalities(condition: &str) -> Vec<[Term; 2]> {
    let Some(inner) = condition.strip_prefix('(').and_then(|rest| rest.strip_suffix(')')) else { return Vec::new() };
    match split_conjuncts(inner).as_deref() {
        None => Vec::new(),
        Some([only]) => Vec::from_iter(parse_equality(only)),
        Some(conjuncts) => conjuncts.iter().flat_map(|conjunct| equalities(conjunct)).collect(),
    }
}

/// Splits at each `AND` outside parentheses and quotes. Returns `None` if a parenthesis closes that was not opened.
fn split_conjuncts(text: &str) -> Option<Vec<&str>> {
    const AND: &str = " AND ";
    let (mut conjuncts, mut start, mut depth, mut quote) = (Vec::new(), 0, 0_usize, None);
    for (at, char) in text.char_indices() {
        match (quote, char) {
            (Some(open), _) if open == char => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(char),
            (None, '(') => depth += 1,
            (None, ')') => depth = depth.checked_sub(1)?,
            (None, _) if depth == 0 && at >= start && text[at..].starts_with(AND) => {
                conjuncts.push(&text[start..at]);
                start = at + AND.len();
            }
            (None, _) => {}
        }
    }
    conjuncts.push(&text[start..]);
    Some(conjuncts)
}

fn parse_equality(text: &str) -> Option<[Term; 2]> {
    let (left, rest) = take_term(text)?;
    let (right, rest) = take_term(rest.strip_prefix(" = ")?)?;
    rest.is_empty().then_some([left, right])
}

fn take_term(text: &str) -> Option<(Term, &str)> {
    let inner = text.strip_prefix('(');
    let (operand, rest) = take_operand(inner.unwrap_or(text))?;
    let rest = if inner.is_some() { rest.strip_prefix(")::text")? } else { rest };
    Some((Term { operand, is_cast: inner.is_some() }, rest))
}

fn take_operand(text: &str) -> Option<(Operand, &str)> {
    if let Some(rest) = text.strip_prefix('$') {
        let (number, rest) = split_word(rest);
        return Some((Operand::Parameter(number.parse().ok()?), rest));
    }
    let (alias, rest) = take_name(text)?;
    let (name, rest) = take_name(rest.strip_prefix('.')?)?;
    Some((Operand::Column { alias, name }, rest))
}

fn take_name(text: &str) -> Option<(String, &str)> {
    let Some(quoted) = text.strip_prefix('"') else {
        // A name that begins otherwise is quoted, so `1.5` is no column.
        let is_name = text.starts_with(|char: char| char.is_ascii_lowercase() || char == '_');
        let (name, rest) = split_word(text);
        return is_name.then(|| (name.to_owned(), rest));
    };
    let (name, rest) = quoted.split_once('"')?;
    if !rest.starts_with('"') {
        return Some((name.to_owned(), rest));
    }
    // A quote in a name is doubled.
    take_name(rest).map(|(tail, rest)| (format!("{name}\"{tail}"), rest))
}

/// Splits after the leading letters, digits and underscores.
pub(super) fn split_word(text: &str) -> (&str, &str) {
    let end = text.find(|char: char| !char.is_ascii_alphanumeric() && char != '_');
    text.split_at(end.unwrap_or(text.len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_plain_equality_that_must_hold_counts() {
        let show = |Term { operand, is_cast }: &Term| match operand {
            Operand::Parameter(number) => format!("${number}"),
            Operand::Column { alias, name } => format!("{alias}.{name}{}", if *is_cast { "::" } else { "" }),
        };
        for (condition, expected) in [
            ("(p.id = $1)", "p.id=$1"),
            ("(p.active AND ($2 = (p.code)::text) AND ((p.a = q.b) AND (p.c > 1)))", "$2=p.code:: p.a=q.b"),
            (r#"("P q"."a "" AND (" = $1)"#, r#"P q.a " AND (=$1"#),
            ("((p.id = $1) OR (p.id = $2))", ""),
            ("(NOT (p.id = $1))", ""),
            ("((p.id = $1) IS NOT TRUE)", ""),
            ("(p.note = ' AND (p.id = $1) AND '::text)", ""),
            ("(p.id = ($1 + 1))", ""),
            ("((p.id)::bigint = $1)", ""),
            ("((p.tags)::text[] = $1)", ""),
            ("(p.id = ANY ($1))", ""),
            ("(p.id = (InitPlan 1).col1)", ""),
            ("(p.id = (InitPlan expr_1).col1)", ""),
            ("(ALL ((p.id = $1) AND (p.a = (SubPlan 1).col1)))", ""),
            ("(p.id = 1.5)", ""),
            // Further parentheses mark what another node has computed, which may be only one of several branches.
            ("(p.id = ($1))", ""),
            ("((p.id = $1))", ""),
            ("(p.a) AND (p.id = $1) AND (p.b)", ""),
        ] {
            let found =
                equalities(condition).into_iter().map(|[left, right]| format!("{}={}", show(&left), show(&right)));
            assert_eq!(Vec::from_iter(found).join(" "), expected, "{condition}");
        }
    }
}
