//! Finds out which items are missing from compiled libraries, by compiling a crate that names one item per line.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, Result, ensure};

use super::items::{Item, Kind};
use crate::workspace::Workspace;

/// Errors that mean "type annotations needed". The item exists, but is generic.
const GENERIC: [&str; 4] = ["E0282", "E0283", "E0284", "E0790"];

/// The paths of the missing `items`, without the members of those. `rlibs` are the crates' names and files; `dir` takes generated files.
pub(super) fn missing(workspace: &Workspace, items: &[Item], rlibs: &[(&str, PathBuf)], dir: &Path) -> Result<Vec<String>> {
    let mut remaining: Vec<&Item> = items.iter().collect();
    let mut missing = BTreeSet::new();
    // An error in one phase of the compiler hides those of later phases.
    loop {
        let errors = compile(workspace, &remaining, rlibs, dir)?;
        if errors.is_empty() {
            break;
        }
        let unnamed = errors.iter().filter(|(_, is_generic)| !is_generic).filter_map(|(index, _)| remaining.get(*index));
        missing.extend(unnamed.map(|item| item.path.clone()));
        let failed: BTreeSet<usize> = errors.iter().map(|(index, _)| *index).collect();
        remaining = remaining.into_iter().enumerate().filter(|(index, _)| !failed.contains(index)).map(|(_, item)| item).collect();
    }
    let has_parent = |path: &str| path.match_indices("::").all(|(end, _)| !missing.contains(&path[..end]));
    Ok(missing.iter().filter(|path| has_parent(path)).cloned().collect())
}

/// For each error: the index of its item, and whether the error is one of [`GENERIC`].
fn compile(workspace: &Workspace, items: &[&Item], rlibs: &[(&str, PathBuf)], dir: &Path) -> Result<Vec<(usize, bool)>> {
    let file = dir.join("names.rs");
    let lines: String = items.iter().enumerate().map(|(index, item)| format!("fn item{index}() {{ {} }}\n", statement(item))).collect();
    fs::write(&file, lines + "fn any<T>() -> T { loop {} }\n").with_context(|| format!("cannot write {}", file.display()))?;
    let mut rustc = workspace.command(std::env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    rustc.args(["--edition=2024", "--crate-type=lib", "--emit=metadata", "--error-format=short", "--cap-lints=allow"]);
    rustc.arg("--out-dir").arg(dir).arg(&file).arg(format!("-Ldependency={}", workspace.target().join("debug/deps").display()));
    for (name, rlib) in rlibs.iter().filter(|(_, rlib)| rlib.is_file()) {
        rustc.arg(format!("--extern={name}={}", rlib.display()));
    }
    let output = rustc.output().context("cannot start rustc")?;
    let messages = String::from_utf8_lossy(&output.stderr);
    let errors: Vec<_> = messages.lines().filter_map(parse_error).filter(|(index, _)| *index < items.len()).collect();
    ensure!(output.status.success() || !errors.is_empty(), "cannot compile {}: {messages}", file.display());
    Ok(errors)
}

fn statement(Item { path, kind }: &Item) -> String {
    let (parent, name) = path.rsplit_once("::").unwrap_or_default();
    match kind {
        Kind::Importable => format!("use ::{path} as _;"),
        Kind::Associated => format!("let _ = ::{path};"),
        Kind::Field => format!("let value @ ::{parent} {{ .. }} = any(); let _ = value.{name};"),
        Kind::Variant => format!("if let ::{path} {{ .. }} = any() {{}}"),
        Kind::VariantField => format!("if let ::{parent} {{ {name}: _, .. }} = any() {{}}"),
    }
}

/// Parses `names.rs:LINE:COLUMN: error[CODE]: ...`.
fn parse_error(message: &str) -> Option<(usize, bool)> {
    let (line, rest) = message.split_once("names.rs:")?.1.split_once(':')?;
    let error = rest.split_once(": error")?.1;
    Some((line.parse::<usize>().ok()?.checked_sub(1)?, GENERIC.iter().any(|code| error.starts_with(&format!("[{code}]")))))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::compat::items;
    use crate::steplog::output_of;

    const RELEASED: &str = "
        mod inner {
            pub struct Pair<T> { pub left: T, pub right: T, hidden: u8 }
            pub enum Mode { Plain, Sized(u8), Named { size: u8 } }
            pub fn unreachable() {}
        }
        mod methods {
            use super::*;
            impl<T> Couple<T> { pub fn map<U>(self, _: impl Fn(T) -> U) {} fn private() {} #[cfg(test)] pub fn fake() {} }
            impl crate::inner::Mode { pub const FIRST: u8 = 0; pub fn size(&self) {} }
        }
        pub fn inner() {}
        pub use inner::{Mode, Pair as Couple};
        pub mod limits { pub const MAX: u8 = 1; pub use std::time::Duration; }
        pub trait Probe { fn sample(&self); }";

    /// The items of [`RELEASED`] that are missing after the replacement.
    fn missing_after(from: &str, to: &str) -> Vec<String> {
        let (workspace, dir) = (Workspace::find().unwrap(), tempfile::tempdir().unwrap());
        let (root, rlib) = (dir.path().join("src/lib.rs"), dir.path().join("libold_name.rlib"));
        fs::create_dir(dir.path().join("src")).unwrap();
        fs::write(dir.path().join("Cargo.toml"), "[package]\nname = \"old-name\"\n").unwrap();
        fs::write(&root, RELEASED).unwrap();
        let items = items::public(&items::libraries(dir.path()).unwrap()).unwrap();
        assert!(RELEASED.contains(from));
        fs::write(&root, RELEASED.replace(from, to)).unwrap();
        let flags = ["--edition=2024", "--crate-type=lib", "--crate-name=old_name", "-o"];
        output_of(workspace.command("rustc").args(flags).arg(&rlib).arg(&root)).unwrap();
        missing(&workspace, &items, &[("old_name", rlib)], dir.path()).unwrap()
    }

    #[test]
    fn aliases_and_private_changes_are_compatible() {
        let aliases = "pub type Mode = inner::Mode; pub type Couple<T> = inner::Pair<T>;";
        assert_eq!(missing_after("pub use inner::{Mode, Pair as Couple};", aliases), [""; 0]);
        assert_eq!(missing_after("pub fn unreachable() {}", ""), [""; 0]);
    }

    #[test]
    fn each_kind_of_missing_item_is_named() {
        for (from, to, path) in [
            ("pub mod limits", "mod limits", "limits"),
            ("pub use std::time::Duration;", "", "limits::Duration"),
            ("pub right", "right", "Couple::right"),
            ("pub fn map", "fn map", "Couple::map"),
            ("pub const FIRST: u8 = 0;", "", "Mode::FIRST"),
            ("Plain,", "", "Mode::Plain"),
            ("Sized(u8)", "Sized", "Mode::Sized::0"),
            ("size: u8", "bytes: u8", "Mode::Named::size"),
            ("fn sample(&self);", "", "Probe::sample"),
        ] {
            assert_eq!(missing_after(from, to), [format!("old_name::{path}")]);
        }
    }
}
