//! Each test shows a plan that narrows, and the smallest change to it after which narrowing would be wrong.

use serde_json::json;
use tokio::time::Instant;

use super::{rule::as_part, *};

fn table(oid: u32, name: &str) -> TableShape {
    let comparable = [
        ("id", Comparable::Integer),
        ("ref", Comparable::Integer),
        ("code", Comparable::Text),
        ("mail", Comparable::Citext),
    ];
    TableShape {
        oid,
        name: name.to_owned(),
        path: ["s".to_owned(), name.to_owned()],
        comparable: comparable.map(|(name, it)| (name.to_owned(), it)).into(),
        used: BTreeSet::new(),
        is_readable: name != "hidden",
    }
}

fn scan(name: &str, filter: &str) -> Json {
    json!({ "Node Type": "Seq Scan", "Schema": "s", "Relation Name": name, "Alias": name, "Filter": filter })
}

fn node<const LEN: usize>(kind: &str, children: [Json; LEN]) -> Json {
    json!({ "Node Type": kind, "Plans": Vec::from(children) })
}

fn join(kind: &str, condition: &str, mut outer: Json, mut inner: Json) -> Json {
    (outer["Parent Relationship"], inner["Parent Relationship"]) = ("Outer".into(), "Inner".into());
    json!({ "Node Type": "Hash Join", "Join Type": kind, "Hash Cond": condition, "Plans": [outer, inner] })
}

fn rules(plan: &Json) -> Result<Vec<Rule>, PlanError> {
    let tables = [table(1, "a"), table(2, "b"), table(3, "c"), table(4, "hidden")];
    rules_with(plan, &tables)
}

/// The parts are an integer, a text, one of an unknown type, and an array of integers.
fn rules_with(plan: &Json, tables: &[TableShape]) -> Result<Vec<Rule>, PlanError> {
    use Comparable::{Citext, Integer, Other, Text};
    let parts = [(Integer, false), (Text, false), (Other, false), (Integer, true)];
    let parts = parts.map(|(comparable, is_array)| PartShape { comparable, is_array });
    let targets = [("integer", Integer), ("text", Text), ("citext", Citext)].map(|(name, it)| (name.to_owned(), it));
    let casts = KnownOperations { targets: targets.into(), doubtful: BTreeSet::new(), trusts_calls: true };
    let columns = ["x", "y"].map(str::to_owned);
    let subqueries = [("sub", &columns[..]), ("twice", &columns[..]), ("twice_1", &columns[1..])];
    derive(
        plan,
        QueryShape { tables: &Vec::from_iter(tables), parts: &parts, known: &casts, subqueries: &subqueries },
        1,
    )
}

/// Describes the rules of the table `a`.
fn rule_of_a(plan: &Json) -> String {
    let describe_binding = |(part, binding): (&usize, &Binding)| {
        let source = match &binding.source {
            BoundTo::Column(name) => name.clone(),
            BoundTo::Constant(text) => format!("'{text}'"),
        };
        let (sign, suffix) = (if binding.is_loose { '~' } else { '=' }, if binding.is_element { "[]" } else { "" });
        format!("{source}{sign}${}{suffix}", part + 1)
    };
    let describe = |rule: Rule| {
        let mut words = Vec::from_iter(rule.bound.iter().map(describe_binding));
        words.extend(rule.tests.iter().map(|test| test.to_sql(&test.column)));
        words.extend(rule.lookup.map(|lookup| format!("lookup of {}", lookup.column)));
        if words.is_empty() { "all".to_owned() } else { words.join(" ") }
    };
    Vec::from_iter(rules(plan).unwrap().into_iter().filter(|rule| rule.table == 1).map(describe)).join(" | ")
}

const LINKED: &str = "(a.ref = b.id)";

fn bound_b() -> Json {
    scan("b", "(b.ref = $1)")
}

#[test]
fn binding_needs_the_same_comparable_type_on_both_sides() {
    for (filter, expected) in [
        ("((a.id = $1) AND ((a.code)::text = $2))", "id=$1 code=$2"),
        ("((a.id)::text = $2)", "all"),
        ("((a.id)::text = ($1)::text)", "all"),
        ("(a.code = $1)", "all"),
        ("(a.id = $3)", "all"),
        ("(a.price = $1)", "all"),
    ] {
        assert_eq!(rule_of_a(&scan("a", filter)), expected, "{filter}");
    }
}

#[test]
fn each_arm_has_a_rule_of_its_own() {
    for (filter, expected) in [
        ("((a.id = $1) OR (a.ref = $1))", "id=$1 | ref=$1"),
        ("((a.id = $1) OR (a.ref > $1))", "all"),
        ("((($1 = 0) OR (a.id = $1)) AND (a.code = $2))", "'0'=$1 code=$2 | id=$1 code=$2"),
        ("(($1 IS NULL) OR (a.id = $1))", "id=$1"),
        ("((a.id = $1) OR (a.ref IS NULL))", "id=$1 | ref IS NULL"),
        ("((a.id = ANY ($4)) OR (cardinality($4) = 0))", "id=$4[] | '{}'=$4"),
        ("(a.id = $4)", "all"),
        ("(false AND (a.id = $1))", "all"),
        ("CASE WHEN ($1 > 0) THEN (a.id = $1) ELSE (lower(a.code) = $2) END", "id=$1 | code~$2"),
        ("CASE WHEN ($1 > 0) THEN (a.id = $1) ELSE true END", "all"),
        ("(a.mail = ($2)::citext)", "mail~$2"),
        ("((a.mail = 'x'::citext) AND (lower(a.code) = 'x'::text) AND (a.ref <> 3))", "ref NOT IN ('3')"),
    ] {
        assert_eq!(rule_of_a(&scan("a", filter)), expected, "{filter}");
    }
}

fn optional(column: &str, part: u8) -> String {
    format!("((${part} = 0) OR ({column} = ${part}))")
}

#[test]
fn condition_with_too_many_arms_is_left_out_and_a_selective_one_last() {
    let list = |column| Vec::from_iter((0..9).map(|number| format!("(a.{column} = {number})"))).join(" OR ");
    let filter = format!("(({}) AND ({}) AND ((a.id = $1) OR (a.ref = $1)))", list("id"), list("ref"));
    assert_eq!(rule_of_a(&scan("a", &filter)), "id=$1 | ref=$1");
}

#[test]
fn arms_that_differ_only_in_their_tests_share_a_rule() {
    let plan = join("Inner", LINKED, scan("a", "(((a.id IS NULL) OR (a.id = 1)) AND (a.code IS NULL))"), bound_b());
    assert_eq!(rule_of_a(&plan), "code IS NULL lookup of ref");
}

#[test]
fn lookups_for_many_arms_are_kept_and_share_a_statement() {
    let texts = |alias| {
        format!("(({alias}.code = $2) OR (lower({alias}.code) = $2) OR (({alias}.mail)::text = $2) OR ($2 = ''::text))")
    };
    let partner = scan("b", &format!("({} AND {} AND (b.ref = ANY ($4)))", optional("b.ref", 1), texts("b")));
    let own = scan("a", &format!("({} AND {})", optional("a.id", 1), texts("a")));
    let rules = rules(&join("Inner", LINKED, own, partner)).unwrap();
    let lookups = Vec::from_iter(rules.iter().filter(|rule| rule.table == 1).map(|rule| rule.lookup.as_ref().unwrap()));
    assert!(lookups.len() == 8 && lookups.iter().all(|lookup| lookup.sql == lookups[0].sql), "{lookups:#?}");
    assert_eq!(lookups[0].bound[&3].1, 3, "after the searched column, the code and the mail");
}

#[test]
fn partner_passes_on_each_of_its_arms() {
    for (filter, expected) in [
        ("((b.id = $1) OR ($1 = 0))", "ref=$1 | '0'=$1"),
        ("((b.id = $1) OR (b.code = $2))", "lookup of ref | lookup of ref"),
        ("((b.id = $1) OR (b.code IS NULL))", "all"),
    ] {
        assert_eq!(rule_of_a(&join("Inner", LINKED, scan("a", ""), scan("b", filter))), expected, "{filter}");
    }
}

#[test]
fn optional_filter_does_not_replace_a_lookup() {
    let plan = join("Inner", LINKED, scan("a", "(($1 = 0) OR (a.id = $1))"), scan("b", "(b.code = $2)"));
    assert_eq!(rule_of_a(&plan), "'0'=$1 lookup of ref | id=$1 lookup of ref");
}

#[test]
fn join_tests_no_row() {
    let plan = join("Inner", "((a.ref IS NULL) OR (a.ref = $1))", scan("a", ""), scan("b", ""));
    assert_eq!(rule_of_a(&plan), "all");
}

fn with(mut node: Json, field: &str, value: impl Into<Json>) -> Json {
    node[field] = value.into();
    node
}

#[test]
fn lookup_passes_an_aggregate_only_by_a_grouping_column() {
    for (keys, expected) in [(vec!["a.id", "a.ref"], "lookup of ref"), (vec!["a.id"], "all"), (vec![], "all")] {
        let groups = with(node("Aggregate", [scan("a", "")]), "Group Key", keys);
        assert_eq!(rule_of_a(&join("Inner", LINKED, groups, bound_b())), expected);
    }
    let groups = with(node("Aggregate", [scan("a", "")]), "Group Key", vec!["a.mail"]);
    assert_eq!(rule_of_a(&join("Inner", "((a.mail)::text = $2)", groups, bound_b())), "all");
}

#[test]
fn column_of_a_subquery_is_found_by_its_place() {
    for (alias, column, expected) in [
        ("sub", "y", "lookup of ref"),
        ("sub_2", "y", "lookup of ref"),
        ("sub", "x", "all"),
        ("twice_1", "y", "all"),
        ("other", "y", "all"),
    ] {
        let inner = with(with(scan("a", ""), "Output", vec!["count(*)", "a.ref"]), "Parent Relationship", "Subquery");
        let subquery = with(node("Subquery Scan", [inner]), "Alias", alias);
        let plan = join("Inner", &format!("({alias}.{column} = b.id)"), subquery, bound_b());
        assert_eq!(rule_of_a(&plan), expected, "{alias}.{column}");
    }
}

#[test]
fn scalar_subquery_stands_for_its_column() {
    for (name, filter, output, expected) in [
        ("InitPlan 1 (returns $0)", "(a.ref = $0)", "b.id", "lookup of ref"),
        ("InitPlan 1 (returns $0)", "(a.ref = ANY ($0))", "b.id", "lookup of ref"),
        ("InitPlan 1", "(a.ref = (InitPlan 1).col1)", "max(b.id)", "lookup of ref"),
        ("InitPlan 1", "(a.ref = (InitPlan 1).col1)", "count(b.id)", "all"),
        ("InitPlan 1", "(a.ref = (InitPlan 1).col1)", "$1", "all"),
        ("SubPlan 1", "(a.ref = (SubPlan 1))", "b.id", "lookup of ref"),
        ("SubPlan 1", "(a.ref = ((SubPlan 1))::integer)", "b.id", "all"),
    ] {
        let subquery = with(with(bound_b(), "Output", vec![output]), "Subplan Name", name);
        assert_eq!(rule_of_a(&with(scan("a", filter), "Plans", vec![subquery])), expected, "{filter} {output}");
    }
}

#[test]
fn cte_in_a_first_branch_does_not_stand_for_the_others() {
    let reader = || json!({ "Node Type": "CTE Scan", "CTE Name": "w", "Alias": "sub" });
    for (partner, expected) in [(reader(), "lookup of ref"), (node("Append", [reader(), scan("c", "")]), "all")] {
        let mut plan = join("Inner", "(a.ref = sub.x)", scan("a", ""), partner);
        let cte = with(with(bound_b(), "Output", vec!["b.id"]), "Subplan Name", "CTE w");
        plan["Plans"].as_array_mut().unwrap().push(cte);
        assert_eq!(rule_of_a(&plan), expected);
    }
}

#[test]
fn result_of_a_subquery_is_no_part_of_the_key() {
    let mut plan = scan("a", "(a.id = $1)");
    plan["Plans"] = json!([{ "Node Type": "Result", "Subplan Name": "InitPlan 2 (returns $0,$1)" }]);
    assert_eq!(rule_of_a(&plan), "all");
}

#[test]
fn lookup_needs_a_side_whose_unmatched_rows_are_discarded() {
    for (kind, as_outer, as_inner) in [
        ("Inner", true, true),
        ("Semi", true, true),
        ("Right Semi", true, true),
        ("Left", false, true),
        ("Anti", false, true),
        ("Right", true, false),
        ("Right Anti", true, false),
        ("Full", false, false),
        ("Sideways", false, false),
    ] {
        let plans = [join(kind, LINKED, scan("a", ""), bound_b()), join(kind, LINKED, bound_b(), scan("a", ""))];
        assert_eq!(plans.map(|plan| rule_of_a(&plan) == "lookup of ref"), [as_outer, as_inner], "{kind}");
    }
}

#[test]
fn lookup_needs_rows_that_reach_the_join_independently() {
    for (kind, expected) in [("Sort", "lookup of ref"), ("Limit", "all"), ("WindowAgg", "all"), ("Unique", "all")] {
        assert_eq!(rule_of_a(&join("Inner", LINKED, node(kind, [scan("a", "")]), bound_b())), expected, "{kind}");
    }
}

#[test]
fn name_of_a_first_branch_does_not_stand_for_the_others() {
    let branches = node("Append", [bound_b(), scan("c", "")]);
    assert_eq!(rule_of_a(&join("Inner", LINKED, scan("a", ""), branches)), "all");
    let within_branch = node("Append", [join("Inner", LINKED, scan("a", ""), bound_b()), scan("c", "")]);
    assert_eq!(rule_of_a(&within_branch), "lookup of ref");
}

/// Returns a scan of `b` whose output is `call`, with a subplan that scans `a` under `filter`.
fn caller(call: &str, name: &str, filter: &str) -> Json {
    let mut subplan = scan("a", filter);
    subplan["Parent Relationship"] = "SubPlan".into();
    subplan["Subplan Name"] = name.into();
    let mut caller = bound_b();
    caller["Output"] = json!([call]);
    caller["Plans"] = json!([subplan]);
    caller
}

#[test]
fn subplan_that_branches_share_narrows_nothing() {
    for (name, call, other_call) in [
        ("SubPlan 1", "(SubPlan 1)", "(SubPlan 12)"),
        ("SubPlan 1", "(ANY (b.id = (SubPlan 1).col1))", "EXISTS(SubPlan 2)"),
        ("SubPlan expr_1", "(SubPlan expr_1)", "(SubPlan expr_2)"),
    ] {
        // The first branch of a union can pass a part of the key where the second passes a column.
        for (filter, narrowed) in [(LINKED, "lookup of ref"), ("(a.ref = $1)", "ref=$1")] {
            let plan = |second| node("Append", [caller(call, name, filter), scan("c", second)]);
            assert_eq!(rule_of_a(&plan(other_call)), narrowed, "{call}");
            assert_eq!(rule_of_a(&plan(call)), "all", "{call}");
        }
    }
}

#[test]
fn node_above_the_branches_may_repeat_a_subplan_but_not_call_it() {
    for (field, expected) in [("Output", "lookup of ref"), ("Filter", "all"), ("Unknown Key", "all")] {
        let branches = node("Append", [caller("(SubPlan 1)", "SubPlan 1", LINKED), scan("c", "")]);
        let mut plan = node("Result", [branches]);
        plan[field] = "((SubPlan 1))".into();
        assert_eq!(rule_of_a(&plan), expected, "{field}");
    }
}

#[test]
fn subplan_in_a_branch_narrows_nothing_if_its_callers_are_unknown() {
    let unnamed_call = caller("(ANY NULL::boolean)", "SubPlan 1", LINKED);
    assert_eq!(rule_of_a(&unnamed_call), "lookup of ref");
    assert_eq!(rule_of_a(&node("Append", [unnamed_call, scan("c", "")])), "all");
}

#[test]
fn hashed_subplan_is_the_same_for_all_branches() {
    let call = "(hashed SubPlan 1)";
    let plan = node("Append", [caller(call, "SubPlan 1", "(a.ref = $1)"), scan("c", call)]);
    assert_eq!(rule_of_a(&plan), "ref=$1");
}

#[test]
fn alias_that_occurs_twice_stands_for_no_scan() {
    let mut twin = scan("c", "");
    twin["Alias"] = "b".into();
    let partners = join("Inner", "", bound_b(), twin);
    assert_eq!(rule_of_a(&join("Inner", LINKED, scan("a", ""), partners)), "all");
}

#[test]
fn lookup_does_not_go_through_a_table_with_hidden_rows() {
    let hidden = |filter| join("Inner", "(a.ref = hidden.id)", scan("a", ""), scan("hidden", filter));
    assert_eq!(rule_of_a(&hidden("(hidden.ref = $1)")), "all");
    assert_eq!(rule_of_a(&hidden("(hidden.id = $1)")), "ref=$1");
}

#[test]
fn lookup_continues_with_the_rule_of_its_partner() {
    let inner = join("Inner", "(b.ref = c.id)", scan("b", "(b.code = $2)"), scan("c", "(c.ref = $1)"));
    let rules = rules(&join("Inner", LINKED, scan("a", ""), inner)).unwrap();
    let lookup = rules[0].lookup.as_ref().unwrap();
    let [first, second] = [r#"t0."code""#, r#"t1."ref""#].map(as_part);
    let expected = format!(
        r#"SELECT DISTINCT t0."id"::text, {first}, {second} FROM ONLY b t0 JOIN ONLY c t1 ON t1."id" = t0."ref" WHERE t0."id" = ANY($1::bigint[])"#
    );
    assert_eq!((&lookup.sql, Vec::from_iter(lookup.bound.values().map(|it| it.1))), (&expected, vec![2, 1]));
}

#[test]
fn unknown_node_or_table_is_refused() {
    let error = rules(&node("Limit", [node("Custom Scan", [])])).unwrap_err();
    assert_eq!(error.to_string(), r#"is run with an unknown node "Custom Scan""#);
    assert!(rules(&scan("z", "")).is_err());
    assert!(rules(&Json::Null).is_err());
}

/// Returns the plan of a nested loop from `b` into this many partitions, with its tables.
fn partitioned_plan(partitions: u32) -> (Json, Vec<TableShape>) {
    let mut tables = vec![table(0, "b")];
    let mut branches = Vec::new();
    for number in 1..=partitions {
        let name = format!("part_{number}");
        branches.push(scan(&name, &format!("(({name}.id = b.ref) AND ({name}.code = b.code) AND ({name}.ref > $1))")));
        tables.push(table(number, &name));
    }
    let branches = json!({ "Node Type": "Append", "Plans": branches });
    (join("Inner", "", scan("b", "((b.id = $1) AND (b.code = $2))"), branches), tables)
}

#[test]
#[ignore = "needs an idle machine"]
fn time_grows_linearly_with_the_partitions() {
    let time_for = |partitions| {
        let (plan, tables) = partitioned_plan(partitions);
        let start = Instant::now();
        let rules = rules_with(&plan, &tables).unwrap();
        let time = start.elapsed();
        assert_eq!(rules.iter().filter(|rule| rule.lookup.is_some()).count(), partitions as usize);
        println!("{partitions} partitions: {time:?}");
        time
    };
    let [few, _, many] = [250, 1_000, 4_000].map(time_for);
    // Linear growth gives a factor of 16, and quadratic growth one of 256.
    assert!(many < few * 64, "{few:?} and {many:?}");
}
