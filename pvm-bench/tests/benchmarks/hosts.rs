//! `pvm-bench table1 --hosts` as on real machines: the nodes of a lab are reached by ssh, and nothing but that is used of the lab.
//!
//! Needs root, PVM, sshd (`cargo xtask setup` unpacks one) and the workspace's programs; else skipped.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use mosix_lab::{Exec, Lab, LabSpec, Node, StopFlag, find_beside};
use nix::sys::signal::Signal;
use pvm_bench::cluster::{Cluster, ClusterSpec, obstacle};
use pvm_bench::pvm::installed;
use pvm_bench::row::Report;

/// After this, what should have happened is taken as never happening.
const PATIENCE: Duration = Duration::from_secs(40);

/// The system's sshd, or the one that set-up has unpacked.
fn sshd() -> Option<PathBuf> {
    let tools = std::env::var_os("MOSIX_TOOLS").map(|tools| Path::new(&tools).join("ssh"));
    tools.into_iter().chain([PathBuf::from("/")]).map(|root| root.join("usr/sbin/sshd")).find(|path| path.is_file())
}

/// Keys and programs by which the nodes reach each other.
struct Ssh {
    dir: PathBuf,
}

impl Ssh {
    /// Starts a server on each node, which listens on the node's own network only.
    fn start(lab: &Lab, sshd: &Path) -> Self {
        let dir = lab.dir().join("ssh");
        fs::create_dir(&dir).unwrap();
        for key in ["key", "host"] {
            let made = Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-f"]).arg(dir.join(key)).status().unwrap();
            assert!(made.success());
        }
        let client = format!(
            "#!/bin/sh\nexec /usr/bin/ssh -F none -i {0}/key -o StrictHostKeyChecking=no -o UserKnownHostsFile=/dev/null -o LogLevel=ERROR \"$@\"\n",
            dir.display()
        );
        fs::write(dir.join("ssh"), client).unwrap();
        fs::set_permissions(dir.join("ssh"), fs::Permissions::from_mode(0o755)).unwrap();
        let users = fs::read_to_string("/etc/passwd").unwrap();
        fs::write(dir.join("passwd"), users + "sshd:x:65534:65534::/run/sshd:/usr/sbin/nologin\n").unwrap();
        let this = Self { dir };
        lab.nodes().iter().for_each(|node| this.serve(node, sshd));
        this
    }

    fn serve(&self, node: &Node, sshd: &Path) {
        let dir = self.dir.display();
        let options = [
            format!("ListenAddress={}", node.ip),
            format!("AuthorizedKeysFile={dir}/key.pub"),
            format!("SetEnv=PATH={} PVM_TMP={}", path(), node.private_dir.display()),
            "StrictModes=no".into(),
            "UsePAM=no".into(),
            "PidFile=none".into(),
        ];
        let options: String = options.iter().map(|option| format!(" -o '{option}'")).collect();
        // It wants a user and a folder of its own, and the path by which it was started.
        let script = format!(
            "mount --bind {dir}/passwd /etc/passwd && mkdir -p /run/sshd && {} -f /dev/null -h {dir}/host -E {dir}/{}.log{options}",
            sshd.display(),
            node.name
        );
        let (status, said) = node.output(Exec::new(["sh", "-c", &script])).unwrap();
        assert!(status.success(), "{said}");
    }

    /// `pvm-bench table1` with these arguments.
    fn table(&self, node: &Node, arguments: &str) -> Exec {
        let words = [env!("CARGO_BIN_EXE_pvm-bench"), "table1"].into_iter().chain(arguments.split(' '));
        Exec::new(words).env("PATH", path()).env("PVM_RSH", self.dir.join("ssh")).env("PVM_TMP", &node.private_dir)
    }
}

/// Where the nodes find `mosixctl`.
fn path() -> String {
    format!("{}:/usr/bin:/bin", find_beside("mosixctl").unwrap().parent().unwrap().display())
}

fn balances(cluster: &Cluster) -> Vec<Option<bool>> {
    (0..2).map(|node| cluster.status(node).unwrap().balance).collect()
}

fn wait_for(cluster: &Cluster, wanted: [bool; 2]) {
    let deadline = Instant::now() + PATIENCE;
    while balances(cluster) != wanted.map(Some) {
        assert!(Instant::now() < deadline, "{:?}", balances(cluster));
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn lab_nodes_are_hosts_by_ssh() {
    let missing = || sshd().is_none().then(|| "no sshd: run `cargo xtask setup`".to_owned());
    let no_pvm = || installed().err().map(|error| error.to_string());
    if let Some(why) = obstacle(&["pvm-master", "pvm-worker", "mosixctl"]).or_else(no_pvm).or_else(missing) {
        println!("skipped: {why}");
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let id = format!("t-hosts-{}", std::process::id());
    let lab = Lab::up(&LabSpec { id, run_dir: dir.path().into(), nodes: 2, speed: 0.4, ..LabSpec::default() }).unwrap();
    let config = vec!["node2:policy.balance=false".parse().unwrap()];
    let spec = ClusterSpec { period_ms: 100, config, ..ClusterSpec::default() };
    let cluster = Cluster::boot(&lab, &spec, &StopFlag::default()).unwrap();
    let ssh = Ssh::start(&lab, &sshd().unwrap());
    let node = &lab.nodes()[0];

    let (status, said) = node.output(ssh.table(node, "--hosts node1,node3")).unwrap();
    assert!(!status.success() && said.contains("`ssh node3 true` must work") && said.contains("add it to --hosts"), "{said}");

    // Two of the three start on one node. When the first has ended, one of them moves.
    let file = dir.path().join("table.json");
    let arguments = format!("--hosts node2,node1 --rows 3 --time-scale 4 --json {}", file.display());
    let (status, said) = node.output(ssh.table(node, &arguments)).unwrap();
    assert!(status.success(), "{said}");
    let report: Report = serde_json::from_str(&fs::read_to_string(&file).unwrap()).unwrap();
    let names: Vec<&str> = report.conditions.hosts.iter().map(|host| host.name.as_str()).collect();
    assert_eq!(names, ["node1", "node2"]);
    assert!(report.rows[0].pvm_s.is_some() && report.rows[0].live_s.is_some(), "{said}");
    assert!(report.rows[0].migrations > Some(0), "{said}");
    assert_eq!(balances(&cluster), [Some(true), Some(false)]);

    // Whatever ends it, the hosts are left as they were.
    let child = node.spawn(ssh.table(node, "--hosts node1,node2 --time-scale 300 --static-only")).unwrap();
    wait_for(&cluster, [false, false]);
    child.kill(Signal::SIGKILL).unwrap();
    wait_for(&cluster, [true, false]);
}
