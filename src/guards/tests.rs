use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

const LISTS: [&str; 5] = [
    include_str!("state.rs"),
    include_str!("clusters.rs"),
    include_str!("members.rs"),
    include_str!("connections.rs"),
    include_str!("backups.rs"),
];

/// The cells of each guard's row.
fn rows() -> impl Iterator<Item = Vec<&'static str>> {
    let rows = LISTS.iter().flat_map(|list| list.lines()).filter_map(|line| line.strip_prefix("//! | ")?.strip_suffix(" |"));
    rows.map(|row| row.split(" | ").collect::<Vec<_>>()).filter(|cells| cells[0] != "guard")
}

/// The names between backticks.
fn names(cell: &str) -> Vec<&str> {
    cell.split('`').skip(1).step_by(2).collect()
}

/// Adds the names of all test functions below `dir`.
fn collect_tests(dir: &Path, tests: &mut BTreeSet<String>) {
    for entry in fs::read_dir(dir).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() && !path.ends_with("target") {
            collect_tests(&path, tests);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let source = fs::read_to_string(&path).unwrap();
            let functions = ["#[test]", "#[tokio::test"].iter().flat_map(|attribute| source.split(attribute).skip(1));
            tests.extend(functions.filter_map(|function| Some(function.split_once("fn ")?.1.split_once('(')?.0.to_owned())));
        }
    }
}

#[test]
fn each_guard_names_its_module_and_two_tests() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut tests = BTreeSet::new();
    collect_tests(&root.join("src"), &mut tests);
    collect_tests(&root.join("tests"), &mut tests);

    let mut problems = Vec::new();
    for cells in rows() {
        let [guard, module, _, _, fires, stays_quiet] = cells[..] else { panic!("a row needs six cells: {cells:?}") };
        if [module, fires, stays_quiet].iter().any(|cell| names(cell).is_empty()) {
            problems.push(format!("{guard}: a module or a test is missing"));
        }

        let is_module = |name: &str| root.join("src").join(name.replace("::", "/")).with_extension("rs").is_file();
        let unknown_modules = names(module).into_iter().filter(|name| !is_module(name));
        let unknown_tests = [names(fires), names(stays_quiet)].concat().into_iter().filter(|name| !tests.contains(*name));
        problems.extend(unknown_modules.chain(unknown_tests).map(|name| format!("{guard}: `{name}` does not exist")));
    }

    println!("{} guards", rows().count());
    assert!(rows().next().is_some());
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}
