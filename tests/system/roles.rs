//! Roles limit what nodes accept from each other, and keys are replaced while jobs run. The scenarios are in `roles.sh`.

use std::fs;

use mosix_wire::gossip::{Opener, Sealer};

use crate::bed::{Bed, NO_REBUILD, eventually};
use crate::job::{End, Job};
use crate::members::{boot_with, ctl, folder};
use crate::scenario::Scenario;

fn run(scenario: &str, settings: &[&str]) {
    let Some(bed) = Bed::boot_with(&format!("{scenario}{}", settings.len()).replace('_', "-"), 3, false, settings) else { return };
    let [own, second] = [0, 1].map(|node| folder(&bed, node));
    fs::copy(own.with_file_name("authority").join("ca.key"), own.join("ca.key")).unwrap();
    let arguments = [scenario, own.to_str().unwrap(), second.to_str().unwrap()];
    Scenario::start(&bed, scenario, include_str!("roles.sh"), &arguments).finish();
}

#[test]
fn lab_home_refuses_what_a_role_forbids() {
    run("at_home", &[]);
}

#[test]
fn lab_a_holder_refuses_what_its_own_list_forbids() {
    run("at_holder", &[]);
}

#[test]
fn lab_a_process_with_more_than_was_admitted_does_not_resume() {
    run("privileges", &[]);
}

#[test]
fn lab_a_process_does_not_return_with_a_file_that_its_user_cannot_open() {
    run("returning", &[]);
}

#[test]
fn lab_a_guest_at_home_has_no_more_than_its_stub() {
    run("returning", &[NO_REBUILD]);
}

#[test]
fn lab_keys_are_replaced_while_a_job_runs() {
    let Some(bed) = boot_with("rekey", &[]) else { return };
    let job = Job::start(&bed, "job");
    bed.must_move(job.pid(), "node2");
    let load = |node: usize| mosix_wire::cluster::load(&folder(&bed, node), &format!("node{}", node + 1)).unwrap();
    let stolen = bed.common_file("stolen");
    mosix_wire::cluster::bundle(&folder(&bed, 1), "node2", &stolen).unwrap();
    for node in [1, 0] {
        ctl(&bed, node, &["cluster", "rekey", "node"]).unwrap();
    }
    bed.must_move(job.pid(), "node3");
    bed.must_move(job.pid(), "node2");

    // A thief with the old key has the new list.
    fs::copy(folder(&bed, 0).join("members.toml"), stolen.join("members.toml")).unwrap();
    let thief = mosix_wire::tls::Tls::new(&mosix_wire::cluster::load(&stolen, "node2").unwrap()).unwrap();
    let network = fs::File::open(format!("/proc/{}/ns/net", bed.daemon(1))).unwrap();
    let connect = || {
        nix::sched::setns(&network, nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        eventually("the old key is refused", || match runtime.block_on(thief.connect("node3", crate::bed::PATIENCE)) {
            Err(mosix_wire::tls::TlsError::Hello { .. }) => Ok(()),
            other => Err(format!("{:?}", other.map(drop))),
        });
    };
    std::thread::scope(|scope| scope.spawn(connect).join().unwrap());

    let opens = |(from, to): (usize, usize)| {
        let datagram = Sealer::new(load(from).gossip_key(), 1).unwrap().seal(b"load").unwrap();
        Opener::new(load(to).gossip_key(), [1]).unwrap().open(&datagram).is_ok()
    };
    let first_key = load(2).gossip_key().clone();
    ctl(&bed, 0, &["cluster", "remove", folder(&bed, 0).to_str().unwrap(), "node3"]).unwrap();
    let has_first =
        || Opener::new(&first_key, [1]).unwrap().open(&Sealer::new(load(0).gossip_key(), 1).unwrap().seal(b"").unwrap()).is_ok();
    eventually("the two members have a new gossip key", || if !has_first() && opens((0, 1)) { Ok(()) } else { Err("not yet".into()) });
    let heard = bed.counters(1).gossip_received;
    eventually("gossip goes on", || if bed.counters(1).gossip_received > heard + 5 { Ok(()) } else { Err("none".into()) });
    assert!(!folder(&bed, 2).join("gossip.signed").exists());
    job.finish(&bed, End::Asked);
}
