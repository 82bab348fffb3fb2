//! Compares the `pub` names of the shipped crates with `docs/public-api.txt`, so that each addition is a visible choice.

use std::{collections::BTreeSet, fs, path::Path};

use syn::{Fields, ImplItem, Item, TraitItem, Type, Visibility};

use super::{is_test, leaves, name_of};

/// The name of the modules that the compatibility promise does not cover.
const UNSTABLE: &str = "internal";

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

fn fields(fields: &Fields) -> Vec<String> {
    let public = fields.iter().enumerate().filter(|(_, field)| is_public(&field.vis));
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
        Item::Enum(it) => with_members(&it.vis, it.variants.iter().map(|variant| variant.ident.to_string()).collect()),
        Item::Trait(it) => {
            let method =
                |item: &TraitItem| if let TraitItem::Fn(it) = item { Some(it.sig.ident.to_string()) } else { None };
            with_members(&it.vis, it.items.iter().filter_map(method).collect())
        }
        Item::Impl(it) if !is_test(&it.attrs) => {
            let Type::Path(of) = &*it.self_ty else { return Vec::new() };
            let member = |item: &ImplItem| match item {
                ImplItem::Fn(it) if is_public(&it.vis) => Some(it.sig.ident.clone()),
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

#[test]
fn public_names_are_those_of_the_listing() {
    let mut found = BTreeSet::new();
    for (folder, modules) in super::crates(&["proto", "meta", "node", "deploy"]) {
        let root = format!("forebay_{}", folder.file_name().expect("a crate has a folder").display());
        for (path, module) in modules.0.into_iter().filter(|(path, _)| !path.iter().any(|name| name == UNSTABLE)) {
            let prefix = [&[root.clone()][..], &path].concat().join("::");
            found.extend(module.public.iter().map(|name| format!("{prefix}::{name}\n")));
        }
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/public-api.txt");
    if std::env::var_os("FOREBAY_WRITE_API").is_some() {
        fs::write(&file, found.iter().cloned().collect::<String>()).expect("the listing is writable");
    }
    let listed =
        fs::read_to_string(file).expect("the listing exists").split_inclusive('\n').map(str::to_owned).collect();
    let sign = |name: &String| format!("{} {name}", if found.contains(name) { '+' } else { '-' });
    let changes: String = found.symmetric_difference(&listed).map(sign).collect();
    assert!(changes.is_empty(), "if these changes are intended, run `make public-api`:\n{changes}");
}
