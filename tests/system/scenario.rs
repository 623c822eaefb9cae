//! A bash function that uses `mosixctl` on `node1`, in a directory of its own. A failed test shows its trace.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::time::Duration;

use mosix_lab::Child;

use crate::bed::{Bed, PATIENCE, eventually};

pub(crate) struct Scenario {
    dir: PathBuf,
    shell: Child,
}

impl Scenario {
    pub(crate) fn start(bed: &Bed, mark: &str, script: &str, arguments: &[&str]) -> Self {
        let (dir, mosixctl) = (bed.file(mark), mosix_lab::find_beside("mosixctl").unwrap());
        fs::create_dir(&dir).unwrap();
        fs::set_permissions(bed.file(""), fs::Permissions::from_mode(0o755)).unwrap();
        fs::write(dir.with_extension("sh"), [include_str!("scenario.sh"), script, r#""$@""#].concat()).unwrap();
        let words = ["env".into(), "-C".into(), dir.clone().into(), "bash".into(), dir.with_extension("sh").into()];
        let trace = File::create(dir.with_extension("trace")).unwrap();
        let exec = bed.program(mark, words.into_iter().chain(arguments.iter().map(Into::into)).collect());
        let exec = exec.env("PATH", format!("{}:/usr/bin:/bin", mosixctl.parent().unwrap().display()));
        Self { shell: bed.start(exec.stdout(trace.try_clone().unwrap()).stderr(trace)), dir }
    }

    pub(crate) fn create(&self, name: &str) {
        fs::write(self.dir.join(name), "").unwrap();
    }

    pub(crate) fn await_file(&self, name: &str) {
        eventually(name, || fs::metadata(self.dir.join(name)).map_err(|error| error.to_string()));
    }

    pub(crate) fn finish(self) {
        self.finish_within(PATIENCE * 2);
    }

    pub(crate) fn finish_within(mut self, timeout: Duration) {
        let status = self.shell.wait_for(Some(timeout)).unwrap();
        let end = status.map_or("did not end".into(), |status| format!("ended with {status}"));
        assert!(status.is_some_and(|status| status.success()), "{} {end}:\n{}", self.dir.display(), self.last_lines(5));
    }

    fn last_lines(&self, count: usize) -> String {
        let trace = fs::read(self.dir.with_extension("trace")).unwrap_or_default();
        let trace = String::from_utf8_lossy(&trace);
        trace.lines().skip(trace.lines().count().saturating_sub(count)).collect::<Vec<_>>().join("\n")
    }
}

impl Drop for Scenario {
    fn drop(&mut self) {
        if std::thread::panicking() {
            println!("--- the trace of {}\n{}", self.dir.display(), self.last_lines(40));
        }
    }
}
