//! Each guest needs a few fanotify groups at home, and Linux gives root only 128 by default. So the limit is raised when it is reached.

use std::sync::Once;
use std::{fs, io};

use nix::sys::fanotify::{EventFFlags, Fanotify, InitFlags};

const LIMIT: &str = "/proc/sys/fs/fanotify/max_user_groups";
/// The limit is not raised beyond this.
const MAX_LIMIT: u32 = 16_384;

/// Creates a group by `init`.
pub(crate) fn create<T>(init: impl Fn() -> nix::Result<T>) -> io::Result<T> {
    create_within(LIMIT, || Ok(init()?))
}

/// Creates a group whose events have a read-only descriptor of their file.
pub(super) fn with_files(flags: InitFlags) -> io::Result<Fanotify> {
    create(|| Fanotify::init(flags, EventFFlags::O_RDONLY | EventFFlags::O_CLOEXEC | EventFFlags::O_LARGEFILE))
}

fn create_within<T>(limit: &str, init: impl Fn() -> io::Result<T>) -> io::Result<T> {
    // `EMFILE` can also mean that this process has no free descriptor. Then the limit cannot be opened either.
    init().or_else(|error| if error.raw_os_error() == Some(libc::EMFILE) && raise(limit).is_some() { init() } else { Err(error) })
}

fn raise(limit: &str) -> Option<()> {
    // An administrator may have set 0 to forbid fanotify.
    let old = fs::read_to_string(limit).ok()?.trim().parse().ok().filter(|old: &u32| (1..MAX_LIMIT).contains(old))?;
    let new = MAX_LIMIT.min(2 * old);
    fs::write(limit, new.to_string()).ok().inspect(|()| tracing::info!("raised {limit} from {old} to {new}"))
}

/// Logs, once for each shim, that a guest has got no group.
pub(super) fn report_failure(error: &io::Error) {
    static REPORTED: Once = Once::new();
    let advice = if error.raw_os_error() == Some(libc::EMFILE) { format!("; raise {LIMIT}") } else { String::new() };
    REPORTED.call_once(|| tracing::warn!("a guest cannot cache the files of home, and is slower: fanotify_init: {error}{advice}"));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_is_doubled_only_when_it_is_reached() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let path = file.path().to_str().unwrap();
        let limit = || fs::read_to_string(path).unwrap().trim().parse::<u32>().unwrap();
        let create = |(old, used): (u32, u32)| {
            fs::write(path, format!("{old}\n")).unwrap();
            let init = || if used < limit() { Ok(()) } else { Err(io::Error::from_raw_os_error(libc::EMFILE)) };
            (create_within(path, init).is_ok(), limit())
        };
        let found = [(128, 5), (128, 128), (0, 0), (MAX_LIMIT, MAX_LIMIT)].map(create);
        assert_eq!(found, [(true, 128), (true, 256), (false, 0), (false, MAX_LIMIT)]);
    }
}
