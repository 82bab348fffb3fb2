//! Checks that no crate has an import cycle among its modules, so that modules can be read in dependency order. Cargo
//! already rejects cycles between crates. The test is in this crate because it is built first.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use syn::{Item, UseTree, Visibility, visit::Visit};

/// A module's own items, its re-exports, and the paths that it references.
#[derive(Default)]
struct Module {
    children: BTreeSet<String>,
    items: BTreeSet<String>,
    /// Re-exports as (local name, original path). The name `*` denotes a glob.
    re_exports: Vec<(String, Vec<String>)>,
    names: Vec<Vec<String>>,
}

/// The modules of one crate, by their paths from its root.
#[derive(Default)]
struct Modules(BTreeMap<Vec<String>, Module>);

struct Paths<'a>(&'a mut Vec<Vec<String>>);

impl Visit<'_> for Paths<'_> {
    fn visit_path(&mut self, path: &syn::Path) {
        let segments: Vec<String> = path.segments.iter().map(|segment| segment.ident.to_string()).collect();
        if segments.len() > 1 {
            self.0.push(segments);
        }
        syn::visit::visit_path(self, path);
    }
}

fn leaves(tree: &UseTree, prefix: &[String], leaf: &mut impl FnMut(String, Vec<String>)) {
    let child = |name: &syn::Ident| [prefix, &[name.to_string()]].concat();
    match tree {
        UseTree::Path(path) => leaves(&path.tree, &child(&path.ident), leaf),
        UseTree::Group(group) => group.items.iter().for_each(|tree| leaves(tree, prefix, leaf)),
        UseTree::Glob(_) => leaf("*".into(), prefix.to_vec()),
        UseTree::Name(name) if name.ident == "self" => {
            leaf(prefix.last().cloned().unwrap_or_default(), prefix.to_vec())
        }
        UseTree::Name(name) => leaf(name.ident.to_string(), child(&name.ident)),
        UseTree::Rename(name) => leaf(name.rename.to_string(), child(&name.ident)),
    }
}

fn name_of(item: &Item) -> Option<String> {
    Some(match item {
        Item::Const(item) => item.ident.to_string(),
        Item::Enum(item) => item.ident.to_string(),
        Item::Fn(item) => item.sig.ident.to_string(),
        Item::Static(item) => item.ident.to_string(),
        Item::Struct(item) => item.ident.to_string(),
        Item::Trait(item) => item.ident.to_string(),
        Item::Type(item) => item.ident.to_string(),
        Item::Union(item) => item.ident.to_string(),
        Item::Macro(item) => item.ident.as_ref()?.to_string(),
        _ => return None,
    })
}

fn is_test(attributes: &[syn::Attribute]) -> bool {
    let is = |attribute: &syn::Attribute| {
        attribute.path().is_ident("cfg") && attribute.parse_args::<syn::Path>().is_ok_and(|path| path.is_ident("test"))
    };
    attributes.iter().any(is)
}

impl Modules {
    fn read(&mut self, file: &Path, folder: &Path, path: Vec<String>) {
        let text = fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        let parsed = syn::parse_file(&text).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
        self.add(parsed.items, folder, path);
    }

    fn add(&mut self, items: Vec<Item>, folder: &Path, path: Vec<String>) {
        let mut module = Module::default();
        for item in items {
            module.items.extend(name_of(&item));
            match item {
                Item::Mod(child) if !is_test(&child.attrs) => {
                    let name = child.ident.to_string();
                    let path = [&path[..], std::slice::from_ref(&name)].concat();
                    let child_folder = folder.join(&name);
                    module.children.insert(name.clone());
                    match child.content {
                        Some((_, items)) => self.add(items, &child_folder, path),
                        None => {
                            let beside = folder.join(format!("{name}.rs"));
                            let file = if beside.exists() { beside } else { child_folder.join("mod.rs") };
                            self.read(&file, &child_folder, path);
                        }
                    }
                }
                Item::Mod(_) => {}
                Item::Use(import) => {
                    let is_private = matches!(import.vis, Visibility::Inherited);
                    leaves(&import.tree, &[], &mut |name, to| {
                        if is_private {
                            module.names.push(to.clone());
                        }
                        module.re_exports.push((name, to));
                    });
                }
                item => Paths(&mut module.names).visit_item(&item),
            }
        }
        self.0.insert(path, module);
    }

    /// Resolves `name`, as written in module `here`, to the module that defines it, if that is in this crate.
    fn find(&self, here: &[String], name: &[String], depth: usize) -> Option<Vec<String>> {
        let (first, mut rest) = name.split_first()?;
        let mut at = match first.as_str() {
            "crate" => Vec::new(),
            "self" => here.to_vec(),
            "super" => here.split_last()?.1.to_vec(),
            _ => {
                rest = name;
                here.to_vec()
            }
        };
        while let Some((next, after)) = rest.split_first() {
            let module = self.0.get(&at)?;
            if next == "super" {
                at.pop();
            } else if module.children.contains(next) {
                at.push(next.clone());
            } else if module.items.contains(next) {
                return Some(at);
            } else if depth == 0 {
                return None;
            } else {
                let named = module.re_exports.iter().find(|(name, _)| name == next);
                let all = module.re_exports.iter().filter(|(name, _)| name == "*");
                let mut to = named
                    .map(|(_, to)| to.clone())
                    .into_iter()
                    .chain(all.map(|(_, to)| [&to[..], std::slice::from_ref(next)].concat()));
                return to.find_map(|to| self.find(&at, &[&to[..], after].concat(), depth - 1));
            }
            rest = after;
        }
        Some(at)
    }

    fn imports(&self) -> BTreeMap<Vec<String>, BTreeSet<Vec<String>>> {
        let imports_of = |(path, module): (&Vec<String>, &Module)| {
            let found = module.names.iter().filter_map(|name| self.find(path, name, 8));
            (path.clone(), found.filter(|to| to != path).collect())
        };
        self.0.iter().map(imports_of).collect()
    }
}

/// Finds import cycles among sibling modules. Each module is treated as one unit with its descendants.
fn cycles(imports: &BTreeMap<Vec<String>, BTreeSet<Vec<String>>>) -> BTreeSet<String> {
    let mut neighbours: BTreeMap<&[String], BTreeSet<&[String]>> = BTreeMap::new();
    let mut edges = Vec::new();
    for (module, to) in imports.iter().flat_map(|(module, all)| all.iter().map(move |to| (module, to))) {
        let shared = module.iter().zip(to).take_while(|(one, other)| one == other).count();
        if let (Some(from), Some(other)) = (module.get(..=shared), to.get(..=shared)) {
            neighbours.entry(from).or_default().insert(other);
            edges.push((from, other, format!("{} imports {}", module.join("::"), to.join("::"))));
        }
    }
    let reaches = |from: &[String], to: &[String]| {
        let (mut seen, mut left) = (BTreeSet::new(), vec![from]);
        while let Some(module) = left.pop() {
            if module == to {
                return true;
            }
            if seen.insert(module) {
                left.extend(neighbours.get(module).into_iter().flatten());
            }
        }
        false
    };
    edges.into_iter().filter(|(from, to, _)| reaches(to, from)).map(|(.., edges)| edges).collect()
}

/// Reads these crates and those below `node`.
fn crates(folders: &[&str]) -> Vec<(PathBuf, Modules)> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the workspace is above");
    let mut crates: Vec<PathBuf> = folders.iter().map(|folder| root.join(folder)).collect();
    let entries = fs::read_dir(root.join("node")).expect("the node's crates").flatten();
    crates.extend(entries.filter(|entry| entry.path().join("Cargo.toml").exists()).map(|entry| entry.path()));
    assert!(crates.len() > 12, "{crates:?}");
    let read = |folder: PathBuf| {
        let (source, mut modules) = (folder.join("src"), Modules::default());
        let top = ["lib.rs", "main.rs"].map(|name| source.join(name)).into_iter().find(|file| file.exists());
        modules.read(&top.expect("a crate has a root"), &source, Vec::new());
        (folder, modules)
    };
    crates.into_iter().map(read).collect()
}

#[test]
fn modules_have_no_import_cycles() {
    let mut found = Vec::new();
    let folders = ["proto", "meta", "node", "deploy", "chaos", "chaos/fixtures", "chaos/simulation", "benches"];
    for (folder, modules) in crates(&folders) {
        found.extend(cycles(&modules.imports()).into_iter().map(|cycle| format!("{}: {cycle}", folder.display())));
    }
    assert!(found.is_empty(), "modules that import each other:\n{}", found.join("\n"));
}

#[test]
fn import_cycle_through_a_re_export_is_detected() {
    let cycles_of = |text: &str| {
        let mut modules = Modules::default();
        modules.add(syn::parse_str::<syn::File>(text).expect("it is Rust").items, Path::new(""), Vec::new());
        cycles(&modules.imports())
    };
    let named = "pub use b::B; mod a { use super::B; pub struct A; } mod b { pub struct B(super::a::A); }";
    assert_eq!(cycles_of(named).len(), 2, "{:?}", cycles_of(named));
    let tree = "mod a { pub struct A; mod below { use super::A; } } mod b { use super::a::A; }";
    assert!(cycles_of(tree).is_empty(), "{:?}", cycles_of(tree));
}
