//! One test in one workstation, by the suite's three verbs: it is started (`make NAME.pid`), ended (SIGTERM), and asked (PASS in `NAME.out`).

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use mosix_lab::{Exec, Node};

use super::suite::Test;

/// For a test to start or to end, if its `.desc` says nothing else. The suite's own runner waits as long.
const PATIENCE_S: u64 = 30;
/// Between two looks at a process that is to end.
const PAUSE: Duration = Duration::from_millis(20);
/// User, group and further groups of tests that do not ask for root: the suite's own numbers.
const USER: [(&str, &str); 3] = [("ZDTM_UID", "18943"), ("ZDTM_GID", "58467"), ("ZDTM_GROUPS", "27495 48244")];
/// Longest part of a test's own words in a reason.
const MAX_WORDS: usize = 400;

/// A started test. Its folder stays.
pub(super) struct Trial<'a> {
    node: &'a Node,
    dir: PathBuf,
    short: String,
    patience: Duration,
    /// Pid as seen in the node.
    pub(super) pid: i32,
}

impl<'a> Trial<'a> {
    /// Starts `test` on `node` in the new folder `dir`.
    ///
    /// # Errors
    /// In words; then nothing of it is left running.
    pub(super) fn start(node: &'a Node, test: &Test, dir: &Path) -> Result<Self, String> {
        let short = test.name.rsplit('/').next().unwrap_or_default().to_owned();
        make_folder(&test.program, &short, dir).map_err(|error| format!("{}: {error}", dir.display()))?;
        let patience = Duration::from_secs(test.desc.words("timeout").find_map(|word| word.parse().ok()).unwrap_or(PATIENCE_S));
        let log = File::create(dir.join("start.log")).map_err(|error| error.to_string())?;
        let errors = log.try_clone().map_err(|error| error.to_string())?;
        let mut exec = Exec::new(test.argv.clone()).cwd(dir).stdout(log).stderr(errors).env("ZDTM_THREAD_BOMB", "5");
        if !test.desc.flag("suid") {
            exec = USER.iter().fold(exec, |exec, (key, value)| exec.env(*key, *value));
        }
        let mut child = node.spawn(exec).map_err(|error| error.to_string())?;
        let mut trial = Self { node, dir: dir.to_owned(), short, patience, pid: child.pid() };
        let ended = child.wait_for(Some(patience)).map_err(|error| error.to_string())?;
        match (ended, trial.read_pid()) {
            (Some(status), Some(pid)) if status.success() => trial.pid = pid,
            (ended, _) => {
                trial.kill();
                let how = ended.map_or("not within its time".to_owned(), |status| status.to_string());
                return Err(format!("it did not start: {how}: {}", trial.words()));
            }
        }
        if trial.is_gone() { Err(format!("it ended by itself: {}", trial.words())) } else { Ok(trial) }
    }

    fn read_pid(&self) -> Option<i32> {
        fs::read_to_string(self.dir.join(format!("{}.pid", self.short))).ok()?.trim().parse().ok()
    }

    /// Ends the test; `Ok` if it says PASS. Nothing of it is left running.
    ///
    /// # Errors
    /// Why it did not pass, in its own words if it has any.
    pub(super) fn end(self) -> Result<(), String> {
        self.signal("TERM", self.pid);
        let deadline = Instant::now() + self.patience;
        while !self.is_gone() {
            if Instant::now() > deadline {
                self.kill();
                return Err(format!("it did not end within {} s of SIGTERM: {}", self.patience.as_secs(), self.words()));
            }
            std::thread::sleep(PAUSE);
        }
        // Others of its session may be left of a test that failed.
        self.signal("KILL", -self.pid);
        let out = fs::read_to_string(self.dir.join(format!("{}.out", self.short))).unwrap_or_default();
        let passed = out.lines().next_back().is_some_and(|line| line.split_whitespace().any(|word| word == "PASS"));
        if passed { Ok(()) } else { Err(self.words()) }
    }

    /// Ends all of it at once.
    pub(super) fn kill(&self) {
        self.signal("KILL", -self.pid);
        self.signal("KILL", self.pid);
    }

    fn signal(&self, name: &str, pid: i32) {
        // A process that has gone needs no signal.
        let words = ["kill", &format!("-{name}"), "--", &pid.to_string()].map(str::to_owned);
        let _ = self.node.output(Exec::new(words).throttled(false));
    }

    /// Whether no process of the node has its number any more; a zombie counts as gone.
    fn is_gone(&self) -> bool {
        let Some(holder) = self.node.holder else { return true };
        // The process's own file may have an overlay, which is empty for readers outside of the node.
        let stat = mosix_sys::procfs::Stat::read(format_args!("{}/root/proc/{pid}/task/{pid}", holder.pid, pid = self.pid));
        stat.map_or(true, |stat| stat.has_exited())
    }

    /// The end of what the test wrote.
    fn words(&self) -> String {
        let files = [format!("{}.out", self.short), format!("{}.out.inprogress", self.short), "start.log".to_owned()];
        let texts = files.iter().map(|file| fs::read(self.dir.join(file)).unwrap_or_default());
        let text = texts.map(|bytes| String::from_utf8_lossy(&bytes).trim().to_owned()).find(|text| !text.is_empty());
        match text {
            Some(text) => last_words(&text),
            None => "it wrote nothing".into(),
        }
    }
}

/// The last two lines, without the time stamps in front, on one.
fn last_words(text: &str) -> String {
    let lines: Vec<&str> = text.lines().collect();
    let said = lines.get(lines.len().saturating_sub(2)..).unwrap_or_default().iter().map(|line| without_stamp(line));
    said.collect::<Vec<_>>().join(" / ").chars().take(MAX_WORDS).collect()
}

/// `21:03:04.123:  4711: words` is `words`.
fn without_stamp(line: &str) -> &str {
    let stamped = line.split_once(": ").filter(|(time, _)| time.len() == 12 && time.starts_with(|first: char| first.is_ascii_digit()));
    stamped.and_then(|(_, rest)| rest.split_once(": ")).map_or(line, |(_, words)| words).trim()
}

/// A new folder that everybody may write to, with the program in it.
fn make_folder(original: &Path, short: &str, dir: &Path) -> std::io::Result<()> {
    // A copy onto the link of an earlier try would empty the original.
    if dir.exists() {
        fs::remove_dir_all(dir)?;
    }
    fs::create_dir_all(dir)?;
    fs::set_permissions(dir, fs::Permissions::from_mode(0o777))?;
    let program = dir.join(short);
    if fs::hard_link(original, &program).is_err() {
        fs::copy(original, &program)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_try_leaves_the_program_whole() {
        let dir = tempfile::tempdir().unwrap();
        let (original, folder) = (dir.path().join("original"), dir.path().join("try"));
        fs::write(&original, "code").unwrap();
        (0..2).for_each(|_| make_folder(&original, "test", &folder).unwrap());
        assert_eq!([original, folder.join("test")].map(|file| fs::read_to_string(file).unwrap()), ["code"; 2]);
    }

    #[test]
    fn only_the_words_are_shown() {
        assert_eq!(last_words("a\n21:03:04.123:  4711: one\nPASS"), "one / PASS");
        assert_eq!(last_words("21:03:04.123:    33: FAIL: x.c:7: bad (errno = 2)"), "FAIL: x.c:7: bad (errno = 2)");
        assert_eq!(last_words(&"x".repeat(1000)).len(), MAX_WORDS);
    }
}
