//! Keeps the chart's example values equal to the configurations that the manual recommends.

use std::{fs, path::Path};

use toml::{Table, Value};

use super::{DOCS, code_blocks};

/// Each use's page, whose first `toml` block is the recommended configuration, and its example in the chart.
const USES: [(&str, &str); 3] =
    [("origins/sql.md", "read-through.yaml"), ("redis.md", "redis.yaml"), ("proxy.md", "proxy.yaml")];

#[test]
fn chart_examples_have_the_recommended_groups_and_quorum() {
    let examples = Path::new(DOCS).join("../deploy/helm/larder/examples");
    for (page, example) in USES {
        let text = fs::read_to_string(Path::new(DOCS).join(page)).unwrap();
        let (_, block) = code_blocks(&text).find(|(language, _)| *language == "toml").unwrap();
        let recommended: Table = block.parse().unwrap();
        let values = fs::read_to_string(examples.join(example)).unwrap();

        assert_eq!(groups_without_urls(&config(&values)), groups_without_urls(&recommended), "{example} and {page}");
        let quorum = recommended.get("cluster").and_then(|cluster| cluster.get("min_members"));
        assert_eq!(Some(min_members(&values)), quorum.and_then(Value::as_integer), "{example} and {page}");
    }
}

/// Returns the groups without their origins' URLs, which depend on where the nodes run.
fn groups_without_urls(config: &Table) -> Table {
    let mut groups = config["groups"].as_table().unwrap().clone();
    for (_, group) in &mut groups {
        if let Some(origin) = group.get_mut("origin").and_then(Value::as_table_mut) {
            origin.remove("url");
        }
    }
    groups
}

/// Returns the TOML in the indented block below `config: |`.
fn config(values: &str) -> Table {
    let (_, rest) = values.split_once("\nconfig: |\n").unwrap();
    let lines = rest.lines().map_while(|line| if line.is_empty() { Some(line) } else { line.strip_prefix("  ") });
    Vec::from_iter(lines).join("\n").parse().unwrap()
}

fn min_members(values: &str) -> i64 {
    values.lines().find_map(|line| line.strip_prefix("minMembers: ")).unwrap().parse().unwrap()
}
