//! Communication: real processes exchange a known number of messages, and the counts must be exactly those.

use crate::{
    help::{Guard, find, wait_for},
    talk::{BYTES, COUNT, bound_unix, start},
};
use mosix_probe::{Channel, IpcMode, Pair, Probe, Sample, Traffic, Volume};
use nix::libc;
use std::{
    io,
    net::{TcpListener, TcpStream, UdpSocket},
    os::{fd::OwnedFd, unix::net::UnixDatagram, unix::net::UnixStream},
    process,
};

const ALL: Volume = Volume { bytes: COUNT * BYTES, messages: COUNT };

/// A probe that watches all the time; `None` if a hook does not work here, which has been said then.
pub(crate) fn watching(hooks: &[&str]) -> Option<Box<dyn Probe>> {
    let probe = match mosix_probe::open_bpf(IpcMode::Always) {
        Ok(probe) => probe,
        Err(why) => {
            println!("skipped: BPF: {why}");
            return None;
        }
    };
    let states = probe.hooks();
    for &name in hooks {
        let state = states.iter().find(|state| state.hook == name).unwrap();
        if let Some(why) = &state.why_not {
            println!("skipped: {name}: {why}");
            return None;
        }
    }
    Some(probe)
}

/// Samples until the pairs of two processes are complete, then compares everything.
fn assert_exact(mut probe: Box<dyn Probe>, channel: Channel, first: &Guard, second: &Guard) {
    let (a, b) = (first.pid(), second.pid());
    let mut told = Talked::default();
    let mut sample = Sample::default();
    wait_for("all messages", || {
        sample = probe.sample().unwrap();
        told.add(&sample, channel, a, b);
        told.forth.messages >= COUNT && told.back.messages >= COUNT
    });
    // Nothing may come after.
    sample = probe.sample().unwrap();
    told.add(&sample, channel, a, b);
    assert_eq!((told.forth, told.back), (ALL, ALL), "{channel:?}");
    assert_eq!(told.others, [], "{channel:?} with others");
    for pid in [a, b] {
        let totals = find(&sample, pid).ipc.as_ref().unwrap().total;
        assert_eq!(totals.channels[channel as usize], Traffic { sent: ALL, received: ALL }, "{channel:?}");
    }
    assert_eq!(sample.lost, mosix_probe::Lost::default());
}

/// What was told of two processes, over several samples.
#[derive(Default)]
struct Talked {
    forth: Volume,
    back: Volume,
    others: Vec<Pair>,
}

impl Talked {
    fn add(&mut self, sample: &Sample, channel: Channel, a: u32, b: u32) {
        for pair in sample.pairs.iter().filter(|pair| pair.channel == channel) {
            let volume = match (pair.from, pair.to) {
                (from, to) if (from, to) == (a, b) => &mut self.forth,
                (from, to) if (from, to) == (b, a) => &mut self.back,
                (from, to) if [a, b].contains(&from) || [a, b].contains(&to) => {
                    self.others.push(*pair);
                    continue;
                }
                _ => continue,
            };
            volume.bytes += pair.volume.bytes;
            volume.messages += pair.volume.messages;
        }
    }
}

const SOCKET_HOOKS: [&str; 2] = ["sock_send_length", "sock_recv_length"];

/// Two processes with one end each.
fn connected(channel: Channel, ends: (OwnedFd, OwnedFd)) {
    if let Some(probe) = watching(&SOCKET_HOOKS) {
        let pair = (start("stream-first", &[&ends.0], ""), start("stream-second", &[&ends.1], ""));
        assert_exact(probe, channel, &pair.0, &pair.1);
    }
}

#[test]
fn pipes_are_counted_exactly() {
    let Some(probe) = watching(&["sys_exit"]) else { return };
    let (forth, back) = (nix::unistd::pipe().unwrap(), nix::unistd::pipe().unwrap());
    let pair = (start("stream-first", &[&back.0, &forth.1], ""), start("stream-second", &[&forth.0, &back.1], ""));
    assert_exact(probe, Channel::Pipe, &pair.0, &pair.1);
}

#[test]
fn unix_streams_are_counted_exactly() {
    let (a, b) = UnixStream::pair().unwrap();
    connected(Channel::Unix, (a.into(), b.into()));
}

#[test]
fn unix_datagrams_are_counted_exactly() {
    let (a, b) = UnixDatagram::pair().unwrap();
    connected(Channel::Unix, (a.into(), b.into()));
}

#[test]
fn unconnected_unix_datagrams_are_counted_exactly() {
    let Some(probe) = watching(&[SOCKET_HOOKS[0], SOCKET_HOOKS[1], "skb_copy_datagram_iovec"]) else { return };
    let names = ["a", "b"].map(|end| format!("mosix-test-{}-{end}", process::id()));
    let (a, b) = (bound_unix(&names[0]), bound_unix(&names[1]));
    let pair = (start("unix-first", &[&a], &names[1]), start("unix-second", &[&b], &names[0]));
    assert_exact(probe, Channel::Unix, &pair.0, &pair.1);
}

fn tcp(listen_at: &str) -> io::Result<(TcpStream, TcpStream)> {
    let listener = TcpListener::bind(listen_at)?;
    let a = TcpStream::connect(listener.local_addr()?)?;
    Ok((a, listener.accept()?.0))
}

#[test]
fn tcp_is_counted_exactly() {
    let (a, b) = tcp("127.0.0.1:0").unwrap();
    connected(Channel::Tcp, (a.into(), b.into()));
}

#[test]
fn tcp_over_ipv6_is_counted_exactly() {
    match tcp("[::1]:0") {
        Ok((a, b)) => connected(Channel::Tcp, (a.into(), b.into())),
        Err(why) => println!("skipped: no IPv6: {why}"),
    }
}

fn udp(at: &str, connect: bool) -> io::Result<(UdpSocket, UdpSocket)> {
    let (a, b) = (UdpSocket::bind(at)?, UdpSocket::bind(at)?);
    if connect {
        a.connect(b.local_addr()?)?;
        b.connect(a.local_addr()?)?;
    }
    Ok((a, b))
}

#[test]
fn udp_is_counted_exactly() {
    let (a, b) = udp("127.0.0.1:0", true).unwrap();
    connected(Channel::Udp, (a.into(), b.into()));
}

#[test]
fn udp_over_ipv6_is_counted_exactly() {
    match udp("[::1]:0", true) {
        Ok((a, b)) => connected(Channel::Udp, (a.into(), b.into())),
        Err(why) => println!("skipped: no IPv6: {why}"),
    }
}

fn unconnected_udp(at: &str) {
    let Some(probe) = watching(&[SOCKET_HOOKS[0], SOCKET_HOOKS[1], "sys_exit"]) else { return };
    let (a, b) = match udp(at, false) {
        Ok(ends) => ends,
        Err(why) => return println!("skipped: {at}: {why}"),
    };
    let addresses = [&a, &b].map(|socket| socket.local_addr().unwrap().to_string());
    let pair = (start("inet-first", &[&a.into()], &addresses[1]), start("inet-second", &[&b.into()], &addresses[0]));
    assert_exact(probe, Channel::Udp, &pair.0, &pair.1);
}

#[test]
fn unconnected_udp_is_counted_exactly() {
    unconnected_udp("127.0.0.1:0");
}

#[test]
fn unconnected_udp_over_ipv6_is_counted_exactly() {
    unconnected_udp("[::1]:0");
}

/// A SysV object of this test; removed when dropped.
struct Removed(i32, fn(i32) -> i32);

impl Drop for Removed {
    fn drop(&mut self) {
        assert_eq!(self.1(self.0), 0);
    }
}

#[test]
fn message_queues_are_counted_exactly() {
    let Some(probe) = watching(&["sys_exit"]) else { return };
    // SAFETY: no pointers but a null one, which this command ignores.
    let remove = |id| unsafe { libc::msgctl(id, libc::IPC_RMID, std::ptr::null_mut()) };
    // SAFETY: no pointers.
    let queue = Removed(unsafe { libc::msgget(libc::IPC_PRIVATE, 0o600) }, remove);
    let id = queue.0.to_string();
    let pair = (start("queue-first", &[], &id), start("queue-second", &[], &id));
    assert_exact(probe, Channel::Queue, &pair.0, &pair.1);
}

#[test]
fn what_leaves_the_machine_is_a_flow_with_the_same_ends_on_both_sides() {
    let Some(mut probe) = watching(&SOCKET_HOOKS) else { return };
    // A network namespace for this thread, in which two addresses do not look like one machine.
    if let Err(why) = nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET) {
        return println!("skipped: no network namespace: {why}");
    }
    for words in ["link set lo up", "addr add 10.9.0.1/32 dev lo", "addr add 10.9.0.2/32 dev lo"] {
        match process::Command::new("ip").args(words.split(' ')).status() {
            Ok(status) if status.success() => {}
            other => return println!("skipped: ip {words}: {other:?}"),
        }
    }
    let (a, b) = (UdpSocket::bind("10.9.0.1:7001").unwrap(), UdpSocket::bind("10.9.0.2:7002").unwrap());
    a.connect("10.9.0.2:7002").unwrap();
    b.connect("10.9.0.1:7001").unwrap();
    let pair = (start("stream-first", &[&a.into()], ""), start("stream-second", &[&b.into()], ""));
    let mut told = [(pair.0.pid(), "10.9.0.1:7001", "10.9.0.2:7002"), (pair.1.pid(), "10.9.0.2:7002", "10.9.0.1:7001")]
        .map(|end| (end, Traffic::default()));
    wait_for("all messages", || {
        for flow in probe.sample().unwrap().flows {
            for ((pid, local, remote), traffic) in &mut told {
                if (flow.pid, flow.local, flow.remote) == (*pid, local.parse().unwrap(), remote.parse().unwrap()) {
                    assert_eq!(flow.channel, Channel::Udp);
                    add(&mut traffic.sent, flow.traffic.sent);
                    add(&mut traffic.received, flow.traffic.received);
                }
            }
        }
        told.iter().all(|(_, traffic)| traffic.sent.messages + traffic.received.messages >= 2 * COUNT)
    });
    told.iter().for_each(|(_, traffic)| assert_eq!(*traffic, Traffic { sent: ALL, received: ALL }));
}

fn add(sum: &mut Volume, volume: Volume) {
    sum.bytes += volume.bytes;
    sum.messages += volume.messages;
}

/// Two at once, and one that comes later: none counts what another has counted, and a new one begins at zero.
#[test]
fn several_probes_count_each_for_itself() {
    let Some(mut first) = watching(&SOCKET_HOOKS) else { return };
    let Some(second) = watching(&SOCKET_HOOKS) else { return };
    let (a, b) = UnixStream::pair().unwrap();
    let pair = (start("stream-first", &[&a.into()], ""), start("stream-second", &[&b.into()], ""));
    assert_exact(second, Channel::Unix, &pair.0, &pair.1);
    let sample = first.sample().unwrap();
    let unix = |sample: &Sample| find(sample, pair.0.pid()).ipc.as_ref().map(|ipc| ipc.total.channels[Channel::Unix as usize]);
    assert_eq!(unix(&sample), Some(Traffic { sent: ALL, received: ALL }));
    let mut third = watching(&SOCKET_HOOKS).unwrap();
    assert_eq!(unix(&third.sample().unwrap()).unwrap_or_default(), Traffic::default());
}

/// Windows tell a rate: what goes on all the time is seen at about its pace, scaled to the time that was watched.
#[test]
fn windows_see_what_goes_on() {
    let mode = IpcMode::Windows { open: std::time::Duration::from_millis(50), every: std::time::Duration::from_millis(200) };
    let mut probe = match mosix_probe::open_bpf(mode) {
        Ok(probe) => probe,
        Err(why) => return println!("skipped: {why}"),
    };
    if probe.hooks().iter().any(|hook| hook.hook == "sys_exit" && hook.why_not.is_some()) {
        return println!("skipped: no sys_exit");
    }
    let (reader, writer) = io::pipe().unwrap();
    let dd = |arguments: [&str; 3]| {
        let mut command = process::Command::new("dd");
        command.args(arguments);
        command
    };
    let sender = Guard::spawn(dd(["if=/dev/zero", "bs=10", "status=none"]).stdout(writer));
    let receiver = Guard::spawn_with(&mut dd(["of=/dev/null", "bs=10", "status=none"]), reader);
    let mut seen = Volume::default();
    wait_for("two windows", || {
        let sample = probe.sample().unwrap();
        assert!(sample.watched_s > 0.0 || sample.pairs.is_empty());
        let pairs = sample.pairs.iter().filter(|pair| (pair.channel, pair.from, pair.to) == (Channel::Pipe, sender.pid(), receiver.pid()));
        pairs.for_each(|pair| add(&mut seen, pair.volume));
        std::thread::sleep(std::time::Duration::from_millis(20));
        seen.messages > 1000
    });
    // Ten bytes are read each time.
    assert_eq!(seen.bytes, 10 * seen.messages);
}
