//! Checks that the `pub` names of the shipped crates are the released ones of `docs/public-api.txt`, which is closed.
//!
//! Of an internal crate, only what `forebay-node` re-exports counts.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
};

use syn::{Attribute, Fields, ImplItem, Item, TraitItem, Type, Visibility};

use super::{Modules, is_test, leaves, name_of};

/// The name of the modules that the compatibility promise does not cover.
const UNSTABLE: &str = "internal";
/// The crates of that kind.
const INTERNAL_CRATES: [&str; 5] =
    ["forebay_config", "forebay_exports", "forebay_assembly", "forebay_admin", "forebay_commands"];
const FACADE: &str = "forebay_node";

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

/// Whether the documentation begins with "Unstable". That is for what cannot be declared in an `internal` module, such as a
/// variant, a trait's method, or a member of a released type in an internal crate.
fn is_unstable(attributes: &[Attribute]) -> bool {
    let doc = attributes.iter().filter_map(|it| it.meta.require_name_value().ok()).find(|it| it.path.is_ident("doc"));
    let Some(syn::Expr::Lit(syn::ExprLit { lit: syn::Lit::Str(text), .. })) = doc.map(|doc| &doc.value) else {
        return false;
    };
    text.value().starts_with(" Unstable")
}

fn fields(fields: &Fields) -> Vec<String> {
    let public = fields.iter().enumerate().filter(|(_, field)| is_public(&field.vis) && !is_unstable(&field.attrs));
    public.map(|(index, field)| field.ident.as_ref().map_or(index.to_string(), ToString::to_string)).collect()
}

/// The public names that an item declares, relative to its module.
pub(super) fn names(item: &Item) -> Vec<String> {
    let with_members = |visibility, members: Vec<String>| {
        let name = name_of(item).filter(|_| is_public(visibility));
        let all =
            |name: String| members.iter().map(|member| format!("{name}::{member}")).chain([name.clone()]).collect();
        name.map_or(Vec::new(), all)
    };
    match item {
        Item::Const(syn::ItemConst { vis, .. })
        | Item::Fn(syn::ItemFn { vis, .. })
        | Item::Static(syn::ItemStatic { vis, .. })
        | Item::Type(syn::ItemType { vis, .. }) => with_members(vis, Vec::new()),
        Item::Struct(it) => with_members(&it.vis, fields(&it.fields)),
        Item::Enum(it) if !is_unstable(&it.attrs) => {
            let variants = it.variants.iter().filter(|variant| !is_unstable(&variant.attrs));
            with_members(&it.vis, variants.map(|variant| variant.ident.to_string()).collect())
        }
        Item::Trait(it) => {
            let method = |item: &TraitItem| match item {
                TraitItem::Fn(it) if !is_unstable(&it.attrs) => Some(it.sig.ident.to_string()),
                _ => None,
            };
            with_members(&it.vis, it.items.iter().filter_map(method).collect())
        }
        Item::Impl(it) if !is_test(&it.attrs) => {
            let Type::Path(of) = &*it.self_ty else { return Vec::new() };
            let member = |item: &ImplItem| match item {
                ImplItem::Fn(it) if is_public(&it.vis) && !is_unstable(&it.attrs) => Some(it.sig.ident.clone()),
                ImplItem::Const(it) if is_public(&it.vis) => Some(it.ident.clone()),
                _ => None,
            };
            let of = &of.path.segments.last().expect("a path has a segment").ident;
            it.items.iter().filter_map(member).map(|member| format!("{of}::{member}")).collect()
        }
        Item::Mod(it) if is_public(&it.vis) && it.ident != UNSTABLE => vec![it.ident.to_string()],
        Item::Use(it) if is_public(&it.vis) => {
            let mut names = Vec::new();
            leaves(&it.tree, &[], &mut |name, to| names.push(format!("{name} = {}", to.join("::"))));
            names
        }
        // Macros declare the wire types.
        Item::Macro(it) if it.ident.is_none() => {
            let text = it.mac.tokens.to_string();
            let words: Vec<_> = text.split_whitespace().collect();
            let declarations = words.windows(3).filter(|words| matches!(words, ["pub", "struct" | "enum", _]));
            declarations.filter_map(|words| words[2].split(['(', '<', ':', ';']).next().map(str::to_owned)).collect()
        }
        _ => Vec::new(),
    }
}

/// A name without what callers do not see: the module of its `impl` block, and where the facade takes it from.
fn as_seen(name: &str) -> String {
    let name =
        if name.starts_with(FACADE) && !name.contains('*') { name.split(" = ").next().unwrap_or(name) } else { name };
    match name.split("::").collect::<Vec<_>>()[..] {
        [root, .., of, member] if of.starts_with(char::is_uppercase) && !name.contains('=') => {
            format!("{root}: {of}::{member}")
        }
        _ => name.to_owned(),
    }
}

/// Numbers the names that look the same. The facade may show one item at several places.
fn tally<'a>(names: impl Iterator<Item = &'a str>) -> BTreeSet<(String, usize)> {
    let mut counts = BTreeMap::<String, usize>::new();
    let number = |name: String| {
        let count = counts.entry(name.clone()).or_default();
        *count += usize::from(!name.starts_with(FACADE));
        (name, *count)
    };
    names.map(as_seen).map(number).collect()
}

/// The members that the facade exposes by re-exporting an item of an internal crate, which `path` names within it.
fn members(modules: &Modules, path: &[String]) -> Vec<String> {
    let name = path.last().expect("a path has a segment");
    assert!(!modules.0.contains_key(path), "re-export the items of {} one by one", path.join("::"));
    let home = modules.find(&[], path, 8).unwrap_or_else(|| panic!("{} is not found", path.join("::")));
    // Another module has members of this type, unless it has a type of that name itself.
    let relevant = modules.0.iter().filter(|(at, module)| **at == home || !module.items.contains(name));
    relevant.flat_map(|(_, module)| &module.public).filter(|it| it.starts_with(&format!("{name}::"))).cloned().collect()
}

/// Whether a name belongs to an item of a private module that the crate's `internal` module re-exports. Any other
/// re-export of it is a name of its own.
fn is_internal(modules: &Modules, path: &[String], name: &str) -> bool {
    let has = |module: &[String], name: &String| modules.0.get(module).is_some_and(|it| it.public.contains(name));
    let item = name.split("::").next().unwrap_or(name);
    let is_private = path.iter().enumerate().any(|(depth, child)| !has(&path[..depth], child));
    is_private && has(&[UNSTABLE.into()], &format!("{item} = crate::{}::{item}", path.join("::")))
}

#[test]
fn public_names_are_those_of_the_listing() {
    let named = |(folder, modules): (PathBuf, Modules)| {
        (format!("forebay_{}", folder.file_name().expect("a crate has a folder").display()), modules)
    };
    let crates: BTreeMap<_, _> = super::crates(&["proto", "meta", "node", "deploy"]).into_iter().map(named).collect();
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/public-api.txt");
    let (listing, mut found) = (fs::read_to_string(file).expect("the listing exists"), BTreeSet::new());
    for (root, modules) in crates.iter().filter(|(root, _)| !INTERNAL_CRATES.contains(&root.as_str())) {
        for (path, module) in modules.0.iter().filter(|(path, _)| !path.iter().any(|name| name == UNSTABLE)) {
            let prefix = [std::slice::from_ref(root), path].concat().join("::");
            let is_exempt =
                |name| is_internal(modules, path, name) && !listing.contains(&format!("{prefix}::{name}\n"));
            for name in module.public.iter().filter(|name| !is_exempt(name)) {
                found.insert(format!("{prefix}::{name}"));
                let origin: Vec<String> =
                    name.split(" = ").skip(1).flat_map(|it| it.split("::")).map(Into::into).collect();
                if let Some((from, path)) =
                    origin.split_first().filter(|(from, _)| INTERNAL_CRATES.contains(&from.as_str()))
                {
                    assert!(!name.starts_with('*'), "{prefix} re-exports all of an internal module");
                    found.extend(members(&crates[from], path).iter().map(|member| format!("{prefix}::{member}")));
                }
            }
        }
    }
    let (found, listed) = (tally(found.iter().map(String::as_str)), tally(listing.lines()));
    let line = |entry: &(String, usize)| format!("{} {}\n", if found.contains(entry) { '+' } else { '-' }, entry.0);
    let changes: String = found.symmetric_difference(&listed).map(line).collect();
    assert!(
        changes.is_empty(),
        "new items must be `pub(crate)` or in `internal`, and released ones must stay:\n{changes}"
    );
}
