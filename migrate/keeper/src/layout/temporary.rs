//! Temporary files and directories that a job does not have open, such as R's session directory or the result of mktemp(1). Their paths are in
//! its memory.

use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use memchr::memmem;
use mosix_sys::{procfs, sys};

const DIRECTORIES: [&str; 3] = ["/tmp/", "/var/tmp/", "/dev/shm/"];
/// Variables that name files of the job's login, such as the sockets of tmux and ssh-agent.
const OF_LOGIN: [&str; 6] = ["TMUX=", "SSH_", "KRB5", "XAUTH", "OLDPWD=", "PWD="];
/// Memory that is searched: of each mapping, and of each process, whose smallest mappings come first.
const MAPPING_BYTES: u64 = 64 << 20;
const PROCESS_BYTES: u64 = 256 << 20;

/// The user's entries of those directories that these processes name.
pub(super) fn named_by(pids: &[i32], uid: u32) -> Vec<PathBuf> {
    let (_, mut unseen) = pids.first().map(|root| entries(*root)).unwrap_or_default();
    unseen.retain(|name| name.path.symlink_metadata().is_ok_and(|found| found.uid() == uid));
    let mut named = Vec::new();
    for pid in pids.iter().copied() {
        if unseen.is_empty() {
            break;
        }
        search_memory(pid, |_, text| named.extend(unseen.extract_if(.., |name| name.begins(text)).map(|name| name.path)));
    }
    named
}

/// The directories for temporary files in which these processes name a path, whether or not it exists.
pub(super) fn directories_named_by(pids: &[i32]) -> Vec<PathBuf> {
    let mut named = std::collections::BTreeSet::new();
    for pid in pids {
        let (of_login, _) = entries(*pid);
        search_memory(*pid, |dir, text| named.extend((!of_login.iter().any(|name| name.begins(text))).then_some(dir)));
    }
    named.into_iter().map(PathBuf::from).collect()
}

/// The entries of the directories: those of this process's login, and the others.
fn entries(pid: i32) -> (Vec<Name>, Vec<Name>) {
    let environment = std::fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
    let variables = environment.split(|byte| *byte == 0).filter(|text| OF_LOGIN.iter().any(|name| text.starts_with(name.as_bytes())));
    let mut paths = Vec::new();
    variables.for_each(|variable| search(variable, |_, text| paths.push(text)));
    let all = DIRECTORIES.iter().flat_map(std::fs::read_dir).flatten().flatten().map(|entry| Name::of(&entry.path()));
    all.partition(|name| paths.iter().any(|text| name.begins(text)))
}

/// A path as programs store it. Python, Java and JavaScript keep strings in Latin-1 or UTF-16.
struct Name {
    path: PathBuf,
    encodings: Vec<Vec<u8>>,
}

impl Name {
    fn of(path: &Path) -> Self {
        let mut encodings = vec![path.as_os_str().as_bytes().to_vec()];
        if let Some(text) = path.to_str() {
            encodings.extend(text.chars().map(|letter| u8::try_from(letter).ok()).collect::<Option<Vec<u8>>>());
            encodings.push(utf16(text));
        }
        encodings.dedup();
        Self { path: path.to_owned(), encodings }
    }

    /// Whether `text` begins with this path, and not with a longer name.
    fn begins(&self, text: &[u8]) -> bool {
        let continues = |byte: &u8| byte.is_ascii_alphanumeric() || b"._-+".contains(byte);
        self.encodings.iter().filter_map(|bytes| text.strip_prefix(&bytes[..])).any(|rest| !rest.first().is_some_and(continues))
    }
}

fn utf16(text: &str) -> Vec<u8> {
    text.encode_utf16().flat_map(u16::to_ne_bytes).collect()
}

/// Calls `found` for each mention of one of the directories, with that directory and the bytes from there on.
fn search<'a>(bytes: &'a [u8], mut found: impl FnMut(&'static str, &'a [u8])) {
    for dir in DIRECTORIES {
        for needle in [dir.as_bytes(), &utf16(dir)] {
            memmem::find_iter(bytes, needle).for_each(|start| found(dir, &bytes[start..]));
        }
    }
}

fn search_memory(pid: i32, mut found: impl FnMut(&'static str, &[u8])) {
    let maps = procfs::text(pid, "maps").unwrap_or_default();
    let private = procfs::maps(&maps).filter(|map| map.is_writable() && !map.is_shared());
    let mut ranges: Vec<_> = private.filter_map(|map| map.addresses()).collect();
    ranges.sort_by_key(|range| range.end - range.start);
    let mut left = PROCESS_BYTES;
    for range in ranges {
        let mut bytes = vec![0; (range.end - range.start).min(MAPPING_BYTES).min(left) as usize];
        let length = sys::read_memory(pid, range.start, &mut bytes).unwrap_or(0);
        left -= length as u64;
        used_parts(&bytes[..length]).for_each(|part| search(part, &mut found));
    }
}

/// Leaves out pages of zeros, which is most of a thread's stack.
fn used_parts(bytes: &[u8]) -> impl Iterator<Item = &[u8]> {
    const ZEROS: [u8; 4096] = [0; 4096];
    let (pages, _) = bytes.as_chunks();
    pages.split(|page| *page == ZEROS).filter(|pages| !pages.is_empty()).map(|pages| pages.as_flattened())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn is_named(path: &str, memory: &[u8]) -> bool {
        let mut is_named = false;
        search(memory, |_, text| is_named |= Name::of(path.as_ref()).begins(text));
        is_named
    }

    #[test]
    fn a_path_counts_up_to_its_first_name() {
        let memory = b"\xffd=/tmp/Rtmp.a_1/file\0'/dev/shm/x'";
        assert!(is_named("/tmp/Rtmp.a_1", memory) && is_named("/dev/shm/x", memory) && !is_named("/tmp/Rtmp", memory));
    }

    #[test]
    fn a_name_may_have_any_characters_and_encoding() {
        assert!(is_named("/tmp/my données (1)", "/tmp/my données (1)/a".as_bytes()));
        assert!(is_named("/tmp/données", b"/tmp/donn\xe9es\0") && is_named("/tmp/данные", &utf16("/tmp/данные/a")));
    }
}
