//! Lists the public items of a workspace's libraries by parsing their sources. Macros are not expanded.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};
use syn::{Attribute, Fields, Ident, ImplItem, Meta, TraitItem, Type, UseTree, Visibility};

use super::shapes;

/// An item, by a path under which other crates can name it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Item {
    pub(super) path: String,
    pub(super) kind: Kind,
}

/// Decides the syntax that names an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    /// An item of a module, or a crate.
    Importable,
    /// A method or an associated constant.
    Associated,
    Field,
    Variant,
    VariantField,
}

/// The libraries below `dir`: each crate's name and `lib.rs`.
pub(super) fn libraries(dir: &Path) -> Result<BTreeMap<String, PathBuf>> {
    let mut found = BTreeMap::new();
    let root = dir.join("src/lib.rs");
    if root.is_file() {
        let manifest =
            fs::read_to_string(dir.join("Cargo.toml")).with_context(|| format!("cannot read Cargo.toml in {}", dir.display()))?;
        let name = |text: &str| text.lines().find_map(|line| Some(line.strip_prefix("name = ")?.trim_matches('"').replace('-', "_")));
        let of_library = manifest.split_once("[lib]").and_then(|(_, rest)| name(rest.split("\n[").next()?));
        found.insert(of_library.or_else(|| name(&manifest)).with_context(|| format!("the crate in {} has no name", dir.display()))?, root);
    }
    for entry in fs::read_dir(dir).with_context(|| format!("cannot list {}", dir.display()))? {
        let entry = entry?;
        let is_output = entry.file_name() == "target" || entry.file_name().as_encoded_bytes().starts_with(b".");
        if entry.file_type()?.is_dir() && !is_output {
            found.extend(libraries(&entry.path())?);
        }
    }
    Ok(found)
}

/// All public items of `libraries`, under each of their paths.
pub(super) fn public(libraries: &BTreeMap<String, PathBuf>) -> Result<Vec<Item>> {
    Ok(interface(libraries)?.items.into_iter().collect())
}

/// Their [`shapes`], as sentences that begin with the path.
pub(super) fn facts(libraries: &BTreeMap<String, PathBuf>) -> Result<BTreeSet<String>> {
    Ok(interface(libraries)?.facts)
}

#[derive(Default)]
struct Interface {
    items: BTreeSet<Item>,
    facts: BTreeSet<String>,
}

fn interface(libraries: &BTreeMap<String, PathBuf>) -> Result<Interface> {
    let mut index = Index::default();
    for (name, root) in libraries {
        index.add_file(name, root, &root.with_file_name(""))?;
    }
    for Impl { module, ty, members, facts } in std::mem::take(&mut index.impls) {
        for definition in index.resolve(&module, &ty, 0) {
            index.facts.entry(definition.clone()).or_default().extend(facts.iter().cloned());
            index.members.entry(definition).or_default().extend(members.iter().cloned());
        }
    }
    let mut found = Interface::default();
    for name in libraries.keys() {
        found.items.insert(Item { path: name.clone(), kind: Kind::Importable });
        index.list(name, name, &mut found);
    }
    Ok(found)
}

/// Maximum number of imports that are followed for one name. Glob imports can form cycles.
const MAX_DEPTH: usize = 8;

/// A name in a module.
struct Binding {
    /// `*` for a glob import.
    name: String,
    is_public: bool,
    origin: Origin,
}

enum Origin {
    /// With the path as written.
    Import(Vec<String>),
    /// A module, type or trait.
    Scope,
    /// A function, constant or static. It may share its name with a module.
    Value,
}

/// The keys are the paths of definitions, which may be private.
#[derive(Default)]
struct Index {
    modules: BTreeMap<String, Vec<Binding>>,
    /// Paths are relative to the type or trait.
    members: BTreeMap<String, Vec<Item>>,
    facts: BTreeMap<String, Vec<String>>,
    impls: Vec<Impl>,
}

/// An `impl` block whose type has not been resolved.
struct Impl {
    module: String,
    /// The path as written.
    ty: Vec<String>,
    members: Vec<Item>,
    facts: Vec<String>,
}

impl Index {
    /// `dir` contains the files of the module's children.
    fn add_file(&mut self, module: &str, file: &Path, dir: &Path) -> Result<()> {
        let text = fs::read_to_string(file).with_context(|| format!("cannot read {}", file.display()))?;
        self.add_module(module, &syn::parse_file(&text).with_context(|| format!("cannot parse {}", file.display()))?.items, dir)
    }

    fn add_module(&mut self, module: &str, items: &[syn::Item], dir: &Path) -> Result<()> {
        let mut bindings = Vec::new();
        for item in items {
            let facts = shapes::facts(item);
            let (attrs, vis, name, members) = match item {
                syn::Item::Const(item) => (&item.attrs, &item.vis, &item.ident, Vec::new()),
                syn::Item::Fn(item) => (&item.attrs, &item.vis, &item.sig.ident, Vec::new()),
                syn::Item::Mod(item) => (&item.attrs, &item.vis, &item.ident, Vec::new()),
                syn::Item::Static(item) => (&item.attrs, &item.vis, &item.ident, Vec::new()),
                syn::Item::Type(item) => (&item.attrs, &item.vis, &item.ident, Vec::new()),
                syn::Item::Union(item) => (&item.attrs, &item.vis, &item.ident, Vec::new()),
                syn::Item::Struct(item) => (&item.attrs, &item.vis, &item.ident, fields("", &item.fields, Kind::Field)),
                syn::Item::Enum(item) => (&item.attrs, &item.vis, &item.ident, variants(item)),
                syn::Item::Trait(item) => (&item.attrs, &item.vis, &item.ident, item.items.iter().filter_map(trait_member).collect()),
                syn::Item::Use(item) if is_compiled(&item.attrs) => {
                    imports(&item.tree, Vec::new(), is_public(&item.vis), &mut bindings);
                    continue;
                }
                syn::Item::Impl(item) if is_compiled(&item.attrs) => {
                    if let Type::Path(ty) = &*item.self_ty {
                        let ty = ty.path.segments.iter().map(|segment| segment.ident.to_string()).collect();
                        let members = item.items.iter().filter_map(impl_member).collect();
                        self.impls.push(Impl { module: module.to_owned(), ty, members, facts });
                    }
                    continue;
                }
                _ => continue,
            };
            if !is_compiled(attrs) {
                continue;
            }
            let path = format!("{module}::{name}");
            if let syn::Item::Mod(child) = item {
                self.add_child(&path, child, &dir.join(name.to_string()))?;
            }
            self.members.entry(path).or_default().extend(members);
            let is_value = matches!(item, syn::Item::Const(_) | syn::Item::Fn(_) | syn::Item::Static(_));
            let origin = if is_value { Origin::Value } else { Origin::Scope };
            let binding = Binding { name: name.to_string(), is_public: is_public(vis), origin };
            self.facts.extend(self.targets(module, &binding, 0).pop().map(|definition| (definition, facts)));
            bindings.push(binding);
        }
        self.modules.insert(module.to_owned(), bindings);
        Ok(())
    }

    fn add_child(&mut self, module: &str, child: &syn::ItemMod, dir: &Path) -> Result<()> {
        if child.attrs.iter().any(|attr| attr.path().is_ident("path")) {
            bail!("cannot list the items of {module}: #[path] is not supported");
        }
        match &child.content {
            Some((_, items)) => self.add_module(module, items, dir),
            None if dir.with_extension("rs").is_file() => self.add_file(module, &dir.with_extension("rs"), dir),
            None => self.add_file(module, &dir.join("mod.rs"), dir),
        }
    }

    /// The definitions of this workspace that `path` names in `module`.
    fn resolve(&self, module: &str, path: &[String], depth: usize) -> Vec<String> {
        let Some((first, rest)) = path.split_first() else { return Vec::new() };
        let mut found = self.look_up(module, first, depth);
        if self.modules.contains_key(first) {
            found.push(first.clone());
        }
        rest.iter().fold(found, |found, name| found.iter().flat_map(|module| self.look_up(module, name, depth)).collect())
    }

    fn look_up(&self, module: &str, name: &str, depth: usize) -> Vec<String> {
        let Some(bindings) = self.modules.get(module).filter(|_| depth < MAX_DEPTH) else { return Vec::new() };
        let targets = |binding: &Binding| self.targets(module, binding, depth + 1);
        let named = |name| bindings.iter().filter(move |binding| binding.name == name);
        match name {
            "self" => vec![module.to_owned()],
            "crate" => module.split("::").take(1).map(str::to_owned).collect(),
            "super" => module.rsplit_once("::").map(|(parent, _)| parent.to_owned()).into_iter().collect(),
            _ if named(name).next().is_some() => named(name).flat_map(targets).collect(),
            _ => named("*").flat_map(targets).flat_map(|module| self.look_up(&module, name, depth + 1)).collect(),
        }
    }

    fn targets(&self, module: &str, binding: &Binding, depth: usize) -> Vec<String> {
        match &binding.origin {
            Origin::Import(path) => self.resolve(module, path, depth),
            Origin::Scope => vec![format!("{module}::{}", binding.name)],
            Origin::Value => vec![format!("{module}::{} (value)", binding.name)],
        }
    }

    /// Adds all that is public within `definition`, which other crates know as `path`.
    fn list(&self, definition: &str, path: &str, found: &mut Interface) {
        found.facts.extend(self.facts.get(definition).into_iter().flatten().map(|fact| format!("{path} {fact}")));
        let members = self.members.get(definition).into_iter().flatten();
        found.items.extend(members.map(|member| Item { path: format!("{path}::{}", member.path), kind: member.kind }));
        for binding in self.modules.get(definition).into_iter().flatten().filter(|binding| binding.is_public && binding.name != "_") {
            let path = if binding.name == "*" { path.to_owned() } else { format!("{path}::{}", binding.name) };
            for target in self.targets(definition, binding, 0) {
                self.list(&target, &path, found);
            }
            found.items.insert(Item { path, kind: Kind::Importable });
        }
    }
}

fn imports(tree: &UseTree, mut path: Vec<String>, is_public: bool, bindings: &mut Vec<Binding>) {
    let name = match tree {
        UseTree::Path(tree) => {
            path.push(tree.ident.to_string());
            return imports(&tree.tree, path, is_public, bindings);
        }
        UseTree::Group(group) => return group.items.iter().for_each(|tree| imports(tree, path.clone(), is_public, bindings)),
        UseTree::Glob(_) => "*".to_owned(),
        UseTree::Name(tree) if tree.ident == "self" => path.last().cloned().unwrap_or_default(),
        UseTree::Name(tree) => {
            path.push(tree.ident.to_string());
            tree.ident.to_string()
        }
        UseTree::Rename(tree) => {
            path.push(tree.ident.to_string());
            tree.rename.to_string()
        }
    };
    bindings.push(Binding { name, is_public, origin: Origin::Import(path) });
}

fn fields(prefix: &str, fields: &Fields, kind: Kind) -> Vec<Item> {
    let is_visible = |field: &syn::Field| is_compiled(&field.attrs) && (kind == Kind::VariantField || is_public(&field.vis));
    let name = |(index, field): (usize, &syn::Field)| field.ident.as_ref().map_or(index.to_string(), Ident::to_string);
    let visible = fields.iter().enumerate().filter(|(_, field)| is_visible(field));
    visible.map(|field| Item { path: format!("{prefix}{}", name(field)), kind }).collect()
}

fn variants(item: &syn::ItemEnum) -> Vec<Item> {
    let mut members = Vec::new();
    for variant in item.variants.iter().filter(|variant| is_compiled(&variant.attrs)) {
        members.push(Item { path: variant.ident.to_string(), kind: Kind::Variant });
        members.extend(fields(&format!("{}::", variant.ident), &variant.fields, Kind::VariantField));
    }
    members
}

fn impl_member(item: &ImplItem) -> Option<Item> {
    match item {
        ImplItem::Const(item) if is_public(&item.vis) => associated(&item.attrs, &item.ident),
        ImplItem::Fn(item) if is_public(&item.vis) => associated(&item.attrs, &item.sig.ident),
        _ => None,
    }
}

fn trait_member(item: &TraitItem) -> Option<Item> {
    match item {
        TraitItem::Const(item) => associated(&item.attrs, &item.ident),
        TraitItem::Fn(item) => associated(&item.attrs, &item.sig.ident),
        _ => None,
    }
}

fn associated(attrs: &[Attribute], name: &Ident) -> Option<Item> {
    is_compiled(attrs).then(|| Item { path: name.to_string(), kind: Kind::Associated })
}

pub(super) fn is_public(vis: &Visibility) -> bool {
    matches!(vis, Visibility::Public(_))
}

/// False for items of tests, optional features and BPF. Any other condition counts as true, so that the check errs towards failing.
pub(super) fn is_compiled(attrs: &[Attribute]) -> bool {
    !attrs.iter().any(|attr| match &attr.meta {
        Meta::List(list) if list.path.is_ident("cfg") => {
            let condition = list.tokens.to_string();
            condition == "test" || condition.starts_with("feature") || condition == "target_arch = \"bpf\""
        }
        _ => false,
    })
}
