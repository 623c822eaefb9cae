//! Where the BPF objects come from. Shared by the build scripts of those who load them, the test that rebuilds the checked-in objects, and the
//! example that refreshes them.
//!
//! In order: objects in the folder `MOSIX_EBPF_OBJECTS` are used as they are; the checked-in ones if they were made from these very sources
//! (a test proves that they can be rebuilt byte by byte, so nothing is gained by half a minute of compiling); otherwise
//! the programs are compiled. `MOSIX_EBPF_BUILD=1` always compiles. A stale object is never used.
//!
//! The objects are compiled by an inner cargo with the workspace's own toolchain. `RUSTC_BOOTSTRAP` (for `build-std`) is
//! set for that process only. They are built without debug info and BTF, which would hold absolute paths: so the same
//! sources give the same bytes on every machine, and a test can prove that a checked-in object is what the sources say. `aya-build` is not used, for it always asks
//! for debug info.
//!
//! After any change in `ebpf/src`, be it of a comment, the checked-in objects are stale: make them anew ([`REFRESH`]). Only this and the test need a BPF toolchain.

// Each of the users needs another part of it.
#![allow(dead_code, unreachable_pub)]

use anyhow::{Context as _, Result, bail, ensure};
use sha2::{Digest, Sha256};
use std::{
    env, fs,
    path::{Path, PathBuf},
    process::{Command, ExitCode},
};

const TARGET: &str = "bpfel-unknown-none";
/// In the workspace's manifest.
const PROFILE: &str = "bpf";
const SUMS: &str = "SHA256SUMS";

/// All of them: what measures, what steers packets at home, what is in a guest's network namespace, what puts frames on fast lanes,
/// what records signals to process groups, and interrupted waits, and what lists mappings.
const NAMES: [&str; 7] = ["mosix-bpf", "mosix-home", "mosix-away", "mosix-lane", "mosix-kills", "mosix-waits", "mosix-mappings"];

/// How to make the checked-in objects anew.
pub const REFRESH: &str = "cargo run -p mosix-probe --example refresh-prebuilt";

/// The objects' bytes, by name.
pub type Objects = Vec<(&'static str, Vec<u8>)>;

/// What the inner build needs beside cargo.
pub struct Tools {
    linker_folder: PathBuf,
}

/// The build script of a package that loads some of the objects: puts them where `include_bytes_aligned!` finds them, `$OUT_DIR/NAME.o`.
pub fn provide(names: &[&str]) -> ExitCode {
    match try_provide(names) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            // Without the backtrace that returning it would add.
            println!("cargo::error={}", format!("{error:#}").replace('\n', "\ncargo::error="));
            ExitCode::FAILURE
        }
    }
}

fn try_provide(names: &[&str]) -> Result<()> {
    let package = PathBuf::from(env::var_os("CARGO_MANIFEST_DIR").context("not run by cargo")?);
    let out = PathBuf::from(env::var_os("OUT_DIR").context("not run by cargo")?);
    let workspace = workspace(&package)?;
    for input in inputs(&workspace) {
        println!("cargo::rerun-if-changed={}", input.display());
    }
    println!("cargo::rerun-if-env-changed=MOSIX_EBPF_OBJECTS");
    println!("cargo::rerun-if-env-changed=MOSIX_EBPF_BUILD");
    for (name, object) in obtain(&workspace, &out)?.into_iter().filter(|(name, _)| names.contains(name)) {
        fs::write(out.join(format!("{name}.o")), object)?;
    }
    Ok(())
}

fn obtain(workspace: &Path, out: &Path) -> Result<Objects> {
    if let Some(folder) = env::var_os("MOSIX_EBPF_OBJECTS") {
        return read(Path::new(&folder)).context("MOSIX_EBPF_OBJECTS names no folder with all objects");
    }
    // The feature `bpf-log` of the package that is being built: other programs, of which none are checked in.
    if env::var_os("CARGO_FEATURE_BPF_LOG").is_some() {
        return build(workspace, &find_tools(workspace)?, &out.join("bpf"), &["--features", "log"]);
    }
    let why = match prebuilt(workspace) {
        Ok(objects) if env::var_os("MOSIX_EBPF_BUILD").is_none() => return Ok(objects),
        Ok(_) => None,
        Err(why) => Some(why),
    };
    let tools = find_tools(workspace).with_context(|| match &why {
        Some(why) => format!("{why}, and they cannot be compiled here"),
        None => "MOSIX_EBPF_BUILD is set, but the BPF programs cannot be compiled here".to_owned(),
    })?;
    if let Some(why) = why {
        println!("cargo::warning={why}; compiling them (to refresh: {REFRESH})");
    }
    build(workspace, &tools, &out.join("bpf"), &[])
}

/// The folder that holds the workspace, from the folder of this package.
pub fn workspace(package: &Path) -> Result<PathBuf> {
    let found = package.ancestors().nth(2).context("the package is not two folders below the workspace")?;
    Ok(found.to_path_buf())
}

/// Everything that decides what the objects look like, for `rerun-if-changed`.
pub fn inputs(workspace: &Path) -> Vec<PathBuf> {
    ["ebpf/src", "ebpf/objects.rs", "ebpf/Cargo.toml", "ebpf/prebuilt", "rust-toolchain.toml"].map(|path| workspace.join(path)).into()
}

/// Looks for bpf-linker (PATH, then `.tools/bin` of the workspace) and the sources of `core`. The error says what to do.
pub fn find_tools(workspace: &Path) -> Result<Tools> {
    let path = env::var_os("PATH").unwrap_or_default();
    let linker_folder = env::split_paths(&path)
        .chain([workspace.join(".tools/bin")])
        .find(|folder| folder.join("bpf-linker").is_file())
        .context("bpf-linker is neither on PATH nor in .tools/bin (cargo install bpf-linker --version 0.10.3 --locked)")?;
    let rustc = env::var_os("RUSTC").unwrap_or_else(|| "rustc".into());
    let output = Command::new(rustc).args(["--print", "sysroot"]).current_dir(workspace).output().context("cannot run rustc")?;
    let sysroot = PathBuf::from(String::from_utf8_lossy(&output.stdout).trim());
    ensure!(
        sysroot.join("lib/rustlib/src/rust/library/Cargo.lock").is_file(),
        "the toolchain has no sources of its library (rustup component add rust-src)"
    );
    Ok(Tools { linker_folder })
}

/// Compiles the objects. `target_dir` is scratch space of its own, not cargo's; `more` are further arguments of the inner cargo.
pub fn build(workspace: &Path, tools: &Tools, target_dir: &Path, more: &[&str]) -> Result<Objects> {
    let path = env::var_os("PATH").unwrap_or_default();
    let path = env::join_paths([tools.linker_folder.clone()].into_iter().chain(env::split_paths(&path)))?;
    let mut cargo = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    cargo.current_dir(workspace).args(["build", "--quiet", "--profile", PROFILE, "-Z", "build-std=core", "--target", TARGET]);
    cargo.args(["--package", "mosix-ebpf", "--bins", "--target-dir"]).arg(target_dir).args(more);
    // Whatever the outer build was told about flags and wrappers is not meant for the kernel side.
    for name in ["RUSTC_WRAPPER", "RUSTC_WORKSPACE_WRAPPER", "RUSTFLAGS", "CARGO_BUILD_TARGET", "CARGO_BUILD_RUSTFLAGS"] {
        cargo.env_remove(name);
    }
    cargo.env("PATH", path).env("RUSTC_BOOTSTRAP", "1").env("CARGO_ENCODED_RUSTFLAGS", "--cfg=bpf_target_arch=\"x86_64\"");
    let output = cargo.output().context("cannot start the inner cargo")?;
    if !output.status.success() {
        bail!("the BPF programs do not compile:\n{}", String::from_utf8_lossy(&output.stderr));
    }
    let folder = target_dir.join(TARGET).join(PROFILE);
    let read = |name| Ok((name, fs::read(folder.join(name)).with_context(|| format!("the inner cargo left no {name}"))?));
    NAMES.into_iter().map(read).collect()
}

/// All objects in a folder.
fn read(folder: &Path) -> Result<Objects> {
    let read = |name| {
        let path = folder.join(format!("{name}.o"));
        Ok((name, fs::read(&path).with_context(|| format!("there is no {}", path.display()))?))
    };
    NAMES.into_iter().map(read).collect()
}

/// The checked-in objects, if they were made from the sources as they are now.
pub fn prebuilt(workspace: &Path) -> Result<Objects> {
    let folder = workspace.join("ebpf/prebuilt");
    let sums = fs::read_to_string(folder.join(SUMS)).context("there are no checked-in BPF objects")?;
    let objects = read(&folder)?;
    let recorded = |name: &str| {
        let line = sums.lines().find(|line| line.split_whitespace().nth(1) == Some(name));
        line.and_then(|line| line.split_whitespace().next()).unwrap_or_default().to_owned()
    };
    for (name, object) in &objects {
        ensure!(
            recorded(&format!("{name}.o")) == hex(object),
            "the checked-in BPF object {name}.o is damaged (its hash is not the recorded one)"
        );
    }
    ensure!(
        recorded("sources") == source_hash(workspace)?,
        "the checked-in BPF objects are stale: the sources in ebpf/ have changed since"
    );
    Ok(objects)
}

/// Writes the checked-in objects and their hashes.
pub fn store_prebuilt(workspace: &Path, objects: &Objects) -> Result<()> {
    let folder = workspace.join("ebpf/prebuilt");
    fs::create_dir_all(&folder)?;
    let mut sums = String::new();
    for (name, object) in objects {
        fs::write(folder.join(format!("{name}.o")), object)?;
        sums += &format!("{}  {name}.o\n", hex(object));
    }
    sums += &format!("{}  sources\n", source_hash(workspace)?);
    fs::write(folder.join(SUMS), sums).context("cannot write the hashes")
}

/// Hash of all that goes into the objects: sources, manifest, toolchain, versions of the BPF-side crates.
fn source_hash(workspace: &Path) -> Result<String> {
    let mut files = Vec::new();
    list_files(&workspace.join("ebpf/src"), &mut files)?;
    files.sort();
    files.extend([workspace.join("ebpf/Cargo.toml"), workspace.join("rust-toolchain.toml")]);
    let mut hash = Sha256::new();
    for file in files {
        let content = fs::read(&file).with_context(|| format!("cannot read {}", file.display()))?;
        let name = file.strip_prefix(workspace)?.to_string_lossy().into_owned();
        hash.update(format!("{name} {}\n", content.len()));
        hash.update(content);
    }
    hash.update(locked_versions(workspace)?);
    Ok(to_hex(&hash.finalize()))
}

/// Names and versions of the `aya-ebpf` crates in the lock file. The rest of it does not reach the objects.
fn locked_versions(workspace: &Path) -> Result<String> {
    let lock = fs::read_to_string(workspace.join("Cargo.lock")).context("cannot read Cargo.lock")?;
    let packages = lock.split("[[package]]").filter(|package| package.trim_start().starts_with("name = \"aya-ebpf"));
    Ok(packages.flat_map(|package| package.trim_start().lines().take(2)).collect::<Vec<_>>().join("\n"))
}

fn list_files(folder: &Path, files: &mut Vec<PathBuf>) -> Result<()> {
    for entry in fs::read_dir(folder).with_context(|| format!("cannot list {}", folder.display()))? {
        let path = entry?.path();
        if path.is_dir() {
            list_files(&path, files)?;
        } else {
            files.push(path);
        }
    }
    Ok(())
}

fn hex(bytes: &[u8]) -> String {
    to_hex(&Sha256::digest(bytes))
}

fn to_hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}
