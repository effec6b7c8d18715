//! The baseline's text format, and the comparison of two listings.
//!
//! An unindented line is the main path of an item. The indented lines below it are facts about the item: its
//! declaration, its members, its traits and its other paths. `Self` stands for the item.

use std::collections::{BTreeMap, BTreeSet};

/// Starts a fact that names another path of the item.
pub(crate) const ALIAS: &str = "also ";

/// Starts a fact that names a trait of the item. All such facts of an item share one line.
pub(crate) const IMPLEMENTS: &str = "is ";

/// The facts about each item, by its main path.
#[derive(Default)]
pub(crate) struct Listing(BTreeMap<String, BTreeSet<String>>);

impl Listing {
    pub(crate) fn add(&mut self, item: &str, fact: String) {
        self.0.entry(item.to_owned()).or_default().insert(fact);
    }

    pub(crate) fn parse(text: &str) -> Self {
        let mut listing = Self::default();
        let mut item = "";
        for line in text.lines() {
            let fact = line.trim_start();
            if fact == line {
                item = line;
            } else if let Some(traits) = fact.strip_prefix(IMPLEMENTS) {
                traits.split("; ").for_each(|name| listing.add(item, format!("{IMPLEMENTS}{name}")));
            } else {
                listing.add(item, fact.to_owned());
            }
        }
        listing
    }

    pub(crate) fn render(&self, crate_name: &str) -> String {
        let mut text = String::new();
        for (item, facts) in self.0.iter().filter(|(item, _)| item.split("::").next() == Some(crate_name)) {
            text += &format!("{item}\n");
            text.extend(facts.iter().filter(|fact| !fact.starts_with(IMPLEMENTS)).map(|fact| format!("  {fact}\n")));
            let traits: Vec<&str> = facts.iter().filter_map(|fact| fact.strip_prefix(IMPLEMENTS)).collect();
            if !traits.is_empty() {
                text += &format!("  {IMPLEMENTS}{}\n", traits.join("; "));
            }
        }
        text
    }

    /// Returns the items and facts that `current` lacks. Two paths are equal if they name the same item in `current`.
    pub(crate) fn missing_from(&self, current: &Self) -> Vec<String> {
        let resolve = current.resolver();
        let mut missing = Vec::new();
        for (item, facts) in &self.0 {
            let Some(current_facts) = current.0.get(&resolve(item)) else {
                missing.push(item.clone());
                continue;
            };
            let current_facts: BTreeSet<String> = current_facts.iter().map(|fact| resolve(fact)).collect();
            // A function may become `const`.
            let holds = |fact: &str| current_facts.contains(fact) || current_facts.contains(&format!("const {fact}"));
            let lost = facts.iter().filter(|fact| !holds(&resolve(fact)));
            missing.extend(lost.map(|fact| format!("{item}: {fact}")));
        }
        missing
    }

    /// Returns a function that replaces each alias in a text with the main path of its item.
    fn resolver(&self) -> impl Fn(&str) -> String {
        let main_paths: BTreeMap<&str, &str> = self.aliases().collect();
        move |text| replace_paths(text, |path| main_paths.get(path).unwrap_or(&path).to_string())
    }

    /// Returns each alias with the main path of its item.
    fn aliases(&self) -> impl Iterator<Item = (&str, &str)> {
        self.facts().filter_map(|(item, fact)| Some((fact.strip_prefix(ALIAS)?, item)))
    }

    fn facts(&self) -> impl Iterator<Item = (&str, &str)> {
        self.0.iter().flat_map(|(item, facts)| facts.iter().map(move |fact| (item.as_str(), fact.as_str())))
    }
}

/// Applies `replace` to every identifier or `::`-separated path in `text`.
pub(crate) fn replace_paths(text: &str, replace: impl Fn(&str) -> String) -> String {
    let is_in_name = |c: char| c.is_alphanumeric() || c == '_';
    let replace_piece = |piece: &str| {
        let path = piece.trim_end_matches(|c| !is_in_name(c));
        replace(path) + &piece[path.len()..]
    };
    text.split_inclusive(|c| !is_in_name(c) && c != ':').map(replace_piece).collect()
}

const EXAMPLE: &str = "a::Old\n  struct Self\n  is Clone; Send\nb::open\n  fn Self(u8) -> Option<a::Old>\n";

fn missing_from_example(current: &str) -> Vec<String> {
    Listing::parse(EXAMPLE).missing_from(&Listing::parse(current))
}

#[test]
fn a_renamed_type_is_compatible_only_with_an_alias() {
    let renamed = EXAMPLE.replace("Old", "New");
    assert_eq!(missing_from_example(&renamed), ["a::Old", "b::open: fn Self(u8) -> Option<a::Old>"]);
    assert!(missing_from_example(&format!("{renamed}a::New\n  also a::Old\n")).is_empty());
}

#[test]
fn a_lost_trait_and_a_changed_signature_are_reported() {
    let changed = EXAMPLE.replace("Send", "Sync").replace("u8", "u16");
    assert_eq!(missing_from_example(&changed), ["a::Old: is Send", "b::open: fn Self(u8) -> Option<a::Old>"]);
}
