//! The structure of the source code: which modules import each other, and which of them ask the
//! operating system for the time or for random numbers.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// A path of modules below the root of the crate.
type Module = Vec<String>;

/// The sources of the libraries. `kad-node/src` has the HTTP API and the CLI.
const LIBRARIES: [&str; 5] = [
    "kad-core/src",
    "kad-net/src",
    "kad-store/src",
    "kad-node/dht/src",
    "kad-node/apps/src",
];

/// The modules of the DHT node and of the applications that serve only real sockets, interfaces or
/// files, that replace the network in tests, or that are the environment itself.
const OUTSIDE_SIMULATION: &[&str] = &[
    "connectivity/interfaces",
    "connectivity/mainline",
    "connectivity/port_mapping",
    "environment",
    "identity",
    "files/directory",
    "files/faulty",
    "files/partial_file",
    "services",
];

/// The compiler checks the order of the crates. These pairs of modules share a crate.
#[test]
fn no_module_imports_a_module_that_is_built_on_it() {
    let forbidden = [
        ("kad-node/apps/src", "members", "files"),
        ("kad-node/apps/src", "members", "services"),
        ("kad-node/apps/src", "files", "services"),
        ("kad-node/apps/src", "services", "files"),
        ("kad-node/src", "api", "cli"),
    ];
    let mut wrong = BTreeSet::new();
    for (root, from, to) in forbidden {
        let files = source_files(root);
        let is_in = |module: &Module, name| module.first().is_some_and(|first| first == name);
        for (module, path) in files.iter().filter(|(module, _)| is_in(module, from)) {
            for import in imports(&fs::read_to_string(path).expect("sources are text")) {
                if is_in(&resolve(module, import, &files), to) {
                    wrong.insert(format!("{} imports {to}", module.join("/")));
                }
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

/// The top modules of kad-core. Each may import only earlier modules.
const CORE_LAYERS: &str = "error_chain slab time crypto id contact network rng record limits protocol \
    config routing lookup quorum roster interface clocks task replication cluster operation query wire kademlia \
    driver endpoint mainline";

#[test]
fn the_modules_of_the_core_import_only_lower_layers() {
    let files = source_files("kad-core/src");
    let imports_of = |path| imports(&fs::read_to_string(path).expect("sources are text"));
    let layer = |name: &str| CORE_LAYERS.split(' ').position(|layer| layer == name);

    // An item of the crate root counts for the module from which the root exports it.
    let exports = imports_of(&files[&Module::new()]);
    let origin = |name: &str| {
        let export = exports
            .iter()
            .find(|path| path.last().is_some_and(|last| last == name));
        export.map(|path| path[1].clone())
    };
    let layer_of_item = |name: &str| {
        let names = std::iter::successors(Some(name.to_owned()), |name| origin(name));
        names.take(3).find_map(|name| layer(&name))
    };

    let mut wrong = BTreeSet::new();
    for (module, path) in files.iter().filter(|(module, _)| !module.is_empty()) {
        let own = layer(&module[0]).expect("each module has a layer");
        for import in imports_of(path).iter().filter(|path| path[0] == "crate") {
            if layer_of_item(&import[1]).is_none_or(|imported| imported > own) {
                wrong.insert(format!("{} imports {}", module.join("/"), import[1]));
            }
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn only_the_policy_and_the_codec_tell_the_kinds_of_network_apart() {
    let mut wrong = Vec::new();
    for (module, path) in source_files("kad-core/src") {
        let code = code_of(&fs::read_to_string(path).expect("sources are text"));
        let is_exempt = module
            .first()
            .is_some_and(|top| top == "network" || top == "wire");
        let tests_kind = |line: &&str| {
            let is_match = ["=>", "==", "!=", "matches!"]
                .iter()
                .any(|test| line.contains(test));
            line.contains("NetworkKind::") && is_match || line.contains(".is_trusted()")
        };
        let lines = code.lines().filter(tests_kind).filter(|_| !is_exempt);
        wrong.extend(lines.map(|line| format!("{}: {}", module.join("/"), line.trim())));
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[test]
fn a_node_gets_its_clocks_random_numbers_and_threads_from_its_environment() {
    let forbidden = [
        "UnixTime::system",
        "Now::system",
        "SystemTime",
        "std::time::Instant",
        "Duration, Instant",
        "getrandom",
        "RandomState",
        "spawn_blocking",
        "thread::",
    ];
    let mut found = Vec::new();
    let files = ["kad-node/dht/src", "kad-node/apps/src"].map(source_files);
    for (module, path) in files.into_iter().flatten() {
        let module = module.join("/");
        if OUTSIDE_SIMULATION
            .iter()
            .any(|outside| module.starts_with(outside))
        {
            continue;
        }
        let code = code_of(&fs::read_to_string(path).expect("sources are text"));
        // The core has types named `Duration` and `Instant` too.
        for line in code
            .lines()
            .filter(|line| !line.starts_with("use kad_core"))
        {
            if forbidden.iter().any(|word| line.contains(word)) {
                found.push(format!("{module}: {}", line.trim()));
            }
        }
    }
    assert!(found.is_empty(), "{found:#?}");
}

#[test]
fn no_source_files_import_each_other_in_a_cycle() {
    let mut cycles = Vec::new();
    for root in LIBRARIES.into_iter().chain(["kad-node/src"]) {
        let files = in_cycles(&source_files(root)).into_iter();
        cycles.extend(files.map(|module| format!("{root}/{}", module.join("/"))));
    }
    assert!(
        cycles.is_empty(),
        "these files import each other in a cycle: {cycles:#?}"
    );
}

/// An application has other flags and commands. The hints of the HTTP API are for operators of the
/// daemon.
#[test]
fn messages_of_the_libraries_name_no_flag_or_command() {
    for root in LIBRARIES {
        for path in source_files(root).values() {
            let text = fs::read_to_string(path).expect("sources are text");
            let mut code = text
                .lines()
                .filter(|line| !line.trim_start().starts_with("//"));
            assert_eq!(
                code.find(|line| line.contains(" --") || line.contains("'kad-node ")),
                None,
                "{path:?}"
            );
        }
    }
}

#[test]
fn nested_imports_and_paths_in_code_are_found() {
    let code = "use crate::{a, b::{self, C as D}};\nuse super::e; // crate::comment\npub(crate) fn f() { crate::g::h() }";
    let found: Vec<String> = imports(code).iter().map(|path| path.join("::")).collect();
    assert_eq!(
        found,
        [
            "crate::a",
            "crate::b::self",
            "crate::b::C",
            "super::e",
            "crate::g::h"
        ]
    );
}

/// The modules that import themselves through others. Importing a parent module is no cycle: it
/// declares its children.
fn in_cycles(files: &BTreeMap<Module, PathBuf>) -> Vec<Module> {
    let targets = |(module, path): (&Module, &PathBuf)| {
        let code = fs::read_to_string(path).expect("sources are text");
        let targets = imports(&code)
            .into_iter()
            .map(|path| resolve(module, path, files));
        let targets: BTreeSet<Module> = targets
            .filter(|target| !module.starts_with(target))
            .collect();
        (module.clone(), targets)
    };
    let graph: BTreeMap<Module, BTreeSet<Module>> = files.iter().map(targets).collect();
    let reaches_itself = |module: &&Module| {
        let mut reached = BTreeSet::new();
        let mut next = vec![*module];
        while let Some(from) = next.pop() {
            next.extend(graph[from].iter().filter(|target| reached.insert(*target)));
        }
        reached.contains(*module)
    };
    graph.keys().filter(reaches_itself).cloned().collect()
}

/// The modules below a directory of the repository, with their files.
fn source_files(directory: &str) -> BTreeMap<Module, PathBuf> {
    let source = Path::new(env!("CARGO_MANIFEST_DIR"))
        .join("..")
        .join(directory);
    let mut files = BTreeMap::new();
    find_files(&source, &source, &mut files);
    files
}

/// All modules with their files, except tests and programs, in which `crate` is another root.
fn find_files(root: &Path, folder: &Path, files: &mut BTreeMap<Module, PathBuf>) {
    for entry in fs::read_dir(folder).expect("the crates are beside each other") {
        let path = entry.expect("the sources can be listed").path();
        let name = path
            .file_stem()
            .and_then(|name| name.to_str())
            .expect("a name");
        if name == "tests" || name == "main" {
            continue;
        }
        if path.is_dir() {
            find_files(root, &path, files);
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            let module = path.with_extension("");
            let module = module.strip_prefix(root).expect("it is below the root");
            let names = module
                .iter()
                .map(|name| name.to_string_lossy().into_owned());
            let module = names.filter(|name| name != "lib").collect();
            files.insert(module, path);
        }
    }
}

/// The file that a path leads to. Items that `lib.rs` re-exports lead to the root, which does not
/// count.
fn resolve(from: &Module, path: Vec<String>, files: &BTreeMap<Module, PathBuf>) -> Module {
    let mut target = from.clone();
    for name in path {
        match name.as_str() {
            "crate" => target.clear(),
            "super" => drop(target.pop()),
            "self" => {}
            _ => target.push(name),
        }
    }
    while !target.is_empty() && !files.contains_key(&target) {
        target.pop();
    }
    target
}

/// The text of a file without its comments, and without the tests at its end.
fn code_of(text: &str) -> String {
    let code = text.split("\nmod tests {").next().unwrap_or_default();
    code.lines()
        .flat_map(|line| [line.split("//").next().unwrap_or(line), "\n"])
        .collect()
}

/// All paths that begin with `crate`, `super` or `self`, up to the tests at the end of a file.
fn imports(text: &str) -> Vec<Vec<String>> {
    let code = code_of(text);
    let mut found = Vec::new();
    let mut rest = code.as_str();
    while let Some(at) = rest.find("::") {
        let is_name = |c: char| c.is_alphanumeric() || c == '_';
        let start = rest[..at]
            .rfind(|c| !is_name(c))
            .map_or(0, |before| before + 1);
        rest = match &rest[start..at] {
            "crate" | "super" | "self" => read_tree(&rest[start..], &[], &mut found),
            _ => &rest[at + 2..],
        };
    }
    found
}

/// Reads a path, or a tree of them in braces, and returns the text after it.
fn read_tree<'t>(text: &'t str, prefix: &[String], found: &mut Vec<Vec<String>>) -> &'t str {
    let mut path = prefix.to_vec();
    let mut rest = text.trim_start();
    loop {
        if let Some(mut inner) = rest.strip_prefix('{') {
            while !inner.trim_start().starts_with('}') {
                inner = read_tree(inner, &path, found);
                // After a name there may be `as` and another one.
                inner = &inner[inner.find([',', '}']).expect("a closed brace")..];
                inner = inner.strip_prefix(',').unwrap_or(inner);
            }
            return &inner.trim_start()[1..];
        }
        let end = rest
            .find(|c: char| !c.is_alphanumeric() && c != '_')
            .unwrap_or(rest.len());
        path.push(rest[..end].to_owned());
        rest = &rest[end..];
        match rest.strip_prefix("::") {
            Some(more) => rest = more,
            None => break,
        }
    }
    found.push(path);
    rest
}
