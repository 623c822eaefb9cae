//! Files that a program loads as code. Home's shim names one as [`Process::busiest`](super::Process::busiest) while a group loads them.

/// Extensions of libraries and modules: native, Python, Rust, JavaScript, Java, Perl, Ruby, R and Julia.
const EXTENSIONS: [&str; 15] = ["so", "py", "pyc", "rlib", "rmeta", "js", "mjs", "cjs", "node", "jar", "class", "pm", "rb", "rdb", "ji"];

/// Whether the path names a library or a module.
#[must_use]
pub fn is_library(path: &str) -> bool {
    let name = path.rsplit('/').next().unwrap_or(path);
    name.contains(".so.") || name.rsplit_once('.').is_some_and(|(_, extension)| EXTENSIONS.contains(&extension))
}
