//! Tests of the scripts that dpkg runs at a removal. Each has its own `/run` and `/proc`, and stand-ins for `mosixctl` and `systemctl`.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

/// Answers from the files beside it, and lists all other commands in `orders`.
const MOSIXCTL: &str = r#"#!/bin/sh
case "$*" in
    "--json status") cat "$DIR/status" ;;
    "--json guests") echo '[{ "pid": 7 }]' ;;
    "--json ps --all") echo '[]' ;;
    *) echo "$*" >>"$DIR/orders" ;;
esac
"#;

/// Runs `before`, then a removal as dpkg does. Returns whether that was refused, and the orders to the daemon. `None`: the test is skipped.
fn remove(status: Option<&str>, before: &str) -> Option<(bool, String)> {
    let isolated = |script: &str| {
        let mut command = Command::new("unshare");
        command.args(["--pid", "--fork", "--mount-proc", "sh", "-ec", &format!("mount -t tmpfs tmpfs /run\n{script}")]);
        command
    };
    if !isolated("").output().is_ok_and(|output| output.status.success()) {
        println!("skipped: needs root for namespaces");
        return None;
    }
    let dir = tempfile::tempdir().unwrap();
    for (name, text) in [("mosixctl", MOSIXCTL), ("systemctl", "#!/bin/sh\n"), ("sleep", "#!/bin/sh\n")] {
        fs::write(dir.path().join(name), text).unwrap();
        fs::set_permissions(dir.path().join(name), fs::Permissions::from_mode(0o755)).unwrap();
    }
    status.into_iter().for_each(|status| fs::write(dir.path().join("status"), status).unwrap());
    let script = format!("{before}\nPATH=$DIR:$PATH\nsh prerm remove || {{ echo refused; sh postinst abort-remove; }}");
    let scripts = Path::new(env!("CARGO_MANIFEST_DIR")).join("../packaging/debian");
    let output = isolated(&script).env("DIR", dir.path()).current_dir(scripts).output().unwrap();
    assert!(output.status.success(), "{output:?}");
    Some((output.stdout.ends_with(b"refused\n"), fs::read_to_string(dir.path().join("orders")).unwrap_or_default()))
}

#[test]
fn a_refused_removal_leaves_the_node_as_it_was() {
    for (status, orders) in [
        (r#"{ "health": "2 of 2 nodes up", "balance": true }"#, "balance off\nnode evict\nbalance on\nnode open\n"),
        (r#"{ "balance": false, "observed": { "moves": 0 } }"#, "balance off\nnode evict\nbalance observe\nnode open\n"),
        (r#"{ "health": "2 of 2 nodes up; this node is being drained", "balance": false }"#, "balance off\n"),
    ] {
        let Some(outcome) = remove(Some(status), "") else { return };
        assert_eq!(outcome, (true, orders.to_owned()));
    }
}

#[test]
fn without_the_daemon_a_shim_that_carries_processes_prevents_the_removal() {
    for (argument, is_refused) in [("--guest", true), ("--session", true), ("--config", false)] {
        let shim = format!(
            "cp /bin/sh $DIR/mosix-shim; mkfifo $DIR/up $DIR/never
             $DIR/mosix-shim -c 'echo >$DIR/up; read line <$DIR/never' {argument} & read line <$DIR/up"
        );
        let Some(outcome) = remove(None, &shim) else { return };
        assert_eq!(outcome, (is_refused, String::new()), "{argument}");
    }
}
