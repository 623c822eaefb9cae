//! The disk that all machines start from: Debian with what a node needs, made once by mmdebstrap and kept.
//!
//! Nothing is mounted: `mke2fs -d` copies the folder into a partition of the image.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::run::quietly;
use crate::spec::{Debian, Kernel};

/// What nodes, users and the box itself need. Installed now, machines need no network for `provision.sh`.
const PACKAGES: &str = "apt-utils,at,autofs,bash-completion,ca-certificates,cron,dbus,gcc,grub-pc,initramfs-tools,iproute2,iputils-ping,kmod,less,\
    libbsd0,libc6-dev,libcap2,libnet1,libnftables1,libnl-3-200,libnss-myhostname,libpam-systemd,libprotobuf-c1,libuuid1,linux-image-amd64,make,man-db,nfs-common,\
    nfs-kernel-server,nftables,openssh-client,openssh-server,procps,psmisc,python3-minimal,redis-server,rsync,sudo,systemd,systemd-sysv,systemd-timesyncd,tmux,udev,\
    vim,zstd";
/// MiB; the file is sparse.
pub(crate) const DISK_MIB: u64 = 6 * 1024;
/// Where partitions begin by custom.
const START_MIB: u64 = 1;

/// A disk with its kernels.
#[derive(Debug)]
pub(crate) struct System {
    dir: PathBuf,
}

impl System {
    /// The one in `dir`, made if it is not there or was made of something else.
    ///
    /// # Errors
    /// If a step fails; the log is named.
    pub(crate) fn provide(dir: &Path, debian: Debian, mirror: &str) -> Result<Self> {
        let system = Self { dir: dir.join(debian.suite()) };
        let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("box.sh");
        let recipe = format!("{PACKAGES}\n{}", fs::read_to_string(&script).with_context(|| format!("cannot read {}", script.display()))?);
        let made_of = system.dir.join("recipe");
        if fs::read_to_string(&made_of).is_ok_and(|text| text == recipe) {
            return Ok(system);
        }
        println!("machines: making a Debian disk, once (2 to 7 minutes) ...");
        let _ = fs::remove_dir_all(&system.dir);
        fs::create_dir_all(&system.dir).with_context(|| format!("cannot make {}", system.dir.display()))?;
        system.make(debian, mirror, &script)?;
        fs::write(&made_of, recipe).with_context(|| format!("cannot write {}", made_of.display()))?;
        Ok(system)
    }

    fn make(&self, debian: Debian, mirror: &str, script: &Path) -> Result<()> {
        let log = self.dir.join("log");
        quietly(Command::new("ssh-keygen").args(["-q", "-t", "ed25519", "-N", "", "-C", "mosix-machines", "-f"]).arg(self.key()), &log)?;
        let (root, suite) = (self.dir.join("root"), debian.suite());
        let mut build = Command::new("mmdebstrap");
        // Debian 13 has no PVM.
        let packages = if suite == "bookworm" { format!("{PACKAGES},pvm") } else { PACKAGES.to_owned() };
        build.args(["--variant=minbase", "--mode=root", "--format=directory", "--dpkgopt=force-unsafe-io", "--include", &packages]);
        // Kernels need no other one's files, and their own archive would take a minute to make smaller.
        build.arg("--setup-hook=mkdir -p \"$1/etc/initramfs-tools/conf.d\"; echo COMPRESS=zstd >\"$1/etc/initramfs-tools/conf.d/mosix\"");
        build.arg(format!(
            "--customize-hook=chroot \"$1\" env DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends \
             --target-release {suite}-backports linux-image-amd64 && chroot \"$1\" apt-get clean"
        ));
        build.arg(format!("--customize-hook=sh '{}' \"$1\" '{}.pub'", script.display(), self.key().display()));
        build.arg(suite).arg(&root);
        build.args([format!("deb {mirror} {suite} main"), format!("deb {mirror} {suite}-backports main")]);
        quietly(&mut build, &log)?;
        quietly(Command::new("cp").arg("-r").arg(root.join("boot")).arg(&self.dir), &log)?;
        make_disk(&root, &self.disk(), &log)?;
        fs::remove_dir_all(&root).with_context(|| format!("cannot remove {}", root.display()))
    }

    /// The image, raw. Machines write to layers of their own.
    pub(crate) fn disk(&self) -> PathBuf {
        self.dir.join("disk.raw")
    }

    /// Logs in as `vagrant`.
    pub(crate) fn key(&self) -> PathBuf {
        self.dir.join("key")
    }

    /// Kernel and initial file system.
    ///
    /// # Errors
    /// If it is not there.
    pub(crate) fn boot(&self, kernel: Kernel) -> Result<(PathBuf, PathBuf)> {
        let boot = self.dir.join("boot");
        let entries = fs::read_dir(&boot).with_context(|| format!("cannot list {}", boot.display()))?;
        let names: Vec<String> = entries.flatten().map(|entry| entry.file_name().to_string_lossy().into_owned()).collect();
        let version = choose(names.iter().filter_map(|name| name.strip_prefix("vmlinuz-")), kernel).context("the disk has no kernel")?;
        let (image, initrd) = (boot.join(format!("vmlinuz-{version}")), boot.join(format!("initrd.img-{version}")));
        ensure!(initrd.is_file(), "{} is missing", initrd.display());
        Ok((image, initrd))
    }
}

/// The release's kernel is the older one.
fn choose<'a>(versions: impl Iterator<Item = &'a str>, kernel: Kernel) -> Option<&'a str> {
    let numbers = |version: &&str| -> Vec<u32> { version.split(['.', '-', '+']).map_while(|part| part.parse().ok()).collect() };
    match kernel {
        Kernel::Stock => versions.min_by_key(numbers),
        Kernel::Backports => versions.max_by_key(numbers),
    }
}

/// One partition, which begins where boot loaders expect it.
fn make_disk(root: &Path, disk: &Path, log: &Path) -> Result<()> {
    fs::File::create(disk).and_then(|file| file.set_len(DISK_MIB << 20)).with_context(|| format!("cannot make {}", disk.display()))?;
    quietly(Command::new("sh").args(["-c", "echo 'start=2048, type=83, bootable' | sfdisk --label dos \"$1\"", "sh"]).arg(disk), log)?;
    let mut format = Command::new("mke2fs");
    format.args(["-q", "-t", "ext4", "-L", "root", "-E", &format!("offset={}", START_MIB << 20), "-d"]);
    quietly(format.arg(root).arg(disk).arg(format!("{}m", DISK_MIB - START_MIB)), log)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kernels_are_compared_by_number() {
        let versions = ["6.12.9-amd64", "6.1.0-59-amd64", "6.12.10+bpo-amd64"];
        assert_eq!(choose(versions.into_iter(), Kernel::Stock), Some("6.1.0-59-amd64"));
        assert_eq!(choose(versions.into_iter(), Kernel::Backports), Some("6.12.10+bpo-amd64"));
        assert_eq!(choose(std::iter::empty(), Kernel::Stock), None);
    }
}
