//! The checked-in BPF objects are what the sources say: rebuilt, they are the same byte for byte.

#[path = "../../../../ebpf/objects.rs"]
mod objects;

use std::fs;
use std::path::{Path, PathBuf};

use sha2::{Digest, Sha256};

/// Hash of all that a comparison depends on. `SHA256SUMS` stands for the objects, their sources and the toolchain.
fn inputs(workspace: &Path) -> Vec<u8> {
    let files = ["ebpf/prebuilt/SHA256SUMS", "ebpf/objects.rs", "Cargo.toml", "xtask/src/setup/bpf_linker.rs"];
    Sha256::digest(files.map(|file| fs::read(workspace.join(file)).unwrap()).concat()).to_vec()
}

/// The file in xtask's cache that has the [`inputs`] of the last successful comparison.
fn last_success() -> Option<PathBuf> {
    Some(PathBuf::from(std::env::var_os("MOSIX_TOOL_CACHE").filter(|dir| !dir.is_empty())?).join("bpf-objects"))
}

#[test]
fn prebuilt_objects_are_fresh_and_reproducible() {
    let workspace = objects::workspace(Path::new(env!("CARGO_MANIFEST_DIR"))).unwrap();
    let stored = objects::prebuilt(&workspace).unwrap();
    let inputs = inputs(&workspace);
    if last_success().is_some_and(|file| fs::read(file).is_ok_and(|last| last == inputs)) {
        return println!("this machine has rebuilt the same objects from the same inputs before");
    }
    let tools = match objects::find_tools(&workspace) {
        Ok(tools) => tools,
        Err(why) => return println!("skipped: {why}"),
    };
    // Kept between runs: only the first one has to compile `core`.
    let scratch = Path::new(env!("CARGO_TARGET_TMPDIR")).join("bpf");
    let rebuilt = objects::build(&workspace, &tools, &scratch, &[]).unwrap();
    assert!(stored == rebuilt, "the objects differ from their sources; refresh them: {}", objects::REFRESH);
    if let Some(file) = last_success() {
        // Without a cache the next run compares again.
        let _ = fs::write(file, inputs);
    }
}
