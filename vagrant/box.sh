#!/bin/sh
# Completes a Debian root folder as a machine for Vagrant and for `cargo xtask vm cluster`: box.sh ROOT SUITE
# mmdebstrap runs this when all packages are installed. The user is `vagrant`, with sudo and without a password.
set -eu
root=$1 suite=$2
install_packages() { chroot "$root" env DEBIAN_FRONTEND=noninteractive apt-get install --yes --no-install-recommends "$@"; }

install_packages --target-release "$suite-backports" linux-image-amd64
# It comes last, because names cannot be resolved in the chroot afterwards.
install_packages systemd-resolved
ln -sf ../run/systemd/resolve/stub-resolv.conf "$root/etc/resolv.conf"
chroot "$root" apt-get clean
# Indexing the manual would take a minute for each package.
rm -f "$root/var/lib/man-db/auto-update"

chroot "$root" useradd --create-home --shell /bin/bash --groups sudo,systemd-journal vagrant
install -d -m 700 "$root/home/vagrant/.ssh"
# Vagrant replaces this well-known key of its own by a new one when a machine first starts. For plain qemu, first-boot.service does that.
install -m 600 "$(dirname "$0")/vagrant.pub" "$root/home/vagrant/.ssh/authorized_keys"
chroot "$root" chown -R vagrant:vagrant /home/vagrant/.ssh
echo 'vagrant ALL=(ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/vagrant"

# The kernel's command line may say more (`ip=`), and then comes first.
printf '[Match]\nName=eth0\n[Network]\nDHCP=yes\n' >"$root/etc/systemd/network/99-dhcp.network"
printf 'LABEL=root / ext4 errors=remount-ro 0 1\n' >"$root/etc/fstab"
printf '127.0.0.1 localhost\n' >"$root/etc/hosts"

# grub-install needs a disk. The caller copies boot.img and core.img to the start of the image instead.
options='net.ifnames=0 mitigations=off console=tty0 console=ttyS0 quiet'
mkdir -p "$root/etc/default/grub.d" "$root/boot/grub"
printf 'GRUB_TIMEOUT=0\nGRUB_CMDLINE_LINUX="%s"\n' "$options" >"$root/etc/default/grub.d/mosix.cfg"
printf 'linux /vmlinuz root=LABEL=root ro %s\ninitrd /initrd.img\nboot\n' "$options" >"$root/boot/grub/grub.cfg"
cp -r "$root/usr/lib/grub/i386-pc" "$root/boot/grub/"
chroot "$root" grub-mkimage --format=i386-pc --prefix='(hd0,msdos1)/boot/grub' --output=/boot/grub/i386-pc/core.img biosdisk part_msdos ext2

# Each machine makes its own identity.
rm -f "$root"/etc/ssh/ssh_host_* "$root/etc/hostname"
: >"$root/etc/machine-id"
cat >"$root/etc/systemd/system/first-boot.service" <<'UNIT'
[Unit]
Description=SSH host key of this machine, and the login key in $MOSIX_KEY
Before=ssh.service
ConditionPathExists=!/etc/ssh/ssh_host_ed25519_key

[Service]
Type=oneshot
ExecStart=/usr/bin/ssh-keygen -q -t ed25519 -N "" -f /etc/ssh/ssh_host_ed25519_key
ExecStart=/bin/sh -c '[ -z "$$MOSIX_KEY" ] || echo "ssh-ed25519 $$MOSIX_KEY" >/home/vagrant/.ssh/authorized_keys'

[Install]
WantedBy=multi-user.target
UNIT
chroot "$root" systemctl --quiet enable systemd-networkd systemd-network-generator systemd-resolved ssh first-boot
# Set up by provision.sh, or started by users.
chroot "$root" systemctl --quiet disable nfs-server autofs redis-server
# What always runs by the clock would run just when machines have been made.
chroot "$root" systemctl --quiet mask apt-daily.timer apt-daily-upgrade.timer man-db.timer e2scrub_all.timer
