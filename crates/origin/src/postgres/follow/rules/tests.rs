//! Each test shows a plan that narrows, and the smallest change to it after which narrowing would be wrong.

use serde_json::json;
use tokio::time::Instant;

use super::*;

fn table(oid: u32, name: &str) -> TableShape {
    let comparable = [("id", Comparable::Integer), ("ref", Comparable::Integer), ("code", Comparable::Text)];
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
    derive(plan, &Vec::from_iter(&tables), &[Some(Comparable::Integer), Some(Comparable::Text), None], 1)
}

/// Describes the rule of the table `a`.
fn rule_of_a(plan: &Json) -> String {
    let rule = rules(plan).unwrap().into_iter().find(|rule| rule.table == 1).unwrap();
    let bound = rule.bound.iter().map(|(part, column)| format!("{column}=${}", part + 1));
    let words = Vec::from_iter(bound.chain(rule.lookup.map(|lookup| format!("lookup of {}", lookup.column))));
    if words.is_empty() { "all".to_owned() } else { words.join(" ") }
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
    let [first, second] = [r#"t1."ref""#, r#"t0."code""#].map(as_part);
    let expected = format!(
        r#"SELECT DISTINCT t0."id"::text, {first}, {second} FROM ONLY b t0 JOIN ONLY c t1 ON t1."id" = t0."ref" WHERE t0."id" = ANY($1::bigint[])"#
    );
    assert_eq!((&lookup.sql, &lookup.parts[..]), (&expected, &[0, 1][..]));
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
        let parts = [Some(Comparable::Integer), Some(Comparable::Text)];
        let start = Instant::now();
        let rules = derive(&plan, &Vec::from_iter(&tables), &parts, 1).unwrap();
        let time = start.elapsed();
        assert_eq!(rules.iter().filter(|rule| rule.lookup.is_some()).count(), partitions as usize);
        println!("{partitions} partitions: {time:?}");
        time
    };
    let [few, _, many] = [250, 1_000, 4_000].map(time_for);
    // Linear growth gives a factor of 16, and quadratic growth one of 256.
    assert!(many < few * 64, "{few:?} and {many:?}");
}
