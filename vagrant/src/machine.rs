//! One machine: a qemu in a workstation of the lab, which gives it its network and the speed of its CPU.
//!
//! qemu interprets every instruction (TCG): a `/dev/kvm` may be there and yet not run Debian's kernels. So machines are slow; they show whether something
//! works, not how long it takes.

use std::ffi::OsString;
use std::io::{Read, Write};
use std::net::Ipv4Addr;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use mosix_lab::{Child, Exec, Node, Quota};

use crate::spec::MachineSpec;
use crate::system::System;

/// For a machine to boot; many may do so at once.
const BOOT: Duration = Duration::from_secs(600);
const PAUSE: Duration = Duration::from_secs(2);
/// qemu's cache of translated code, MiB; it would take 1 GiB.
const TRANSLATED_MIB: u32 = 128;

/// See the module.
#[derive(Debug)]
pub(crate) struct Machine {
    /// What was asked for.
    pub(crate) spec: MachineSpec,
    /// On the lab's Ethernet.
    pub(crate) address: Ipv4Addr,
    node: Node,
    key: PathBuf,
}

impl Machine {
    /// The machine in `node`, whether it runs or not. `key` logs in.
    pub(crate) fn new(spec: MachineSpec, node: &Node, key: &Path) -> Self {
        let [a, b, _, d] = node.ip.octets();
        Self { spec, address: Ipv4Addr::new(a, b, 1, d), node: node.clone(), key: key.to_owned() }
    }

    /// Name of its member.
    pub(crate) fn name(&self) -> &str {
        &self.spec.name
    }

    /// Switches it on. It writes to a file that ends with qemu.
    ///
    /// # Errors
    /// If qemu does not start.
    pub(crate) fn start(&self, system: &System) -> Result<Child> {
        self.connect()?;
        let public = std::fs::read_to_string(self.key.with_extension("pub")).context("cannot read the cluster's key")?;
        let key = public.split(' ').nth(1).context("the cluster's key is damaged")?;
        let console = self.node.dir.join("console.log");
        let log = std::fs::File::create(self.node.dir.join("qemu.log")).context("cannot write qemu's log")?;
        let network = format!("{}::{}:255.255.0.0:{}:eth0:none", self.address, self.node.ip, self.spec.name);
        let arguments = [
            ("-name", self.spec.name.clone()),
            ("-accel", format!("tcg,thread=multi,tb-size={TRANSLATED_MIB}")),
            ("-cpu", self.spec.cpu.clone().unwrap_or_else(|| "max".into())),
            ("-smp", self.spec.cpus.to_string()),
            ("-m", self.spec.memory.to_string()),
            ("-display", "none".into()),
            ("-serial", format!("file:{}", console.display())),
            ("-monitor", format!("unix:{},server,nowait", self.monitor().display())),
            ("-kernel", system.kernel().display().to_string()),
            ("-initrd", system.initrd().display().to_string()),
            (
                "-append",
                format!(
                    "root=/dev/vda1 ro console=ttyS0 quiet net.ifnames=0 mitigations=off systemd.hostname={} ip={network} systemd.setenv=MOSIX_KEY={key}",
                    self.spec.name
                ),
            ),
            ("-drive", format!("file={},format=raw,if=virtio,snapshot=on", system.disk().display())),
            ("-netdev", "tap,id=net,ifname=tap0,script=no,downscript=no,vhost=off".into()),
            ("-device", format!("virtio-net-pci,netdev=net,mac=52:54:00:4d:58:{:02x}", self.node.index + 1)),
            ("-device", "virtio-rng-pci".into()),
        ];
        let argv = ["qemu-system-x86_64", "-nodefaults", "-no-user-config"].map(OsString::from).into_iter();
        let argv = argv.chain(arguments.into_iter().flat_map(|(name, value)| [name.into(), value.into()]));
        if let Some(speed) = self.spec.speed {
            self.node.cgroup.set_quota(Quota::for_speed(f64::from(speed) / 100.0))?;
        }
        let exec = Exec::new(argv).throttled(self.spec.speed.is_some()).stdout(log.try_clone()?).stderr(log);
        Ok(self.node.spawn(exec)?)
    }

    /// Bridges the machine's cable with the workstation's.
    fn connect(&self) -> Result<()> {
        let script = "ip addr flush dev eth0; ip link add br0 type bridge; ip tuntap add dev tap0 mode tap vnet_hdr; \
                      ip link set eth0 master br0; ip link set tap0 master br0; ip link set tap0 up; ip link set br0 up; ip addr add \"$1/16\" dev br0";
        let exec = Exec::new(["sh", "-ec", script, "sh", &self.node.ip.to_string()]).throttled(false);
        let (status, said) = self.node.output(exec)?;
        ensure!(status.success(), "cannot connect {}: {}", self.spec.name, said.trim());
        Ok(())
    }

    fn monitor(&self) -> PathBuf {
        self.node.dir.join("monitor")
    }

    /// Gives a command to qemu's monitor: `stop`, `cont`, `system_reset`, `quit`.
    ///
    /// # Errors
    /// If qemu does not run.
    pub(crate) fn order(&self, command: &str) -> Result<()> {
        let mut stream = UnixStream::connect(self.monitor()).with_context(|| format!("{} does not run", self.spec.name))?;
        stream.set_read_timeout(Some(PAUSE))?;
        writeln!(stream, "{command}").context("the monitor does not listen")?;
        // It ends nothing that it has not read; its answer is an echo.
        let mut echo = [0; 4096];
        while stream.read(&mut echo).is_ok_and(|bytes| bytes > 0) {}
        Ok(())
    }

    /// Arguments of ssh that log in as the user `vagrant`.
    pub(crate) fn ssh(&self) -> Vec<OsString> {
        // One login serves many commands: each costs the machine seconds. `%C` is short, as a socket's path must be.
        let options = [
            "StrictHostKeyChecking=no",
            "UserKnownHostsFile=/dev/null",
            "LogLevel=ERROR",
            "ConnectTimeout=10",
            "ServerAliveInterval=5",
            "ControlMaster=auto",
            "ControlPath=/run/mosix-machines-%C",
            "ControlPersist=60",
        ];
        let mut argv: Vec<OsString> = vec!["ssh".into(), "-F".into(), "none".into(), "-i".into(), self.key.clone().into()];
        argv.extend(options.into_iter().flat_map(|option| ["-o".into(), option.into()]));
        argv.push(format!("vagrant@{}", self.address).into());
        argv
    }

    /// Where ssh runs.
    pub(crate) fn node(&self) -> &Node {
        &self.node
    }

    /// Runs a shell command there. `Err` if it fails, with what it said.
    ///
    /// # Errors
    /// See above.
    pub(crate) fn run(&self, command: &str) -> Result<String> {
        match self.run_with(command, None) {
            // The login that commands share has just ended: nothing was run.
            Err(error) if error.to_string().contains("mux_client_request_session") => self.run_with(command, None),
            result => result,
        }
    }

    /// The same, with a file as standard input.
    ///
    /// # Errors
    /// As [`Self::run`].
    pub(crate) fn run_with(&self, command: &str, input: Option<std::fs::File>) -> Result<String> {
        let mut argv = self.ssh();
        argv.push(command.into());
        let mut exec = Exec::new(argv).throttled(false);
        if let Some(input) = input {
            exec = exec.stdin(input);
        }
        let (status, said) = self.node.output(exec)?;
        if !status.success() {
            bail!("on {}: `{}`: {status}: {}", self.spec.name, command.lines().next().unwrap_or_default(), said.trim());
        }
        Ok(said)
    }

    /// Waits until `command` succeeds there.
    ///
    /// # Errors
    /// What it said at last, if it does not in time.
    pub(crate) fn wait_for(&self, command: &str, patience: Duration) -> Result<String> {
        let deadline = Instant::now() + patience;
        loop {
            match self.run(command) {
                Ok(said) => return Ok(said),
                Err(error) if Instant::now() > deadline => return Err(error.context(format!("not within {} s", patience.as_secs()))),
                Err(_) => std::thread::sleep(PAUSE),
            }
        }
    }

    /// Waits until it is up.
    ///
    /// # Errors
    /// With the place of its console, if it is not in time.
    pub(crate) fn wait_until_up(&self) -> Result<()> {
        let up = self.wait_for("systemctl is-system-running --wait | grep -Eq 'running|degraded'", BOOT);
        up.map(drop)
            .with_context(|| format!("{} does not come up; its console: {}", self.spec.name, self.node.dir.join("console.log").display()))
    }
}
