//! Gathers the licences and notices of the crates in the daemon, including those of the C code that they bundle.

use std::{collections::BTreeMap, fmt::Write, fs};

use crate::{
    TaskResult,
    workspace::{self, DependencyGraph, Package, daemon_packages, files_under},
};

/// The starts of the names of such files and of their folders, in upper case.
const NAMES: [&str; 6] = ["LICENSE", "LICENCE", "UNLICENSE", "COPYING", "COPYRIGHT", "NOTICE"];

const LUA_HEADER: &str = "lua-5.1.5/lua.h";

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
    crates_by_text.insert(lua_licence(graph)?, format!("Lua (MIT): {LUA_HEADER}\n"));
    let mut all = "Larder contains the crates below, and Rust's standard library (MIT OR Apache-2.0).\n".to_owned();
    for (text, crates) in crates_by_text {
        writeln!(all, "\n{}\n{crates}\n{text}", "=".repeat(80))?;
    }
    Ok(all)
}

/// Lua's sources come from a build dependency, and their licence is the last comment of a header.
fn lua_licence(graph: &DependencyGraph) -> TaskResult<String> {
    let sources = graph.packages.iter().find(|package| package.name == "lua-src").ok_or("lua-src is missing.")?;
    let header = fs::read_to_string(sources.manifest_path.with_file_name(LUA_HEADER))?;
    let start = header.rfind("* Copyright").ok_or(format!("{LUA_HEADER} has no licence."))?;
    let lines = header[start..].lines().take_while(|line| !line.ends_with("*/"));
    Ok(Vec::from_iter(lines.map(|line| line.trim_start_matches(['*', ' ']))).join("\n"))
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
