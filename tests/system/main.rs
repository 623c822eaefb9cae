//! The whole system at work: daemons, agents and CRIU in a small lab, with processes that are moved while they run.
//!
//! Each test has a lab of its own. What is looked at is what users and parents see at home (output, exit statuses, stops), and that
//! a process neither gets lost nor runs twice, whatever is killed meanwhile. Needs root, CRIU, cgroup v2, and the workspace's programs
//! beside this test's (`cargo xtask test` builds them); else every test prints why it was skipped.

// Helpers of tests may fail like tests; clippy knows only the functions that are marked.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod bed;
mod counter;
mod job;
mod pools;
mod processes;
mod steps;
mod talker;
mod usage;
mod victim;

mod balancing;
mod causes;
mod checkpoint_faults;
mod checkpoints;
mod common;
mod cpu_clocks;
mod cpus;
mod crash_home;
mod crash_target;
mod delegations;
mod descriptors;
mod differential;
mod disks;
mod endings;
mod execs;
mod faults;
mod file_semantics;
mod floods;
mod forks;
mod hidden_state;
mod holdings;
mod home_names;
mod home_trees;
mod hostile;
mod identity;
mod images;
mod in_progress;
mod interrupted;
mod introspection;
mod io_uring;
mod keepers;
mod kernel_state;
mod kills;
mod leaves;
mod members;
mod missing;
mod neighbours;
mod network;
mod orphans;
mod others;
mod outage;
mod pairs;
mod parting;
mod pending;
mod pipes;
mod plain;
mod positions;
mod progress;
mod reaping;
mod recalls;
mod record;
mod refusals;
mod releases;
mod renewal;
mod replaced;
mod resets;
mod separate;
mod served;
mod service;
mod shortage;
mod sockets;
mod splits;
mod steering;
mod stopped;
mod stopping;
mod stubs;
mod ties;
mod timers;
mod together;
mod trees;
mod turns;
mod units;
mod unread;
mod ushering;
mod waits;
mod way_home;
mod wide;
mod windows;
mod writes;
