//! What a release has stored opens whole. [`tests/samples`](../samples/README.md) has the disks of two nodes of each release.

use std::fs::{self, File};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};

use mosix_api::checkpoint::{FILE, Manifest, SUM_FILE};
use mosix_lab::{DATA_DISK, Exec, Folders, Lab, find_beside};
use tempfile::TempDir;

use crate::bed::{self, PATIENCE};

/// The formats in the order in which they are saved and opened, with the release that introduced each.
const FORMATS: [(&str, &str); 15] = [
    ("cluster", "dc21c35"),
    ("decisions", "dc21c35"),
    ("events", "bdccbf3"),
    ("top", "bdccbf3"),
    ("rules", "bdccbf3"),
    ("tokens", "bdccbf3"),
    ("checkpoints", "bdccbf3"),
    ("served_checkpoint", "79d2cdeb"),
    ("parked", "79d2cdeb"),
    ("handed_over", "79d2cdeb"),
    ("archives", "d4d81d5a"),
    ("roles", "d4d81d5a"),
    ("usage", "d4d81d5a"),
    ("detached", "d4d81d5a"),
    ("periodic_checkpoints", "bdccbf3"),
];
const RELEASES: [&str; 4] = ["dc21c35", "bdccbf3", "79d2cdeb", "d4d81d5a"];
const DISKS: [&str; 2] = ["node1.tar.gz", "node2.tar.gz"];

/// A lab whose daemons are started by `samples.sh`.
struct Nodes {
    lab: Lab,
    /// All nodes see it.
    common: PathBuf,
    /// The directory of the programs as the nodes see it.
    programs: PathBuf,
    formats: Vec<&'static str>,
    _dirs: [TempDir; 2],
}

impl Nodes {
    /// Uses the programs in `release_dir`, or today's.
    fn up(name: &str, release: &str, release_dir: Option<&Path>) -> Option<Self> {
        let (lab, lab_dir) = bed::lab_with(name, 2, Folders::Own)?;
        lab.set_quota(false).unwrap();
        let installed = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        for dir in [&installed, &lab_dir] {
            fs::set_permissions(dir.path(), fs::Permissions::from_mode(0o755)).unwrap();
        }
        let today = ["mosixd", "mosix-shim", "mosix-agent", "mosixctl", "pvm-bench"].map(|program| find_beside(program).unwrap());
        for program in today.into_iter().chain([pvm_bench::cluster::find_criu().unwrap()]) {
            let name = program.file_name().unwrap();
            let source = release_dir.map_or_else(|| program.clone(), |dir| dir.join(name));
            if let Ok(source) = source.canonicalize() {
                let link = installed.path().join(name);
                fs::hard_link(&source, &link).or_else(|_| fs::copy(&source, &link).map(drop)).unwrap();
            }
        }
        let mut programs = PathBuf::new();
        for node in lab.nodes() {
            programs = node.install(installed.path(), "programs").unwrap();
            let disk = lab_dir.path().join(&node.name);
            fs::create_dir(&disk).unwrap();
            node.show(&disk, DATA_DISK.as_ref()).unwrap();
        }
        let common = lab.dir().parent().unwrap().to_owned();
        let is_later = |since| RELEASES.iter().skip_while(|it| **it != release).skip(1).any(|it| *it == since);
        let formats = FORMATS.iter().filter(|(_, since)| !is_later(*since)).map(|(format, _)| *format).collect();
        Some(Self { lab, common, programs, formats, _dirs: [installed, lab_dir] })
    }

    /// Runs a function of `samples.sh`.
    fn run(&self, node: usize, words: &[&str]) {
        let (common, trace) = (&self.common, self.common.join("trace"));
        let script = r#". "$sources/scenario.sh"; . "$sources/samples.sh"; "$@""#;
        let exec = Exec::new(["env", "-C", DATA_DISK, "bash", "-c", script, "bash"].iter().chain(words));
        let exec = exec.env("sources", concat!(env!("CARGO_MANIFEST_DIR"), "/system"));
        let exec = exec.env("PATH", format!("{}:/usr/sbin:/usr/bin:/sbin:/bin", self.programs.display())).env("TZ", "UTC");
        let exec = exec.env("common", common).env("FORMATS", self.formats.join(" ")).throttled(false);
        let file = File::create(&trace).unwrap();
        let mut shell = self.lab.nodes()[node].spawn(exec.stdout(file.try_clone().unwrap()).stderr(file)).unwrap();
        if !shell.wait_for(Some(PATIENCE * 2)).unwrap().is_some_and(|status| status.success()) {
            for name in ["node1.log", "node2.log", "trace"] {
                let text = fs::read_to_string(common.join(name)).unwrap_or_default();
                println!("--- the end of {name}");
                text.lines().skip(text.lines().count().saturating_sub(40)).for_each(|line| println!("{line}"));
            }
            panic!("{words:?} has failed on node{}", node + 1);
        }
    }

    /// Starts the daemons, and runs the step `save` or `open` of each format.
    fn go_through(&self, step: &str) {
        for (index, node) in self.lab.nodes().iter().enumerate() {
            self.run(index, &["start", node.cgroup_v2_path.as_ref().unwrap().join("mosix").to_str().unwrap()]);
        }
        self.formats.iter().for_each(|format| self.run(0, &[&format!("{step}_{format}")]));
    }

    fn copy_disks(from: &Path, to: &Path) {
        DISKS.iter().for_each(|disk| _ = fs::copy(from.join(disk), to.join(disk)).unwrap());
    }

    fn save(self, sample: &Path) {
        self.run(0, &["found"]);
        self.lab.nodes().iter().enumerate().for_each(|(index, node)| self.run(index, &["install_node", &node.name]));
        self.go_through("save");
        (0..DISKS.len()).for_each(|node| self.run(node, &["stop"]));
        Self::copy_disks(&self.common, sample);
    }

    fn open(self, sample: &Path) {
        Self::copy_disks(sample, &self.common);
        for (index, node) in self.lab.nodes().iter().enumerate() {
            self.run(index, &["unpack"]);
            let jobs = format!("/proc/{}/root{DATA_DISK}/lib/jobs/{}", node.holder.unwrap().pid, node.name);
            fs::read_dir(jobs).into_iter().flatten().for_each(|job| allow_this_cpu(&job.unwrap().path().join("images")));
        }
        self.go_through("open");
    }
}

/// A job resumes only on a CPU like the one that saved it. The counter uses no feature, so on another CPU its record is made to say so.
fn allow_this_cpu(images: &Path) {
    let path = images.join("layout.json");
    let Ok(text) = fs::read(&path) else { return };
    let mut layout: serde_json::Value = serde_json::from_slice(&text).unwrap();
    let own = mosix_config::cpu::features(&[]).unwrap();
    if !own.covers(serde_json::from_value(layout["features"].take()).unwrap()) {
        let manifest = Manifest::verify(images).unwrap();
        layout["features"] = serde_json::to_value(own).unwrap();
        fs::write(path, layout.to_string()).unwrap();
        [FILE, SUM_FILE].iter().for_each(|name| fs::remove_file(images.join(name)).unwrap());
        Manifest::write(images, manifest.checkpoint, manifest.shared_files).unwrap();
    }
}

fn samples() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("samples")
}

#[test]
fn lab_what_each_release_has_stored_opens() {
    let mut releases: Vec<_> = fs::read_dir(samples()).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_dir()).collect();
    releases.sort();
    assert!(RELEASES.iter().all(|release| releases.contains(&samples().join(release))), "{releases:?}");
    for sample in releases {
        let release = sample.file_name().unwrap().to_str().unwrap();
        println!("opening the sample of {release}");
        let Some(nodes) = Nodes::up(release, release, None) else { return };
        nodes.open(&sample);
    }
}

/// With `MOSIX_SAMPLE=COMMIT`, the sample is kept.
#[test]
fn lab_a_new_sample_opens() {
    let (release, scratch) = (std::env::var("MOSIX_SAMPLE").unwrap_or_default(), tempfile::tempdir().unwrap());
    let sample = if release.is_empty() { scratch.path().to_owned() } else { samples().join(&release) };
    let release_dir = std::env::var_os("MOSIX_RELEASE_DIR").map(PathBuf::from);
    let Some(nodes) = Nodes::up("sample-save", &release, release_dir.as_deref()) else { return };
    fs::create_dir_all(&sample).unwrap();
    nodes.save(&sample);
    Nodes::up("sample-open", &release, None).unwrap().open(&sample);
}
