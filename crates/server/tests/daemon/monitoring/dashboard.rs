//! Reads `dashboards/larder.json`, and runs its queries as Grafana would.

use std::{collections::BTreeSet, time::Duration};

use serde_json::Value;

use super::{between, prometheus::Prometheus, read_from_repository};

fn dashboard() -> Value {
    serde_json::from_str(&read_from_repository("dashboards/larder.json")).unwrap()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

fn text(string: &Value) -> &str {
    string.as_str().unwrap_or_default()
}

/// Returns all rows and panels, including those in collapsed rows.
fn panels(dashboard: &Value) -> impl Iterator<Item = &Value> {
    items(&dashboard["panels"]).flat_map(|outer| [outer].into_iter().chain(items(&outer["panels"])))
}

#[test]
fn every_panel_has_its_own_place_a_description_and_a_unit() {
    let dashboard = dashboard();
    let (mut ids, mut cells) = (BTreeSet::new(), BTreeSet::new());
    for panel in panels(&dashboard) {
        let title = text(&panel["title"]);
        assert!(ids.insert(panel["id"].as_u64().unwrap()), "{title} repeats an id");
        let [x, y, width, height] = ["x", "y", "w", "h"].map(|name| panel["gridPos"][name].as_u64().unwrap());
        assert!(x + width <= 24, "{title} is wider than the grid");
        let mut covered = (x..x + width).flat_map(|x| (y..y + height).map(move |y| (x, y)));
        assert!(covered.all(|cell| cells.insert(cell)), "{title} overlaps another panel");
        if panel["type"] != "row" {
            assert_ne!(text(&panel["description"]), "", "{title}");
            assert_ne!(text(&panel["fieldConfig"]["defaults"]["unit"]), "", "{title}");
            assert_eq!(panel["datasource"]["uid"], "${datasource}", "{title}");
            assert_ne!(items(&panel["targets"]).count(), 0, "{title}");
        }
        for target in items(&panel["targets"]) {
            assert!(text(&target["expr"]).contains(r#"job="$cluster""#), "{title} mixes clusters");
            assert!(panel["type"] != "stat" || target["instant"] == true, "{title} outlives a dead cluster");
        }
    }
    assert!(ids.len() > 40, "found only {} panels", ids.len());
}

/// Asserts that every variable offers the cluster's values, and that every query had data within the last `period`.
pub(super) async fn assert_every_query_has_data(prometheus: &Prometheus, groups: &[&str], period: Duration) {
    let dashboard = dashboard();
    let mut offered = Vec::new();
    for variable in items(&dashboard["templating"]["list"]).filter(|variable| variable["type"] == "query") {
        let arguments = text(&variable["query"]).strip_prefix("label_values(").unwrap().strip_suffix(')').unwrap();
        let (selector, label) = arguments.rsplit_once(", ").unwrap();
        offered.push((text(&variable["name"]), prometheus.label_values(label, &interpolate(selector, "")).await));
    }
    let expected = [("cluster", &["larder"][..]), ("node", &["a", "b", "c"]), ("group", groups)];
    assert_eq!(offered, expected.map(|(name, values)| (name, values.iter().map(ToString::to_string).collect())));

    let annotations = items(&dashboard["annotations"]["list"]).map(|it| (&it["name"], it, &it["titleFormat"]));
    let targets = panels(&dashboard)
        .flat_map(|panel| items(&panel["targets"]).map(|target| (&panel["title"], target, &target["legendFormat"])));
    let mut problems = Vec::new();
    for (title, query, legend) in annotations.chain(targets) {
        // All nodes, and one node as in its own row.
        for node in ["(a|b|c)", "a"] {
            let expression = interpolate(text(&query["expr"]), node);
            let series = prometheus.query_range(&expression, period).await;
            let is_number = |sample: &Value| text(&sample[1]).parse::<f64>().unwrap().is_finite();
            if !series.iter().any(|series| items(&series["values"]).any(is_number)) {
                problems.push(format!("{title} has no data: {expression}"));
            }
            for label in between(text(legend), "{{", "}}") {
                if series.iter().any(|series| series["metric"][label].is_null()) {
                    problems.push(format!("{title} lacks the label {label} for its legend: {expression}"));
                }
            }
        }
    }
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

fn interpolate(expression: &str, node: &str) -> String {
    let variables = [("$cluster", "larder"), ("$node", node), ("$group", ".*"), ("$__rate_interval", "5s")];
    let expression = variables.iter().fold(expression.to_owned(), |text, (name, value)| text.replace(name, value));
    assert!(!expression.contains('$'), "unknown variable in {expression}");
    expression
}
