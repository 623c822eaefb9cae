//! Lists CRIU's patches for `PATCHES`.

use std::path::Path;
use std::{env, fs, io};

/// Relative to this package.
const DIRECTORY: &str = "../criu/patches";

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed={DIRECTORY}");
    let mut names = Vec::new();
    for entry in fs::read_dir(DIRECTORY)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    // Editors leave hidden files with the same extension.
    names.retain(|name| name.ends_with(".patch") && !name.starts_with('.'));
    names.sort();

    let mut list = String::from("&[\n");
    for name in names {
        let path = format!("/{DIRECTORY}/{name}");
        list += &format!("    ({name:?}, include_str!(concat!(env!(\"CARGO_MANIFEST_DIR\"), {path:?}))),\n");
    }
    list += "]\n";
    let out = env::var_os("OUT_DIR").ok_or_else(|| io::Error::other("OUT_DIR is not set"))?;
    fs::write(Path::new(&out).join("patches.rs"), list)
}
