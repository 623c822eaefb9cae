//! Makes this machine ready for `vagrant up`, before anything is built: Vagrant, a provider that it can drive, and the user's access to it.

use std::ffi::OsString;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;

use crate::setup::{self, packages};
use crate::steplog::{StepLog, output_of};
use crate::workspace::{Workspace, find_program};

const URI: &str = "qemu:///system";
/// Its members may use [`URI`].
const GROUP: &str = "libvirt";
/// Each release of VirtualBox, with the first Vagrant that knows it.
const DRIVERS: [([u32; 2], [u32; 3]); 3] = [([7, 0], [2, 3, 2]), ([7, 1], [2, 4, 2]), ([7, 2], [2, 4, 9])];
/// Without systemd there is no polkit, so the socket's group decides. libvirtd probes qemu again at each request, for minutes in all,
/// unless a `/dev/kvm` that cannot work is also closed to qemu's user.
const START_WITHOUT_SYSTEMD: &str = r#"
if [ -e /dev/kvm ] && ! grep -qwE 'vmx|svm' /proc/cpuinfo; then
    [ -e /run/closed-null ] || mknod --mode=0 /run/closed-null c 1 3
    mount --bind /run/closed-null /dev/kvm
fi
printf 'unix_sock_group = "libvirt"\nunix_sock_rw_perms = "0770"\nauth_unix_rw = "none"\nauth_unix_ro = "none"\n' >/run/libvirtd-mosix.conf
pgrep -x virtlogd >/dev/null || virtlogd --daemon
libvirtd --daemon --config /run/libvirtd-mosix.conf
"#;

/// What runs the machines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Provider {
    Libvirt,
    Virtualbox,
}

impl Provider {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Libvirt => "libvirt",
            Self::Virtualbox => "virtualbox",
        }
    }

    fn usual(workspace: &Workspace) -> Result<Self> {
        if let Some(name) = std::env::var("VAGRANT_DEFAULT_PROVIDER").ok().filter(|name| !name.is_empty()) {
            let known = Self::from_str(&name, true).ok();
            return known.with_context(|| format!("there is no box for VAGRANT_DEFAULT_PROVIDER={name}: add `--provider libvirt`"));
        }
        Ok(if has(workspace, "VBoxManage") && !has(workspace, "virsh") { Self::Virtualbox } else { Self::Libvirt })
    }
}

/// A machine that is ready.
pub(super) struct Host {
    pub(super) provider: Provider,
    /// Who owns the machines: the user who has started this command, also through sudo.
    user: String,
    /// This login has begun before the user was in [`GROUP`].
    lacks_group: bool,
}

impl Host {
    /// Installs and starts what is missing.
    ///
    /// # Errors
    /// What only the user can mend, with the command for that.
    pub(super) fn prepare(workspace: &Workspace, provider: Option<Provider>) -> Result<Self> {
        let provider = provider.map_or_else(|| Provider::usual(workspace), Ok)?;
        let caller = std::env::var("SUDO_USER").ok().filter(|_| workspace.is_root());
        let user = caller.map_or_else(|| output_of(workspace.command("id").arg("-un")).map(|name| name.trim().to_owned()), Ok)?;
        let mut host = Self { provider, user, lacks_group: false };
        host.expect_own_directory(workspace)?;
        let mut log = StepLog::create(&workspace.setup_log_dir(), "vagrant")?;
        let prepared = match provider {
            Provider::Libvirt => host.prepare_libvirt(workspace, &mut log),
            Provider::Virtualbox => prepare_virtualbox(workspace, &mut log),
        };
        prepared.with_context(|| format!("this machine is not ready for Vagrant (see {})", log.path().display()))?;
        Ok(host)
    }

    /// Vagrant with these arguments, as the user, in the directory of the Vagrantfile.
    pub(super) fn vagrant(&self, workspace: &Workspace, arguments: impl IntoIterator<Item = OsString>) -> Command {
        let mut command = self.as_user(workspace, std::iter::once("vagrant".into()).chain(arguments));
        command.current_dir(workspace.root().join("vagrant"));
        command
    }

    fn as_user(&self, workspace: &Workspace, words: impl IntoIterator<Item = OsString>) -> Command {
        let mut command;
        if self.lacks_group {
            let quoted = words.into_iter().map(|word| format!("'{}'", word.to_string_lossy().replace('\'', r"'\''")));
            command = workspace.command("sg");
            command.args([GROUP, "-c", &quoted.collect::<Vec<_>>().join(" ")]).env("MOSIX_NEW_GROUP", GROUP);
        } else {
            let switches = workspace.is_root() && self.user != "root";
            command = workspace.command(if switches { "runuser" } else { "env" });
            command.args(switches.then_some(["-u", &self.user, "--"]).into_iter().flatten()).args(words);
        }
        command
    }

    /// Vagrant keeps the machines' state there, and refuses that of another user.
    fn expect_own_directory(&self, workspace: &Workspace) -> Result<()> {
        let (dir, user) = (workspace.root().join("vagrant"), &self.user);
        let uid: u32 = output_of(workspace.command("id").args(["-u", user]))?.trim().parse()?;
        if let Some(other) = fs::metadata(dir.join(".vagrant")).ok().map(|state| state.uid()).filter(|owner| *owner != uid) {
            let dir = dir.display();
            bail!(
                "user {other} has made machines here. Remove them with:\n    cd {dir} && sudo -u '#{other}' vagrant destroy && sudo rm -r .vagrant"
            );
        }
        let may_write = self.as_user(workspace, ["test".into(), "-w".into(), dir.clone().into()]).status()?.success();
        ensure!(may_write, "{user} cannot write to {}. Run:\n    sudo chown -R {user}: {}", dir.display(), workspace.root().display());
        Ok(())
    }

    fn prepare_libvirt(&mut self, workspace: &Workspace, log: &mut StepLog) -> Result<()> {
        setup::ensure(workspace, setup::Scope::Libvirt)?;
        // The distribution's plugin is only for the distribution's Vagrant, on which it depends.
        let has_own_vagrant = has(workspace, "vagrant")
            && !Path::new("/usr/share/rubygems-integration/all/specifications").read_dir().is_ok_and(has_vagrant_gem);
        if !has_own_vagrant {
            install_vagrant(workspace, log, &["vagrant", "vagrant-libvirt"])?;
        }
        let plugins = output_of(&mut self.vagrant(workspace, ["plugin", "list"].map(OsString::from)))?;
        ensure!(
            plugins.contains("vagrant-libvirt"),
            "Vagrant has no plugin for libvirt. Run:\n    sudo apt-get install g++ libvirt-dev pkgconf && vagrant plugin install vagrant-libvirt"
        );
        self.join_group(workspace, log)?;
        if self.reach_libvirt(workspace).is_ok() {
            return Ok(());
        }
        println!("vm: starting libvirtd ...");
        workspace.expect_root_rights("starting libvirtd")?;
        if Path::new("/run/systemd/system").is_dir() {
            log.run(workspace.root_command("systemctl").args(["enable", "--now", "libvirtd.socket", "libvirtd.service"]))?;
        } else {
            log.run(workspace.root_command("unshare").args(["--mount", "--propagation=slave", "sh", "-ec", START_WITHOUT_SYSTEMD]))?;
        }
        for _ in (0..30).take_while(|_| self.reach_libvirt(workspace).is_err()) {
            std::thread::sleep(Duration::from_secs(1));
        }
        self.reach_libvirt(workspace).context("libvirtd does not answer; `sudo libvirtd --verbose` shows why")
    }

    fn reach_libvirt(&self, workspace: &Workspace) -> Result<()> {
        output_of(&mut self.as_user(workspace, ["virsh", "--connect", URI, "version"].map(OsString::from))).map(drop)
    }

    fn join_group(&mut self, workspace: &Workspace, log: &mut StepLog) -> Result<()> {
        let is_member =
            |who: &[&str]| output_of(workspace.command("id").arg("-Gn").args(who)).map(|all| all.split_whitespace().any(|it| it == GROUP));
        if self.user != "root" && !is_member(&[&self.user])? {
            println!("vm: adding {} to the group {GROUP}", self.user);
            workspace.expect_root_rights("that")?;
            log.run(workspace.root_command("usermod").args(["--append", "--groups", GROUP, &self.user]))?;
        }
        self.lacks_group = !workspace.is_root() && !is_member(&[])?;
        Ok(())
    }
}

fn has(workspace: &Workspace, program: &str) -> bool {
    find_program(program, &workspace.tools()).is_some()
}

fn has_vagrant_gem(gems: fs::ReadDir) -> bool {
    gems.flatten().any(|gem| gem.file_name().to_string_lossy().starts_with("vagrant-2"))
}

/// Ubuntu has no Vagrant since 24.04.
fn install_vagrant(workspace: &Workspace, log: &mut StepLog, wanted: &[&str]) -> Result<()> {
    if !packages::missing(workspace, wanted).is_empty() {
        println!("vm: installing {} ...", wanted.join(" and "));
    }
    packages::install(workspace, log, wanted).context(
        "apt cannot install Vagrant. Install the one of its makers (https://developer.hashicorp.com/vagrant/install), or do without it:\n    \
         sudo -E env PATH=\"$PATH\" cargo xtask vm cluster --keep\n",
    )
}

fn prepare_virtualbox(workspace: &Workspace, log: &mut StepLog) -> Result<()> {
    let said = output_of(workspace.command("VBoxManage").arg("--version"));
    let virtualbox = said.context("VirtualBox does not work. Install it, or run:\n    cargo xtask vm up --provider libvirt\n")?;
    let is_installed = has(workspace, "vagrant");
    let vagrant = if is_installed {
        output_of(workspace.command("vagrant").arg("--version"))?
    } else {
        let policy = output_of(workspace.command("apt-cache").env("LC_ALL", "C").args(["policy", "vagrant"])).unwrap_or_default();
        policy.lines().find(|line| line.contains("Candidate:")).unwrap_or_default().to_owned()
    };
    expect_driver(&virtualbox, &vagrant)?;
    if is_installed { Ok(()) } else { install_vagrant(workspace, log, &["vagrant"]) }
}

/// Takes what both programs say of their versions. Vagrant judges a VirtualBox that is newer than all in [`DRIVERS`] by itself.
fn expect_driver(virtualbox: &str, vagrant: &str) -> Result<()> {
    // A warning about kernel modules may precede the version.
    let (has, offered) = (numbers(virtualbox.lines().last().unwrap_or_default()), numbers(vagrant));
    let Some((release, needed)) = DRIVERS.iter().rfind(|(release, _)| has.as_slice() >= release.as_slice()) else { return Ok(()) };
    let dotted = |numbers: &[u32]| numbers.iter().map(u32::to_string).collect::<Vec<_>>().join(".");
    ensure!(
        offered.is_empty() || offered.as_slice() >= needed.as_slice(),
        "VirtualBox {} needs Vagrant {} or newer, not {}. Install that (https://developer.hashicorp.com/vagrant/install), or run:\n    \
         cargo xtask vm up --provider libvirt",
        dotted(release),
        dotted(needed),
        dotted(&offered)
    );
    Ok(())
}

/// The first three numbers of the first version in `text`.
fn numbers(text: &str) -> Vec<u32> {
    let version = text.trim_start_matches(|c: char| !c.is_ascii_digit());
    version.split(|c: char| !c.is_ascii_digit()).map_while(|part| part.parse().ok()).take(3).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_vagrant_that_does_not_know_the_virtualbox_is_refused() {
        expect_driver("7.0.20r163906\n", "Vagrant 2.3.4\n").unwrap();
        expect_driver("6.1.50_Ubuntur161033\n", "Vagrant 2.2.19\n").unwrap();
        expect_driver("7.2.0r170228\n", "Vagrant 2.4.10\n").unwrap();
        let said = expect_driver("WARNING: 1 module is missing\n7.1.4r165100\n", "  Candidate: 2.3.7+git20230731").unwrap_err().to_string();
        assert!(said.starts_with("VirtualBox 7.1 needs Vagrant 2.4.2 or newer, not 2.3.7."), "{said}");
        assert!(expect_driver("7.3.0r1", "Vagrant 2.4.2").is_err());
    }
}
