#!/bin/sh
# Completes a Debian root folder as a machine for Vagrant and for `cargo xtask vm cluster`: box.sh ROOT PUBLIC_KEY
# mmdebstrap runs this when all packages are installed. The user is `vagrant`, with sudo and without a password.
set -eu
root=$1 key=$2

chroot "$root" useradd --create-home --shell /bin/bash --groups sudo,systemd-journal vagrant
install -d -m 700 "$root/home/vagrant/.ssh"
install -m 600 "$key" "$root/home/vagrant/.ssh/authorized_keys"
chroot "$root" chown -R vagrant:vagrant /home/vagrant/.ssh
echo 'vagrant ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/vagrant"

# The kernel's command line may say more (`ip=`), and then comes first.
printf '[Match]\nName=eth0\n[Network]\nDHCP=yes\n' >"$root/etc/systemd/network/99-dhcp.network"
printf 'LABEL=root / ext4 errors=remount-ro 0 1\n' >"$root/etc/fstab"
printf '127.0.0.1 localhost\n' >"$root/etc/hosts"
mkdir -p "$root/etc/default/grub.d"
printf 'GRUB_TIMEOUT=0\nGRUB_CMDLINE_LINUX="net.ifnames=0 console=tty0 console=ttyS0"\n' >"$root/etc/default/grub.d/mosix.cfg"

# Each machine makes its own identity.
rm -f "$root"/etc/ssh/ssh_host_* "$root/etc/hostname" "$root/etc/resolv.conf"
: >"$root/etc/machine-id"
cat >"$root/etc/systemd/system/ssh-host-keys.service" <<UNIT
[Unit]
Description=SSH host keys of this machine
Before=ssh.service
ConditionPathExists=!/etc/ssh/ssh_host_ed25519_key

[Service]
Type=oneshot
ExecStart=/usr/bin/ssh-keygen -A

[Install]
WantedBy=multi-user.target
UNIT
chroot "$root" systemctl --quiet enable systemd-networkd systemd-network-generator ssh ssh-host-keys
# Set up by provision.sh, or started by users.
chroot "$root" systemctl --quiet disable nfs-server autofs redis-server
# What always runs by the clock would run just when machines have been made.
chroot "$root" systemctl --quiet mask apt-daily.timer apt-daily-upgrade.timer man-db.timer e2scrub_all.timer
