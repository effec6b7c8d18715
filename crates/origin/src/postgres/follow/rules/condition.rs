//! [`Condition`]: what a row must satisfy, read from the text that `EXPLAIN (VERBOSE)` prints.
//!
//! That form has parentheses around every operation, and the alias before every column. Further parentheses mark what
//! another node has computed, which may be only one of several branches. Whatever is not recognized counts as true, and so
//! narrows nothing.

use crate::postgres::key_type::array_elements;

/// How many arms a scan may have. A changed row raises a tag for each, so a condition that would add more is left out.
pub(super) const ARMS_MAX: usize = 16;

/// Is true for at least the rows that the printed condition lets pass.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Condition {
    All(Vec<Self>),
    Any(Vec<Self>),
    Equal(Term, Term),
    Unequal(Term, Term),
    IsNull(Term),
    IsNotNull(Term),
    /// An array has no elements.
    IsEmpty(Term),
}

/// One side of a comparison. If it has several values, an equality holds for one of them.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(super) enum Term {
    Parameter(usize),
    Column {
        alias: String,
        name: String,
    },
    Constants {
        texts: Vec<String>,
        type_name: String,
    },
    /// A column of the result of a subquery, such as `InitPlan 1`, counted from zero.
    Subquery {
        name: String,
        column: usize,
    },
    Cast(Box<Self>, String),
    /// The result of `lower` or `upper`, with that name.
    Folded(&'static str, Box<Self>),
    /// The result of `min` or `max`.
    Extreme(Box<Self>),
    /// The elements of an array.
    Elements(Box<Self>),
}

const UNKNOWN: Condition = Condition::All(Vec::new());

impl Condition {
    pub(super) fn parse(text: &str) -> Self {
        let parsed = match text {
            "false" | "NULL::boolean" => Some(Self::Any(Vec::new())),
            _ if let Some(operation) = within(text, "(", ")") => parse_operation(operation),
            _ if let Some(arms) = within(text, "CASE ", " END") => parse_case(arms),
            _ => is_truth(text, true),
        };
        parsed.unwrap_or(UNKNOWN)
    }

    /// Returns what holds if this condition is false or NULL. A parameter is never NULL.
    fn otherwise(&self) -> Self {
        match self.clone() {
            Self::Unequal(left @ Term::Parameter(_), right @ Term::Constants { .. }) => Self::Equal(left, right),
            _ => UNKNOWN,
        }
    }
}

/// Returns the texts of the conditions that must all hold.
pub(super) fn conjuncts(text: &str) -> Vec<&str> {
    match within(text, "(", ")").and_then(|inner| split(inner, " AND ")) {
        Some(several) if several.len() > 1 => several.into_iter().flat_map(conjuncts).collect(),
        _ => vec![text],
    }
}

fn parse_operation(text: &str) -> Option<Condition> {
    let operands = |separator| split(text, separator).filter(|operands| operands.len() > 1);
    let parse_each = |operands: Vec<&str>| operands.into_iter().map(Condition::parse).collect();
    Some(match text {
        _ if let Some(operands) = operands(" AND ") => Condition::All(parse_each(operands)),
        _ if let Some(operands) = operands(" OR ") => Condition::Any(parse_each(operands)),
        _ if let Some([left, right]) = operands(" = ").as_deref() => parse_equality(left, right)?,
        _ if let Some([left, right]) = operands(" <> ").as_deref() => {
            Condition::Unequal(Term::parse(left)?, Term::parse(right)?)
        }
        _ if let Some(term) = text.strip_suffix(" IS NULL") => Condition::IsNull(Term::parse(term)?),
        _ if let Some(term) = text.strip_suffix(" IS NOT NULL") => Condition::IsNotNull(Term::parse(term)?),
        _ if let Some(term) = text.strip_suffix(" IS TRUE") => is_truth(term, true)?,
        _ => is_truth(text.strip_prefix("NOT ").or_else(|| text.strip_suffix(" IS FALSE"))?, false)?,
    })
}

/// A subquery is left out, because `EXISTS` is printed in the same way.
fn is_truth(text: &str, truth: bool) -> Option<Condition> {
    let term = Term::parse(text).filter(|term| matches!(term, Term::Column { .. } | Term::Parameter(_)))?;
    Some(Condition::Equal(term, Term::parse(&truth.to_string())?))
}

fn parse_equality(left: &str, right: &str) -> Option<Condition> {
    if let Some(array) = within(right, "ANY (", ")") {
        let left = Term::parse(left)?;
        let elements = parse_elements(array)?.into_iter();
        return Some(Condition::Any(elements.map(|element| Condition::Equal(left.clone(), element)).collect()));
    }
    let measured = within(left, "cardinality(", ")").filter(|_| right == "0");
    Some(match measured.or_else(|| (right.starts_with("'{}'::") && right.ends_with("[]")).then_some(left)) {
        Some(array) => Condition::IsEmpty(Term::parse(array)?),
        None => Condition::Equal(Term::parse(left)?, Term::parse(right)?),
    })
}

fn parse_elements(array: &str) -> Option<Vec<Term>> {
    if let Some(list) = within(array, "ARRAY[", "]") {
        return split(list, ", ")?.into_iter().map(Term::parse).collect();
    }
    let [operand, type_name] = split(array, "::")?[..] else {
        return Some(vec![Term::Elements(Box::new(Term::parse(array)?))]);
    };
    let type_name = type_name.strip_suffix("[]")?.to_owned();
    if let Some(inner) = within(operand, "(", ")") {
        return Some(
            parse_elements(inner)?.into_iter().map(|it| Term::Cast(Box::new(it), type_name.clone())).collect(),
        );
    }
    let list = parse_string(operand)?;
    let texts = array_elements(list.as_bytes())?;
    let texts = texts.iter().map(|text| String::from_utf8_lossy(text).into_owned()).collect();
    Some(vec![Term::Constants { texts, type_name }])
}

/// Parses what stands between `CASE` and `END`.
fn parse_case(text: &str) -> Option<Condition> {
    let [whens, last] = split(text, " ELSE ")?[..] else { return None };
    let whens = split(whens.strip_prefix("WHEN ")?, " WHEN ").filter(|whens| whens.len() < ARMS_MAX)?;
    let (mut arms, mut passed) = (Vec::new(), Vec::new());
    for when in whens {
        let [test, result] = split(when, " THEN ")?[..] else { return None };
        let test = Condition::parse(test);
        arms.push(Condition::All([&passed[..], &[test.clone(), Condition::parse(result)]].concat()));
        passed.push(test.otherwise());
    }
    passed.push(Condition::parse(last));
    arms.push(Condition::All(passed));
    Some(Condition::Any(arms))
}

impl Term {
    pub(super) fn parse(text: &str) -> Option<Self> {
        let call = |names: [&'static str; 2]| {
            names.into_iter().find_map(|name| Some((name, within(text.strip_prefix(name)?, "(", ")")?)))
        };
        let constant =
            |text: String, type_name: &str| Self::Constants { texts: vec![text], type_name: type_name.into() };
        Some(match text {
            "true" | "false" => constant(text.to_owned(), "boolean"),
            _ if text.bytes().all(|byte| byte.is_ascii_digit()) => {
                constant(text.parse::<u32>().ok()?.to_string(), "integer")
            }
            _ if let [operand, type_name] = split(text, "::")?[..] => match within(operand, "(", ")") {
                Some(inner) => Self::Cast(Box::new(Self::parse(inner)?), type_name.to_owned()),
                None => constant(parse_string(operand)?, type_name),
            },
            _ if let Some((name, argument)) = call(["lower", "upper"]) => {
                Self::Folded(name, Box::new(Self::parse(argument)?))
            }
            _ if let Some((_, argument)) = call(["min", "max"]) => Self::Extreme(Box::new(Self::parse(argument)?)),
            _ if let Some(number) = text.strip_prefix('$') => Self::Parameter(number.parse().ok()?),
            _ if text.starts_with('(') => parse_subquery(text)?,
            _ => {
                let (alias, rest) = take_name(text)?;
                let (name, "") = take_name(rest.strip_prefix('.')?)? else { return None };
                Self::Column { alias, name }
            }
        })
    }
}

/// Parses `(SubPlan 1)`, or `(InitPlan 1).col1` as it is printed since PostgreSQL 17.
fn parse_subquery(text: &str) -> Option<Term> {
    let (name, rest) = text.strip_prefix('(')?.split_once(')')?;
    let column = match name.split_once(' ')? {
        ("SubPlan", _) if rest.is_empty() => 0,
        ("InitPlan", _) => rest.strip_prefix(".col")?.parse::<usize>().ok()?.checked_sub(1)?,
        _ => return None,
    };
    Some(Term::Subquery { name: name.to_owned(), column })
}

/// What a backslash means depends on a setting.
fn parse_string(literal: &str) -> Option<String> {
    let text = literal.strip_prefix('\'')?.strip_suffix('\'')?;
    (!text.replace("''", "").contains(['\'', '\\'])).then(|| text.replace("''", "'"))
}

/// Returns what stands between `open` and `close`, if those belong together.
fn within<'text>(text: &'text str, open: &str, close: &str) -> Option<&'text str> {
    let inner = text.strip_prefix(open)?.strip_suffix(close)?;
    split(inner, "\0").map(|_| inner)
}

/// Splits at each `separator` outside quotes, brackets and `CASE`. Returns `None` if one of those ends that has not begun.
fn split<'text>(text: &'text str, separator: &str) -> Option<Vec<&'text str>> {
    let (mut pieces, mut start, mut depth, mut quote) = (Vec::new(), 0, 0_usize, None);
    for (at, char) in text.char_indices() {
        let rest = &text[at..];
        match (quote, char) {
            (Some(open), _) if open == char => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(char),
            (None, '(' | '[') => depth += 1,
            (None, ')' | ']') => depth = depth.checked_sub(1)?,
            (None, _) if rest.starts_with("CASE ") => depth += 1,
            (None, _) if rest.starts_with(" END") => depth = depth.checked_sub(1)?,
            (None, _) if depth == 0 && at >= start && rest.starts_with(separator) => {
                pieces.push(&text[start..at]);
                start = at + separator.len();
            }
            (None, _) => {}
        }
    }
    pieces.push(&text[start..]);
    Some(pieces)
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

    fn show_term(term: &Term) -> String {
        match term {
            Term::Parameter(number) => format!("${number}"),
            Term::Column { alias, name } => format!("{alias}.{name}"),
            Term::Constants { texts, .. } => format!("'{}'", texts.join("|")),
            Term::Subquery { name, column } => format!("{name}#{column}"),
            Term::Cast(term, type_name) => format!("{}::{type_name}", show_term(term)),
            Term::Folded(_, term) => format!("fold {}", show_term(term)),
            Term::Extreme(term) => format!("extreme {}", show_term(term)),
            Term::Elements(term) => format!("{}[]", show_term(term)),
        }
    }

    fn show(condition: &Condition) -> String {
        let list = |items: &[Condition], separator| Vec::from_iter(items.iter().map(show)).join(separator);
        match condition {
            Condition::All(all) if all.is_empty() => "?".to_owned(),
            Condition::All(all) => format!("({})", list(all, " & ")),
            Condition::Any(any) => format!("[{}]", list(any, " | ")),
            Condition::Equal(left, right) => format!("{}={}", show_term(left), show_term(right)),
            Condition::Unequal(left, right) => format!("{}!={}", show_term(left), show_term(right)),
            Condition::IsNull(term) => format!("null {}", show_term(term)),
            Condition::IsNotNull(term) => format!("some {}", show_term(term)),
            Condition::IsEmpty(term) => format!("empty {}", show_term(term)),
        }
    }

    #[test]
    fn known_forms_are_read() {
        for (text, expected) in [
            ("(p.on AND ($2 = (p.code)::text) AND (p.c > 1))", "(p.on='true' & $2=p.code::text & ?)"),
            (r#"("P q"."a "" AND (" = $1)"#, r#"P q.a " AND (=$1"#),
            ("(($1 = 0) OR (p.id = $1) OR ($1 IS NULL))", "[$1='0' | p.id=$1 | null $1]"),
            ("(p.note = ' AND (it''s = $1) AND '::text)", "p.note=' AND (it's = $1) AND '"),
            ("(p.id = ANY ($1))", "[p.id=$1[]]"),
            ("(p.t = ANY ((ARRAY[$1, $2])::text[]))", "[p.t=$1::text | p.t=$2::text]"),
            (r#"(p.t = ANY ('{a,"b c"}'::text[]))"#, "[p.t='a|b c']"),
            ("((cardinality($1) = 0) OR ($2 = '{}'::text[]))", "[empty $1 | empty $2]"),
            ("(upper((p.t)::text) = upper($1))", "fold p.t::text=fold $1"),
            ("(p.id = (InitPlan expr_1).col2)", "p.id=InitPlan expr_1#1"),
            ("((NOT p.gone) AND (p.at IS NOT NULL))", "(p.gone='false' & some p.at)"),
            ("CASE WHEN ($1 <> 0) THEN (p.id = $1) ELSE true END", "[($1!='0' & p.id=$1) | ($1='0' & ?)]"),
            (
                "CASE WHEN (p.a <> 0) THEN CASE WHEN p.b THEN false ELSE p.c END ELSE NULL::boolean END",
                "[(p.a!='0' & [(p.b='true' & []) | (? & p.c='true')]) | (? & [])]",
            ),
        ] {
            assert_eq!(show(&Condition::parse(text)), expected, "{text}");
        }
    }

    #[test]
    fn other_forms_count_as_true() {
        for text in [
            "",
            "(NOT (p.id = $1))",
            "((p.id = $1) IS NOT TRUE)",
            "((p.id = $1) = p.on)",
            "(p.id = ($1 + 1))",
            "(p.id <> ALL ($1))",
            "(p.id = ALL ($1))",
            "(p.id = ANY ('{1,NULL}'::integer[]))",
            "(p.id IS NOT DISTINCT FROM $1)",
            "(ALL ((p.id = $1) AND (p.a = (SubPlan 1).col1)))",
            "(NOT (SubPlan 1))",
            "(p.id = 1.5)",
            r"(p.t = 'a\\b'::text)",
            "(max(p.a) FILTER (WHERE p.b) = $1)",
            "(p.id = ($1))",
            "(p.id = (($1))::bigint)",
            "(p.id = (1))",
            "((p.id = $1))",
            "(false)",
            "(p.a) AND (p.id = $1) AND (p.b)",
            "CASE p.a WHEN 1 THEN false ELSE false END",
        ] {
            assert_eq!(Condition::parse(text), UNKNOWN, "{text}");
        }
    }
}
