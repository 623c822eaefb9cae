//! The boxes for Vagrant: one disk with a boot loader, packed for libvirt and for VirtualBox.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context, Result};
use mosix_lab::{Lab, LabSpec};

use crate::machine::Machine;
use crate::run::quietly;
use crate::spec::{Debian, MachineSpec};
use crate::system::{DISK_MIB, System};

/// Vagrant replaces this key by one of its own at the first start.
const VAGRANTFILE: &str = "Vagrant.configure('2') { |config| config.ssh.private_key_path = File.expand_path('../key', __FILE__) }\n";

#[derive(Clone, Copy)]
enum Provider {
    Libvirt,
    VirtualBox,
}

/// Returns the boxes in `dir`, where the Vagrantfile finds them. They are made unless they are newer than the disk.
pub(crate) fn provide(debian: Debian, system: &System, dir: &Path) -> Result<[PathBuf; 2]> {
    let boxes = ["", "-virtualbox"].map(|suffix| dir.join(format!("mosix-{}{suffix}.box", debian.suite())));
    let modified = |path: &Path| fs::metadata(path).and_then(|found| found.modified()).ok();
    if boxes.iter().any(|path| modified(path) < modified(&system.disk())) {
        println!("machines: making the boxes, once (3 to 8 minutes) ...");
        let disk = dir.join("box.raw");
        // Most of it is empty.
        quietly(Command::new("cp").arg("--sparse=always").arg(system.disk()).arg(&disk), &dir.join("box.log"))?;
        install_boot_loader(system, &disk)?;
        for (provider, out) in [Provider::Libvirt, Provider::VirtualBox].into_iter().zip(&boxes) {
            pack(provider, &disk, &system.key(), out).with_context(|| format!("cannot pack {}", out.display()))?;
        }
        fs::remove_file(&disk).with_context(|| format!("cannot remove {}", disk.display()))?;
    }
    Ok(boxes)
}

/// Only a running machine can do that.
fn install_boot_loader(system: &System, disk: &Path) -> Result<()> {
    let lab = Lab::up(&LabSpec { id: "box".into(), nodes: 1, speed: 1.0, ..LabSpec::default() })?;
    let machine = Machine::new(MachineSpec::plain("box"), &lab.nodes()[0], system);
    let mut running = machine.start(system, Some(disk))?;
    machine.wait_until_up()?;
    machine.run(&format!("sudo sh -ec '{}' 2>&1", include_str!("box_boot.sh")))?;
    Ok(running.wait().map(drop)?)
}

fn pack(provider: Provider, disk: &Path, key: &Path, out: &Path) -> Result<()> {
    let (dir, partial, log) = (out.with_extension("new"), out.with_extension("partial"), out.with_extension("log"));
    let _ = fs::remove_dir_all(&dir);
    fs::create_dir_all(&dir)?;
    let (image, format, metadata) = match provider {
        Provider::Libvirt => {
            ("box.img", &["qcow2"][..], format!(r#"{{"provider": "libvirt", "format": "qcow2", "virtual_size": {}}}"#, DISK_MIB / 1024))
        }
        Provider::VirtualBox => {
            fs::write(dir.join("box.ovf"), include_str!("box.ovf").replace("@BYTES@", &(DISK_MIB << 20).to_string()))?;
            ("box.vmdk", &["vmdk", "-o", "subformat=streamOptimized"][..], r#"{"provider": "virtualbox"}"#.to_owned())
        }
    };
    quietly(Command::new("qemu-img").args(["convert", "-O"]).args(format).arg(disk).arg(dir.join(image)), &log)?;
    fs::write(dir.join("metadata.json"), metadata)?;
    fs::write(dir.join("Vagrantfile"), VAGRANTFILE)?;
    fs::copy(key, dir.join("key"))?;
    quietly(Command::new("tar").arg("--create").arg("--file").arg(&partial).arg("--directory").arg(&dir).arg("."), &log)?;
    fs::rename(partial, out)?;
    Ok(fs::remove_dir_all(&dir)?)
}
