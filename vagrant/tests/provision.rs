//! The parts of `provision.sh` that need no machine.

use std::process::Command;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/provision.sh");

#[test]
fn home_is_exported_to_members_only() {
    let output = Command::new("sh").args([SCRIPT, "exports", "ws1=192.0.2.1", "ws2=192.0.2.2"]).output().unwrap();
    let exports = String::from_utf8(output.stdout).unwrap();
    let clients: Vec<&str> = exports.lines().filter_map(|line| line.split('(').next()).collect();
    assert_eq!(clients, ["/home 192.0.2.1", "/home 192.0.2.2"]);
}

#[test]
fn a_member_without_an_address_is_an_error() {
    let output = Command::new("sh").args([SCRIPT, "exports", "ws1="]).output().unwrap();
    assert!(!output.status.success() && output.stdout.is_empty(), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("no address in ws1="), "{output:?}");
}

#[test]
fn the_first_machine_serves_its_time_to_members_only() {
    let settings = |name| {
        let output = Command::new("sh").args([SCRIPT, "time_service", name, "ws1=192.0.2.1", "ws2=192.0.2.2"]).output().unwrap();
        String::from_utf8(output.stdout).unwrap()
    };
    assert!(settings("ws1").ends_with("local stratum 10\nallow 192.0.2.1\nallow 192.0.2.2\n"));
    assert!(settings("ws2").contains("server 192.0.2.1 ") && !settings("ws2").contains("allow"));
}
