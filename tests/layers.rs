//! The modules in `src/` and `benches/versus/` have no import cycles.
//!
//! A top-level module uses only the layers below it. The layers are the rows of the table in `docs/architecture.md`, lowest first. A new
//! top-level module must be added there. A module's `tests.rs` may also use `testing`, to run whole members.
//!
//! At every level, sibling modules do not import each other in a cycle. A module includes its descendants, and an item belongs to the
//! module that defines it, even if it is imported through a re-export. A child may use the items of its parent. Test code is exempt.
//!
//! Only the module `system` depends on the operating system.

use std::collections::{BTreeMap, BTreeSet};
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
    let mut violations: Vec<_> = rank.keys().filter(is_missing).map(|name| format!("`{name}` is in the table, but is no module")).collect();
    for file in rust_files(&src) {
        let relative = file.strip_prefix(&src).unwrap();
        let own = relative.iter().next().unwrap().to_str().unwrap().trim_end_matches(".rs");
        let Some(&own_rank) = rank.get(own) else {
            violations.push(format!("{} has no place in the layers", relative.display()));
            continue;
        };
        let text = fs::read_to_string(&file).unwrap();
        for (number, line) in text.lines().enumerate() {
            let code = line.split("//").next().unwrap();
            for used in uses(code) {
                match rank.get(used.as_str()) {
                    Some(&used_rank) if used == own || used_rank < own_rank => {}
                    Some(_) if used == "testing" && relative.ends_with("tests.rs") => {}
                    Some(_) => violations.push(format!("{}:{} uses `{used}`, which is not below `{own}`", relative.display(), number + 1)),
                    // Items that `lib.rs` re-exports at the crate root: errors and the configuration.
                    None if used.starts_with(char::is_uppercase) => {}
                    None => {
                        violations.push(format!("{}:{} uses `{used}`, which has no place in the layers", relative.display(), number + 1))
                    }
                }
            }
        }
    }
    assert!(violations.is_empty(), "\n{}", violations.join("\n"));
}

#[test]
fn sibling_modules_have_no_cycles() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    for (root, dir) in [("lib.rs", src.clone()), ("main.rs", src.join("bin/quorate")), ("main.rs", src.with_file_name("benches/versus"))] {
        let edges = sibling_imports(&dir, &fs::read_to_string(dir.join(root)).unwrap());
        let cyclic = edges.iter().filter(|(edge, _)| is_in_cycle(&edges, edge));
        let lines: Vec<_> = cyclic.map(|((from, to), example)| format!("{from} -> {to} ({example})")).collect();
        assert!(lines.is_empty(), "import cycles below {root}; move the shared items into a module of their own:\n{}", lines.join("\n"));
    }
}

#[test]
fn cycles_are_found_in_every_form_of_import() {
    let has_cycle = |code: &str| {
        let source = format!("mod top {{ pub use b::B as Alias; struct Own; mod a {{ {code} }} mod b {{ use super::a::A; }} }}");
        is_in_cycle(&sibling_imports(Path::new(""), &source), &("top::b".into(), "top::a".into()))
    };
    for code in [
        "use super::b::B;",
        "use super::b::*;",
        "use super::Alias;",
        "use crate::{\n top::{Own, b::{self}},\n};",
        "use crate::top; fn f() { top::b::g::<u8>() }",
        "mod child { fn f(_: super::super::b::B) {} }",
        "#[cfg(test)] fn f() {} fn g<'a>() { ('\"', r#\"\"\"#, crate::top::b::B) }",
        "struct S { #[cfg(test)] x: u8 } use super::b;",
    ] {
        assert!(has_cycle(code), "{code}");
    }
    for code in
        ["use super::Own;", "// super::b::B\n", "const S: &str = \"\\\" super::b::B\";", "#[cfg(test)] mod tests { use crate::top::b; }"]
    {
        assert!(!has_cycle(code), "{code}");
    }
}

#[test]
fn only_one_module_depends_on_the_system() {
    let src = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
    let mut violations = Vec::new();
    for file in rust_files(&src) {
        let module = file.strip_prefix(&src).unwrap().with_extension("");
        if module == Path::new("system") || module.starts_with("system/linux") {
            continue;
        }

        let source = fs::read_to_string(&file).unwrap();
        // Tests may measure their process through `/proc`.
        let is_test = module.iter().any(|name| name == "tests");
        let found = system_dependencies(&source).into_iter().filter(|token| !(is_test && token.starts_with('"')));
        violations.extend(found.map(|token| format!("{}: {token}", file.display())));
    }
    assert!(violations.is_empty(), "move these into src/system, and give them a portable form:\n{}", violations.join("\n"));
}

#[test]
fn system_dependencies_are_found_in_every_form() {
    for (code, expected) in [
        ("#[cfg(all(not(test),\n target_os = \"linux\"))] fn f() {}", &["target_os"][..]),
        ("#![cfg_attr(unix, allow(unused))]", &["unix"]),
        ("if cfg!(portable) {}", &["portable"]),
        ("use rustix::fs::{fadvise, flock};", &["fadvise"]),
        ("read(\"/proc/stat\")", &["\"/proc/stat\""]),
        ("#[cfg(test)] use std::os::unix; // cfg(windows)", &[]),
    ] {
        assert_eq!(system_dependencies(code), expected, "{code}");
    }
}

/// The conditions on the system in a source file, and its uses of Linux's best-known extensions. `tests/platforms/macos` finds the others.
fn system_dependencies(source: &str) -> Vec<&str> {
    // `target_env` is allowed: it selects the binary's allocator, which must stay out of the library.
    const CONDITIONS: [&str; 7] = ["portable", "target_arch", "target_family", "target_os", "target_vendor", "unix", "windows"];
    const EXTENSIONS: [&str; 7] = ["fadvise", "fallocate", "linux", "memfd_create", "renameat_with", "statx", "sysinfo"];

    let tokens = tokenize(source);
    let mut found = Vec::new();
    for (at, token) in tokens.iter().enumerate() {
        if let ["cfg" | "cfg_attr", "(", rest @ ..] | ["cfg" | "cfg_select", "!", _, rest @ ..] = &tokens[at..] {
            found.extend(rest[..item_len(rest)].iter().copied().filter(|name| CONDITIONS.contains(name)));
        } else if EXTENSIONS.contains(token) || token.starts_with("\"/proc/") || token.starts_with("\"/sys/") {
            found.push(*token);
        }
    }
    found
}

/// Pairs of sibling modules of which the first imports from the second, each with one such import.
type Edges = BTreeMap<(String, String), String>;

/// The imports between siblings in a crate, given its directory and the source of its root.
fn sibling_imports(dir: &Path, root: &str) -> Edges {
    let mut tree = ModuleTree::default();
    tree.scan(&["crate".into()], dir, &tokenize(root));
    let edge = |(module, path): &(Segments, Segments)| {
        let target = tree.resolve(module, path);
        let level = module.iter().zip(&target).position(|(from, to)| from != to)?;
        Some(((module[1..=level].join("::"), target[1..=level].join("::")), format!("{} uses {}", module.join("::"), path.join("::"))))
    };
    tree.paths.iter().filter_map(edge).collect()
}

fn is_in_cycle(edges: &Edges, edge: &(String, String)) -> bool {
    let (mut reached, mut pending) = (BTreeSet::new(), vec![&edge.1]);
    while let Some(next) = pending.pop() {
        pending.extend(edges.keys().filter(|(from, to)| from == next && reached.insert(to)).map(|(_, to)| to));
    }
    edges.contains_key(edge) && reached.contains(&edge.0)
}

/// The segments of a Rust path.
type Segments = Vec<String>;

/// The modules of a crate and the paths in their code, without test code.
#[derive(Default)]
struct ModuleTree {
    modules: BTreeSet<Segments>,
    /// For each name that a `use` binds (its module's path, then the name), the path as written.
    imports: BTreeMap<Segments, Segments>,
    /// Each path as written, after the module that contains it.
    paths: BTreeSet<(Segments, Segments)>,
}

impl ModuleTree {
    /// Adds `module` and its descendants, whose files are in `dir`.
    fn scan(&mut self, module: &[String], dir: &Path, mut tokens: &[&str]) {
        self.modules.insert(module.to_vec());
        loop {
            tokens = match tokens {
                [] => return,
                ["#", "[", "cfg", "(", "test", ..] | ["#", "[", "cfg", "(", "all", "(", "test", ..] => {
                    let rest = &tokens[tokens.iter().position(|token| *token == "]").unwrap() + 1..];
                    &rest[item_len(rest)..]
                }
                ["mod", name, ";", rest @ ..] => {
                    let source = fs::read_to_string(dir.join(format!("{name}.rs"))).unwrap();
                    self.scan(&join(module, name), &dir.join(name), &tokenize(&source));
                    rest
                }
                ["mod", name, "{", ..] => {
                    let (item, rest) = tokens.split_at(item_len(tokens));
                    self.scan(&join(module, name), &dir.join(name), &item[3..]);
                    rest
                }
                ["use", rest @ ..] => self.scan_path(module, Vec::new(), rest, true),
                [_, "::", ..] if tokens[0].starts_with(is_word) => self.scan_path(module, Vec::new(), tokens, false),
                [_, rest @ ..] => rest,
            };
        }
    }

    /// Adds the path or the `use` tree at the start of `tokens`, appended to `path`. Returns the remaining tokens.
    fn scan_path<'a, 'b>(&mut self, module: &[String], mut path: Segments, tokens: &'a [&'b str], is_use: bool) -> &'a [&'b str] {
        let (alias, rest) = match tokens {
            ["{", ..] => {
                let mut rest = tokens;
                while !matches!(rest, ["}", ..] | [",", "}", ..]) {
                    rest = self.scan_path(module, path.clone(), &rest[1..], is_use);
                }
                return &rest[if rest[0] == "," { 2 } else { 1 }..];
            }
            [name, "::", rest @ ..] => return self.scan_path(module, join(&path, name), rest, is_use),
            [_, "as", alias, rest @ ..] if is_use => (Some(alias.to_string()), rest),
            _ => (None, &tokens[1..]),
        };
        if tokens[0] != "self" {
            path.push(tokens[0].into());
        }
        if is_use {
            self.imports.insert(join(module, alias.as_ref().or(path.last()).unwrap()), path.clone());
        }
        self.paths.insert((module.to_vec(), path));
        rest
    }

    /// The module that `path`, written in `module`, leads to. Follows imports until it reaches the definition, or leaves the crate.
    fn resolve(&self, module: &[String], path: &[String]) -> Segments {
        let Some((name, rest)) = path.split_first() else { return module.to_vec() };
        let item = join(module, name);
        match (name.as_str(), self.imports.get(&item)) {
            ("crate", _) => self.resolve(&module[..1], rest),
            ("super", _) => self.resolve(&module[..module.len() - 1], rest),
            ("self", _) => self.resolve(module, rest),
            _ if self.modules.contains(&item) => self.resolve(&item, rest),
            (_, Some(import)) if import[0] != *name => self.resolve(module, &[import, rest].concat()),
            _ => module.to_vec(),
        }
    }
}

fn join(path: &[String], name: &str) -> Segments {
    [path, &[name.into()]].concat()
}

fn is_word(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The number of tokens in the item or statement at the start of `tokens`. For a field, it includes the fields after it.
fn item_len(tokens: &[&str]) -> usize {
    let mut depth = 0;
    for (at, token) in tokens.iter().enumerate() {
        match (*token, depth) {
            (";", 0) | ("}", 1) => return at + 1,
            (")" | "]" | "}", 0) => return at,
            ("(" | "[" | "{", _) => depth += 1,
            (")" | "]" | "}", _) => depth -= 1,
            _ => {}
        }
    }
    tokens.len()
}

/// Splits source code into words, literals and punctuation. Drops whitespace and line comments.
fn tokenize(mut source: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    while let Some(first) = source.chars().next() {
        let end_of = |pattern: &str, from: usize| source[from..].find(pattern).map_or(source.len(), |at| from + at + pattern.len());
        let is_escaped = |at: usize| source[..at].bytes().rev().take_while(|byte| *byte == b'\\').count() % 2 == 1;
        let hashes = source.strip_prefix('r').or(source.strip_prefix("br")).map(|rest| rest.split_at(rest.find(|c| c != '#').unwrap_or(0)));
        let len = match (first, hashes) {
            (_, Some((hashes, rest))) if rest.starts_with('"') => end_of(&format!("\"{hashes}"), end_of("\"", 0)),
            ('/', _) if source.starts_with("//") => end_of("\n", 0),
            (':', _) if source.starts_with("::") => 2,
            ('\'', _) if source.starts_with("'\\") => end_of("'", 3),
            ('\'', _) if source.chars().nth(2) == Some('\'') => end_of("'", 1),
            ('"', _) => source.match_indices('"').skip(1).map(|(at, _)| at).find(|at| !is_escaped(*at)).unwrap() + 1,
            _ if is_word(first) => source.find(|c| !is_word(c)).unwrap_or(source.len()),
            _ => first.len_utf8(),
        };
        if !first.is_whitespace() && !source.starts_with("//") {
            tokens.push(&source[..len]);
        }
        source = &source[len..];
    }
    tokens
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
