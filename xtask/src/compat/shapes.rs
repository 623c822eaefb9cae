//! Describes an item by facts that other crates can rely on. A change is compatible if each fact of the release still holds.
//!
//! Types are compared by the last segment of their paths, so that a changed import is no difference.

use quote::ToTokens;
use syn::punctuated::Punctuated;
use syn::visit_mut::{self, VisitMut};
use syn::{Attribute, Fields, FnArg, Generics, ImplItem, Item, ItemImpl, Path, ReturnType, Signature, Token, TraitItem};

use super::items::{is_compiled, is_public};

/// The facts of an item's definition, or those that an `impl` adds to its type.
pub(super) fn facts(item: &Item) -> Vec<String> {
    let mut item = item.clone();
    Normalise.visit_item_mut(&mut item);
    match &item {
        Item::Fn(item) => function("is", &item.sig),
        Item::Const(item) => vec![format!("is a constant of type {}", text(&item.ty))],
        Item::Static(item) => vec![format!("is a static of type {}", text(&item.ty))],
        Item::Type(item) => vec![format!("is an alias{} of {}", generics(&item.generics), text(&item.ty))],
        Item::Struct(item) => [of_type(&item.attrs, &item.generics), fields(None, &item.attrs, &item.fields)].concat(),
        Item::Enum(item) => [of_type(&item.attrs, &item.generics), variants(item)].concat(),
        Item::Trait(item) => of_trait(item),
        Item::Impl(item) => of_impl(item),
        _ => Vec::new(),
    }
}

struct Normalise;

impl VisitMut for Normalise {
    fn visit_path_mut(&mut self, path: &mut Path) {
        if let Some(last) = path.segments.pop() {
            *path = last.into_value().into();
        }
        visit_mut::visit_path_mut(self, path);
    }

    fn visit_block_mut(&mut self, _: &mut syn::Block) {}
}

fn text(tokens: &impl ToTokens) -> String {
    let spaced = tokens.to_token_stream().to_string();
    let spacing = [(" <", "<"), ("< ", "<"), (" >", ">"), (" ,", ","), ("& ", "&"), (",>", ">"), ("r#", "")];
    spacing.iter().fold(spaced, |text, (from, to)| text.replace(from, to))
}

fn generics(generics: &Generics) -> String {
    format!("{} {}", text(generics), text(&generics.where_clause)).trim_end_matches([' ', ',']).to_owned()
}

fn sorted(names: impl Iterator<Item = String>) -> String {
    let mut names: Vec<String> = names.collect();
    names.sort();
    format!("[{}]", names.join(", "))
}

fn is_exhaustive(attrs: &[Attribute]) -> bool {
    !attrs.iter().any(|attr| attr.path().is_ident("non_exhaustive"))
}

fn function(subject: &str, signature: &Signature) -> Vec<String> {
    let parameter = |input: &FnArg| match input {
        FnArg::Receiver(receiver) => format!("self: {}", text(&receiver.ty)),
        FnArg::Typed(parameter) => text(&parameter.ty),
    };
    let parameters = signature.inputs.iter().map(parameter).collect::<Vec<_>>().join(", ");
    let output = if let ReturnType::Type(_, output) = &signature.output { text(output) } else { "()".to_owned() };
    let qualifiers =
        [signature.asyncness.map(|_| "async "), signature.unsafety.map(|_| "unsafe ")].into_iter().flatten().collect::<String>();
    let mut facts = vec![format!("{subject} {qualifiers}fn{}({parameters}) -> {output}", generics(&signature.generics))];
    facts.extend(signature.constness.map(|_| format!("{subject} const fn")));
    facts
}

fn of_type(attrs: &[Attribute], parameters: &Generics) -> Vec<String> {
    let derives = attrs.iter().filter(|attr| attr.path().is_ident("derive"));
    let traits = derives.flat_map(|attr| attr.parse_args_with(Punctuated::<Path, Token![,]>::parse_terminated)).flatten();
    let implemented = traits.filter_map(|path| Some(format!("implements {}", path.segments.last()?.ident)));
    implemented.chain([format!("has the parameters [{}]", generics(parameters))]).collect()
}

fn fields(variant: Option<&syn::Ident>, attrs: &[Attribute], fields: &Fields) -> Vec<String> {
    let subject = variant.map_or("has".to_owned(), |name| format!("has in {name}"));
    let all: Vec<_> = fields.members().map(|name| text(&name)).zip(fields).filter(|(_, field)| is_compiled(&field.attrs)).collect();
    let visible = all.iter().filter(|(_, field)| variant.is_some() || is_public(&field.vis));
    let mut facts: Vec<String> = visible.map(|(name, field)| format!("{subject} the field {name}: {}", text(&field.ty))).collect();
    if is_exhaustive(attrs) && facts.len() == all.len() {
        facts.push(format!("{subject} only the fields {}", sorted(all.into_iter().map(|(name, _)| name))));
    }
    facts
}

fn variants(item: &syn::ItemEnum) -> Vec<String> {
    let all = || item.variants.iter().filter(|variant| is_compiled(&variant.attrs));
    let mut facts: Vec<String> = all().flat_map(|variant| fields(Some(&variant.ident), &variant.attrs, &variant.fields)).collect();
    if is_exhaustive(&item.attrs) {
        facts.push(format!("has only the variants {}", sorted(all().map(|variant| variant.ident.to_string()))));
    }
    facts
}

fn of_trait(item: &syn::ItemTrait) -> Vec<String> {
    let mut facts = of_type(&[], &item.generics);
    let mut required: Vec<String> = item.supertraits.iter().map(text).collect();
    for member in &item.items {
        let (name, has_default, described) = match member {
            TraitItem::Fn(it) => (&it.sig.ident, it.default.is_some(), function(&format!("has {}:", it.sig.ident), &it.sig)),
            TraitItem::Const(it) => (&it.ident, it.default.is_some(), vec![format!("has {}: {}", it.ident, text(&it.ty))]),
            TraitItem::Type(it) => (&it.ident, it.default.is_some(), vec![format!("has the type {}: {}", it.ident, text(&it.bounds))]),
            _ => continue,
        };
        facts.extend(described);
        required.extend((!has_default).then(|| name.to_string()));
    }
    facts.push(format!("requires only {}", sorted(required.into_iter())));
    facts
}

fn of_impl(item: &ItemImpl) -> Vec<String> {
    let implemented = item.trait_.as_ref().map(|(_, path, _)| format!("implements {}", text(path)));
    let member = |member: &ImplItem| match (member, &implemented) {
        (ImplItem::Fn(it), None) if is_public(&it.vis) && is_compiled(&it.attrs) => function(&format!("has {}:", it.sig.ident), &it.sig),
        (ImplItem::Const(it), None) if is_public(&it.vis) => vec![format!("has {}: {}", it.ident, text(&it.ty))],
        (ImplItem::Type(it), Some(implemented)) => vec![format!("{implemented} with {} = {}", it.ident, text(&it.ty))],
        _ => Vec::new(),
    };
    item.items.iter().flat_map(member).chain(implemented.clone()).collect()
}

#[cfg(test)]
mod tests {
    use crate::compat::items;

    fn breaks(release: &str, today: &str) -> bool {
        let [release, today] = [release, today].map(|source| {
            let file = tempfile::NamedTempFile::new().unwrap();
            std::fs::write(&file, source).unwrap();
            items::facts(&[("example".to_owned(), file.path().to_owned())].into()).unwrap()
        });
        !release.is_subset(&today)
    }

    #[test]
    fn changes_that_break_users_are_noticed() {
        let changes = [
            ("mod m { pub fn f(a: u8) {} } pub use m::f;", "mod m { pub fn f(a: u16) {} } pub use m::f;"),
            ("pub const fn f() {}", "pub fn f() {}"),
            ("pub struct S; impl S { pub fn f(&self) {} }", "pub struct S; impl S { pub fn f(&mut self) {} }"),
            ("pub struct S { pub a: u8 }", "pub struct S { pub a: u8, b: u8 }"),
            ("pub struct S(pub u8, u8);", "pub struct S(pub i8, u8);"),
            ("pub enum E { A }", "pub enum E { A, B }"),
            ("pub enum E { A }", "#[non_exhaustive] pub enum E { A }"),
            ("#[non_exhaustive] pub enum E { A(u8) }", "#[non_exhaustive] pub enum E { A(u8, u8) }"),
            ("#[derive(Clone, Copy)] pub struct S;", "#[derive(Clone)] pub struct S;"),
            ("pub struct S; impl From<u8> for S {}", "pub struct S; impl From<u16> for S {}"),
            ("pub trait T {}", "pub trait T { fn f(); }"),
        ];
        for (release, today) in changes {
            assert!(breaks(release, today), "{today}");
        }
    }

    #[test]
    fn compatible_changes_pass() {
        let changes = [
            ("pub fn f(a: std::fs::File) {}", "mod m { pub const fn g(mut b: File) {} } pub use m::g as f;"),
            ("pub struct S { pub a: u8, b: u8 }", "pub struct S { pub a: u8, pub c: u8, b: i8 }"),
            ("#[non_exhaustive] pub enum E { A }", "#[non_exhaustive] pub enum E { A, B }"),
            ("#[derive(Debug)] pub struct S;", "#[derive(Clone)] pub struct S; impl fmt::Debug for S {}"),
            ("pub trait T {}", "pub trait T { fn f() {} }"),
            ("mod m { pub enum E { A } }", "mod m { pub enum E { B } }"),
        ];
        for (release, today) in changes {
            assert!(!breaks(release, today), "{today}");
        }
    }
}
