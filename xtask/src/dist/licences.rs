//! Gathers the licences and notices of the crates in the daemon, including those of the C code that they bundle.

use std::{collections::BTreeMap, fmt::Write, fs};

use crate::{
    TaskResult,
    workspace::{self, DependencyGraph, Package, daemon_packages, files_under},
};

/// The starts of the names of such files and of their folders, in upper case.
const NAMES: [&str; 6] = ["LICENSE", "LICENCE", "UNLICENSE", "COPYING", "COPYRIGHT", "NOTICE"];

/// Returns each distinct text once, below the crates that have it.
pub(super) fn of_dependencies(graph: &DependencyGraph) -> TaskResult<String> {
    let (linked, mut crates_by_text) = (daemon_packages()?, BTreeMap::<String, String>::new());
    for package in graph.packages.iter().filter(|package| package.source.is_some() && package.is_in(&linked)) {
        let (Package { name, version, .. }, licence) = (package, package.license.as_deref().unwrap_or_default());
        for (file, text) in texts(package)? {
            writeln!(
                crates_by_text.entry(text.trim_end().into()).or_default(),
                "{name} {version} ({licence}): {file}"
            )?;
        }
    }
    let mut all = "Larder contains the crates below, and Rust's standard library (MIT OR Apache-2.0).\n".to_owned();
    for (text, crates) in crates_by_text {
        writeln!(all, "\n{}\n{crates}\n{text}", "=".repeat(80))?;
    }
    Ok(all)
}

/// Returns the paths and contents of a crate's licences and notices.
fn texts(package: &Package) -> TaskResult<Vec<(String, String)>> {
    let (dir, mut texts) = (package.manifest_path.with_file_name(""), Vec::new());
    for file in files_under(&dir)? {
        if file.to_uppercase().split('/').any(|part| NAMES.iter().any(|name| part.starts_with(name))) {
            let text = String::from_utf8_lossy(&fs::read(dir.join(&file))?).into_owned();
            texts.push((file, text));
        }
    }
    if texts.is_empty() {
        texts.push(("the standard text, because the crate has no file".into(), standard_text(package)?));
    }
    Ok(texts)
}

fn standard_text(Package { name, license, authors, .. }: &Package) -> TaskResult<String> {
    let ours = fs::read_to_string(workspace::root().join("LICENSE-MIT"))?;
    match ours.find("Permission is hereby granted") {
        Some(terms) if license.as_deref() == Some("MIT") && !authors.is_empty() => {
            Ok(format!("Copyright (c) {}\n\n{}", authors.join(", "), &ours[terms..]))
        }
        _ => Err(format!("{name} has no licence file: add its text in {}.", file!()).into()),
    }
}
