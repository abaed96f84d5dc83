//! Finds import cycles between files. A module and its submodules form one unit, so they may import each
//! other, and an import of a submodule counts as an import of the whole unit.

use std::collections::{BTreeMap, BTreeSet};

use crate::source::File;

/// The source folder of a crate, followed by the names of the modules, such as
/// `["node", "machine", "dedup"]`.
type ModulePath<'a> = Vec<&'a str>;

/// Returns the imports of product code that are part of a cycle or connect two cycles.
pub fn cycles<'a>(files: impl Iterator<Item = &'a File>) -> Vec<String> {
    let modules: BTreeMap<ModulePath, &File> =
        files.filter_map(|file| Some((module_path(&file.path)?, file))).collect();
    let mut imports = BTreeSet::new();
    for (module, file) in &modules {
        let lines: Vec<&str> = file.product_code().into_iter().map(|(_, line)| line).collect();
        for path in paths(&lines.join("\n")) {
            let item = resolve(module, &path);
            // The longest prefix that is a file defines the item.
            let target = (1..=item.len())
                .rev()
                .find_map(|length| modules.keys().find(|other| other[..] == item[..length]));
            if let Some(target) =
                target.filter(|target| !module.starts_with(target) && !target.starts_with(module))
            {
                // The import connects the two units directly below the common ancestor.
                let depth = module.iter().zip(target).take_while(|(own, other)| own == other).count();
                imports.insert((&module[..=depth], &target[..=depth]));
            }
        }
    }
    keep_cycles(&mut imports);
    imports.iter().map(|(from, to)| format!("{} -> {}", file_path(from), file_path(to))).collect()
}

fn file_path(module: &[&str]) -> String {
    format!("{}/src/{}.rs", module[0], module[1..].join("/"))
}

/// Removes imports until each remaining module both imports another one and is imported.
pub fn keep_cycles<T: Copy + Ord>(imports: &mut BTreeSet<(T, T)>) {
    loop {
        let (importing, imported): (BTreeSet<T>, BTreeSet<T>) = imports.iter().copied().unzip();
        let before = imports.len();
        imports.retain(|(from, to)| imported.contains(from) && importing.contains(to));
        if imports.len() == before {
            return;
        }
    }
}

/// Returns the module of a file, or `None` for a file outside a source folder.
fn module_path(file: &str) -> Option<ModulePath<'_>> {
    let (folder, relative) = file.strip_suffix(".rs")?.split_once("/src/")?;
    let names = relative.split('/').filter(|_| !["lib", "main"].contains(&relative));
    Some(std::iter::once(folder).chain(names).collect())
}

/// Converts a path in the code of `module` to an absolute one.
fn resolve<'a>(module: &[&'a str], path: &'a str) -> ModulePath<'a> {
    let mut resolved = module.to_vec();
    for name in path.split("::") {
        match name {
            "crate" => resolved.truncate(1),
            "super" => drop(resolved.pop()),
            "self" => {}
            name => resolved.push(name),
        }
    }
    resolved
}

/// Returns the paths that start with `crate` or `super`. Each name in braces results in its own path.
fn paths(code: &str) -> Vec<String> {
    let mut found = Vec::new();
    // The path before each open brace of a `use` declaration.
    let mut prefixes: Vec<String> = Vec::new();
    for token in code.split_inclusive(|c: char| !c.is_alphanumeric() && c != '_' && c != ':') {
        let word = token.trim_end_matches(|c: char| !c.is_alphanumeric() && c != '_' && c != ':');
        let path = format!("{}{word}", prefixes.last().map_or("", String::as_str));
        if token.ends_with("::{") {
            prefixes.push(path);
            continue;
        }
        if !word.is_empty() && (path.starts_with("crate::") || path.starts_with("super::")) {
            found.push(path);
        }
        if token.ends_with('}') {
            prefixes.pop();
        }
    }
    found
}

#[test]
fn siblings_that_import_each_other_are_found() {
    let files = [
        File::new("a/src/lib.rs", "pub use read::Reader;"),
        File::new("a/src/read.rs", "use crate::read::csv::Csv;"),
        File::new("a/src/read/csv.rs", "use super::{\n    Reader,\n    row::{self, Row},\n};"),
        File::new("a/src/read/row.rs", "fn f() { crate::read::csv::parse(); }"),
        File::new("a/src/read/json.rs", "use super::row::Row;\n#[cfg(test)]\nuse crate::write::Writer;"),
        File::new("a/src/write.rs", "use crate::read::json::Json;"),
        File::new("b/src/read/row.rs", "use super::json::Json;"),
    ];
    assert_eq!(
        cycles(files.iter()),
        ["a/src/read/csv.rs -> a/src/read/row.rs", "a/src/read/row.rs -> a/src/read/csv.rs"]
    );
}

#[test]
fn cycle_through_a_submodule_is_found() {
    let files = [
        File::new("a/src/run/page.rs", "use super::stage::Hits;"),
        File::new("a/src/run/stage.rs", "mod fuse;"),
        File::new("a/src/run/stage/fuse.rs", "use crate::run::page::Page;"),
    ];
    assert_eq!(
        cycles(files.iter()),
        ["a/src/run/page.rs -> a/src/run/stage.rs", "a/src/run/stage.rs -> a/src/run/page.rs"]
    );
}
