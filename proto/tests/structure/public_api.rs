//! Checks that the `pub` names of the shipped crates are the released ones of `docs/public-api.txt`, which is closed.

use std::{collections::BTreeMap, fs, path::Path};

use syn::{Attribute, Fields, ImplItem, Item, TraitItem, Type, Visibility};

use super::{is_test, leaves, name_of};

/// The name of the modules that the compatibility promise does not cover.
const UNSTABLE: &str = "internal";

fn is_public(visibility: &Visibility) -> bool {
    matches!(visibility, Visibility::Public(_))
}

/// Whether the documentation begins with "Unstable". That is for what cannot be declared in an `internal` module, such as a
/// variant or a trait's method.
fn is_unstable(attributes: &[Attribute]) -> bool {
    let doc = attributes.iter().filter_map(|it| it.meta.require_name_value().ok()).find(|it| it.path.is_ident("doc"));
    let Some(syn::Expr::Lit(syn::ExprLit { lit: syn::Lit::Str(text), .. })) = doc.map(|doc| &doc.value) else {
        return false;
    };
    text.value().starts_with(" Unstable")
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

/// A name without the module of its `impl` block, which callers do not see.
fn without_module(name: &str) -> String {
    match name.split("::").collect::<Vec<_>>()[..] {
        [root, .., of, member] if of.starts_with(char::is_uppercase) && !name.contains('=') => {
            format!("{root}: {of}::{member}")
        }
        _ => name.to_owned(),
    }
}

#[test]
fn public_names_are_those_of_the_listing() {
    let mut surplus = BTreeMap::<String, i32>::new();
    for (folder, modules) in super::crates(&["proto", "meta", "node", "deploy"]) {
        let root = format!("forebay_{}", folder.file_name().expect("a crate has a folder").display());
        for (path, module) in modules.0.into_iter().filter(|(path, _)| !path.iter().any(|name| name == UNSTABLE)) {
            let prefix = [&[root.clone()][..], &path].concat().join("::");
            for name in module.public.iter().collect::<std::collections::BTreeSet<_>>() {
                *surplus.entry(without_module(&format!("{prefix}::{name}"))).or_default() += 1;
            }
        }
    }
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/public-api.txt");
    for name in fs::read_to_string(file).expect("the listing exists").lines() {
        *surplus.entry(without_module(name)).or_default() -= 1;
    }
    let line = |(name, count): (&String, &i32)| format!("{} {name}\n", if *count > 0 { '+' } else { '-' });
    let changes: String = surplus.iter().filter(|(_, count)| **count != 0).map(line).collect();
    assert!(
        changes.is_empty(),
        "new items must be `pub(crate)` or in `internal`, and released ones must stay:\n{changes}"
    );
}
