//! A module uses only the layers below it, so that the architecture has no cycles.
//!
//! The layers are the rows of the table in `docs/architecture.md`, lowest first. A new top-level module must be added there.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

/// The row of each module in the table of layers.
fn layers() -> BTreeMap<&'static str, usize> {
    let (_, section) = include_str!("../docs/architecture.md").split_once("\n## Layers\n").expect("the page has a section on layers");
    let rows = section.lines().take_while(|line| !line.starts_with('#')).filter_map(|line| line.strip_prefix("| `"));
    let modules = |row: &'static str| row.split('|').next().unwrap().split(',').map(|name| name.trim_matches([' ', '`']));
    rows.enumerate().flat_map(|(layer, row)| modules(row).map(move |name| (name, layer))).collect()
}

#[test]
fn modules_use_only_lower_layers() {
    let rank = layers();
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let is_missing = |name: &&&str| !src.join(name).is_dir() && !src.join(format!("{name}.rs")).is_file();
    let mut wrong: Vec<_> = rank.keys().filter(is_missing).map(|name| format!("`{name}` is in the table, but is no module")).collect();
    for file in rust_files(&src) {
        let relative = file.strip_prefix(&src).unwrap();
        let own = relative.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs");
        let Some(&own_rank) = rank.get(own) else {
            wrong.push(format!("{} has no place in the layers", relative.display()));
            continue;
        };
        let text = fs::read_to_string(&file).unwrap();
        for (number, line) in text.lines().enumerate() {
            let code = line.split("//").next().unwrap();
            for used in uses(code) {
                match rank.get(used.as_str()) {
                    Some(&used_rank) if used == own || used_rank < own_rank => {}
                    Some(_) => wrong.push(format!("{}:{} uses `{used}`, which is not below `{own}`", relative.display(), number + 1)),
                    // Items that `lib.rs` re-exports at the crate root: errors and the configuration.
                    None if used.starts_with(char::is_uppercase) => {}
                    None => wrong.push(format!("{}:{} uses `{used}`, which has no place in the layers", relative.display(), number + 1)),
                }
            }
        }
    }
    assert!(wrong.is_empty(), "\n{}", wrong.join("\n"));
}

/// The modules that a line refers to, either as `crate::module` or in a list `crate::{module, ...}`.
fn uses(code: &str) -> Vec<String> {
    let mut found = Vec::new();
    for rest in code.split("crate::").skip(1) {
        let names: Vec<&str> = match rest.strip_prefix('{') {
            Some(list) => list.split('}').next().unwrap().split(',').collect(),
            None => vec![rest],
        };
        for name in names {
            let name: String = name.trim().chars().take_while(|c| c.is_alphanumeric() || *c == '_').collect();
            if !name.is_empty() {
                found.push(name);
            }
        }
    }
    found
}

fn rust_files(dir: &Path) -> Vec<PathBuf> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            files.extend(rust_files(&path));
        } else if path.extension().is_some_and(|ending| ending == "rs") {
            files.push(path);
        }
    }
    files.sort();
    files
}
