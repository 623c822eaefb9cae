//! Versions of the list of members: who takes which.

use std::fs;
use std::path::Path;

use mosix_wire::cluster::{self, ClusterError, SignedMembers};
use proptest::prelude::*;
use proptest::test_runner::Config;

/// A new cluster with `n1`, and its bundle.
fn authority_and_node(top: &Path) -> (std::path::PathBuf, std::path::PathBuf) {
    let (dir, node) = (top.join("authority"), top.join("n1"));
    cluster::init(&dir).unwrap();
    cluster::add(&dir, "n1", "127.0.0.1:7001", &[]).unwrap();
    cluster::bundle(&dir, "n1", &node).unwrap();
    (dir, node)
}

fn signed(dir: &Path) -> SignedMembers {
    cluster::signed(dir).unwrap().unwrap()
}

proptest! {
    #![proptest_config(Config { cases: 16, ..Config::default() })]

    /// In whatever order lists come, and however often: a node has the newest that it has seen.
    #[test]
    fn lists_only_move_forward(order in prop::collection::vec(0_usize..6, 1..12)) {
        let top = tempfile::tempdir().unwrap();
        let (dir, node) = authority_and_node(top.path());
        let mut lists = vec![signed(&dir)];
        for number in 2..5 {
            cluster::add(&dir, &format!("n{number}"), &format!("127.0.0.1:700{number}"), &[]).unwrap();
            lists.push(signed(&dir));
        }
        for name in ["n2", "n3"] {
            cluster::remove(&dir, name).unwrap();
            lists.push(signed(&dir));
        }
        let mut newest = 0;
        for index in order {
            prop_assert_eq!(cluster::accept(&node, &lists[index]).unwrap(), index > newest);
            newest = newest.max(index);
            prop_assert_eq!(&signed(&node), &lists[newest]);
        }
    }
}

#[test]
fn only_the_authority_makes_lists() {
    let top = tempfile::tempdir().unwrap();
    let (dir, node) = authority_and_node(top.path());
    let (other, _) = authority_and_node(&top.path().join("other"));
    cluster::add(&other, "n2", "127.0.0.1:7002", &[]).unwrap();
    assert!(matches!(cluster::accept(&node, &signed(&other)), Err(ClusterError::Unsigned)));
    // A list that was changed by hand is valid here, and not passed on; the authority signs its own anew.
    for folder in [&dir, &node] {
        let path = folder.join("members.toml");
        fs::write(&path, fs::read_to_string(&path).unwrap().replace("7001", "7009")).unwrap();
        assert!(cluster::signed(folder).unwrap().is_none());
        cluster::sign(folder).unwrap();
    }
    assert!(cluster::signed(&node).unwrap().is_none());
    assert_eq!(cluster::load(&node, "n1").unwrap().members().get("n1").unwrap().address.port(), 7009);
    assert!(cluster::accept(&node, &signed(&dir)).unwrap());
}

/// As `mosixctl` wrote them before lists had versions.
#[test]
fn an_older_folder_is_taken_over() {
    let top = tempfile::tempdir().unwrap();
    let (dir, node) = authority_and_node(top.path());
    for folder in [&dir, &node] {
        let path = folder.join("members.toml");
        let text = fs::read_to_string(&path).unwrap();
        let old: Vec<&str> = text.lines().filter(|line| !line.starts_with("version") && !line.starts_with("signature")).collect();
        fs::write(&path, old.join("\n")).unwrap();
        assert_eq!(cluster::version(folder).unwrap(), 0);
    }
    assert_eq!(cluster::load(&node, "n1").unwrap().members().len(), 1);
    cluster::sign(&dir).unwrap();
    assert!(cluster::accept(&node, &signed(&dir)).unwrap());
    assert_eq!(cluster::version(&node).unwrap(), 1);
}
