//! Imports run one way: `controller/` uses `migrate/`, and both use `common/`.

use std::path::Path;
use std::process::Command;

use serde_json::Value;

/// Top-level directories. A crate may use crates of its own directory and of earlier ones.
const LAYERS: [&str; 8] = ["ebpf", "common", "migrate", "controller", "pvm-bench", "vagrant", "tests", "xtask"];

fn layer(root: &Path, path: &Value) -> Option<usize> {
    let top = Path::new(path.as_str()?).strip_prefix(root).unwrap().iter().next().unwrap();
    Some(LAYERS.iter().position(|layer| *layer == top).unwrap_or_else(|| panic!("add {} to LAYERS", top.display())))
}

#[test]
fn no_crate_imports_from_a_layer_above_it() {
    let output = Command::new(env!("CARGO")).args(["metadata", "--no-deps", "--offline", "--format-version", "1"]).output().unwrap();
    let metadata: Value = serde_json::from_slice(&output.stdout).unwrap();
    let root = Path::new(metadata["workspace_root"].as_str().unwrap());
    let mut imports = Vec::new();
    for package in metadata["packages"].as_array().unwrap() {
        let own = layer(root, &package["manifest_path"]).unwrap();
        for dependency in package["dependencies"].as_array().unwrap() {
            imports.extend(
                layer(root, &dependency["path"]).map(|used| (used > own, format!("{} -> {}", package["name"], dependency["name"]))),
            );
        }
    }
    let upward: Vec<_> = imports.iter().filter(|(is_upward, _)| *is_upward).collect();
    assert!(!imports.is_empty() && upward.is_empty(), "{upward:?}");
}
