//! The disk that all machines start from: Debian with what a node needs, made once by mmdebstrap and kept.
//!
//! Nothing is mounted: `mke2fs -d` copies the folder into a partition of the image.

use std::fs;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result, ensure};

use crate::run::quietly;
use crate::spec::Debian;

/// What nodes, users and the box itself need. Installed now, machines need no network for `provision.sh`.
const PACKAGES: &str = "apt-utils,at,autofs,bash-completion,ca-certificates,chrony,cron,dbus,gcc,grub-pc,initramfs-tools,iproute2,iputils-ping,kmod,\
    less,libc6-dev,libnss-myhostname,libpam-systemd,make,man-db,nfs-common,nfs-kernel-server,nftables,openssh-client,openssh-server,procps,psmisc,\
    pvm,python3,redis-server,rsync,sudo,systemd,systemd-sysv,tmux,udev,vim,zstd";
/// The last release that has PVM. apt prefers the newer packages of a later one.
const SUITE_WITH_PVM: &str = "bookworm";
/// On the host and on the disk. Other distributions have these keys, but their apt does not trust them.
const KEYRING: &str = "/usr/share/keyrings/debian-archive-keyring.gpg";
/// MiB; the file is sparse.
pub(crate) const DISK_MIB: u64 = 6 * 1024;
/// Where partitions begin by custom.
const START_MIB: u64 = 1;

/// A disk with its kernel.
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
        if fs::metadata("/proc/self")?.uid() != 0 {
            println!("machines: making the disk needs root");
            let mut sudo = Command::new("sudo");
            sudo.arg("--preserve-env=http_proxy,https_proxy,no_proxy");
            sudo.arg(std::env::current_exe()?).arg("--dir").arg(dir).args(["--mirror", mirror, "disk", &debian.number().to_string()]);
            ensure!(sudo.status().context("cannot run sudo")?.success(), "the disk was not made");
            return Ok(system);
        }
        println!("machines: making a Debian disk, once (2 to 7 minutes) ...");
        let _ = fs::remove_dir_all(&system.dir);
        fs::create_dir_all(&system.dir).with_context(|| format!("cannot make {}", system.dir.display()))?;
        let made = system.make(debian, mirror, &script);
        let made = made.and_then(|()| fs::write(&made_of, recipe).with_context(|| format!("cannot write {}", made_of.display())));
        // The owner of the clone packs the boxes, and can delete all of it.
        let _ = fs::remove_dir_all(system.dir.join("root"));
        let mut chown = Command::new("chown");
        quietly(chown.args(["--recursive", "--reference", env!("CARGO_MANIFEST_DIR")]).arg(dir), &system.dir.join("log"))?;
        made.map(|()| system)
    }

    fn make(&self, debian: Debian, mirror: &str, script: &Path) -> Result<()> {
        let (log, root, suite) = (self.dir.join("log"), self.dir.join("root"), debian.suite());
        let mut build = Command::new("mmdebstrap");
        build.args(["--variant=minbase", "--mode=root", "--format=directory", "--dpkgopt=force-unsafe-io", "--include", PACKAGES]);
        // gzip would take a minute.
        build.arg("--setup-hook=mkdir -p \"$1/etc/initramfs-tools/conf.d\"; echo COMPRESS=zstd >\"$1/etc/initramfs-tools/conf.d/mosix\"");
        build.arg(format!("--customize-hook=sh \"$SCRIPT\" \"$1\" {suite}")).env("SCRIPT", script).arg(suite).arg(&root);
        let suites =
            [suite.to_owned(), format!("{suite}-backports")].into_iter().chain((suite != SUITE_WITH_PVM).then(|| SUITE_WITH_PVM.into()));
        quietly(build.args(suites.map(|suite| format!("deb [signed-by={KEYRING}] {mirror} {suite} main"))), &log)?;
        for file in [self.kernel(), self.initrd()] {
            fs::copy(root.join(file.file_name().unwrap_or_default()), &file).with_context(|| format!("cannot write {}", file.display()))?;
        }
        make_disk(&root, &self.disk(), &log)?;
        install_boot_loader(&root.join("boot/grub/i386-pc"), &self.disk()).context("cannot install GRUB")
    }

    /// The image, raw. Machines write to layers of their own.
    pub(crate) fn disk(&self) -> PathBuf {
        self.dir.join("disk.raw")
    }

    /// Its kernel.
    pub(crate) fn kernel(&self) -> PathBuf {
        self.dir.join("vmlinuz")
    }

    /// The kernel's initial file system.
    pub(crate) fn initrd(&self) -> PathBuf {
        self.dir.join("initrd.img")
    }
}

/// GRUB's first stage lies before the partition table, and loads its second one from the next sector on.
fn install_boot_loader(images: &Path, disk: &Path) -> Result<()> {
    const CODE_BYTES: usize = 440;
    const SECTOR_BYTES: u64 = 512;
    let disk = fs::File::options().write(true).open(disk)?;
    disk.write_all_at(fs::read(images.join("boot.img"))?.get(..CODE_BYTES).context("boot.img is too short")?, 0)?;
    Ok(disk.write_all_at(&fs::read(images.join("core.img"))?, SECTOR_BYTES)?)
}

/// One partition, which begins where boot loaders expect it.
fn make_disk(root: &Path, disk: &Path, log: &Path) -> Result<()> {
    fs::File::create(disk).and_then(|file| file.set_len(DISK_MIB << 20)).with_context(|| format!("cannot make {}", disk.display()))?;
    quietly(Command::new("sh").args(["-c", "echo 'start=2048, type=83, bootable' | sfdisk --label dos \"$1\"", "sh"]).arg(disk), log)?;
    let mut format = Command::new("mke2fs");
    format.args(["-q", "-t", "ext4", "-L", "root", "-E", &format!("offset={}", START_MIB << 20), "-d"]);
    quietly(format.arg(root).arg(disk).arg(format!("{}m", DISK_MIB - START_MIB)), log)
}
