#!/bin/sh
# Makes this machine a node of the cluster. Runs as root, on the first machine first; a second run changes nothing.
#
#     provision.sh packages                     install what a node needs
#     provision.sh kernel                       install the kernel of Debian's backports, if this one is older than 6.8; it runs after a reboot
#     provision.sh node USER NAME=ADDRESS...    all machines, the first one first
#
# The packages of mosix lie beside this script.
set -eu
cd "$(dirname "$0")"
export DEBIAN_FRONTEND=noninteractive

# A box that has all it needs is not asked for package lists, which take the network.
install_missing() {
    missing=
    for package in "$@"; do
        [ "$(dpkg-query --show --showformat '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] || missing="$missing $package"
    done
    [ -z "$missing" ] || { apt-get update --quiet; apt-get install --yes --no-install-recommends $missing; }
}

packages() {
    install_missing autofs chrony nfs-common nfs-kernel-server openssh-server pvm
    apt-get install --yes --no-install-recommends ./mosix_*.deb ./mosix-bench_*.deb
}

kernel() {
    ! dpkg --compare-versions "$(uname -r)" ge 6.8 || return 0
    . /etc/os-release
    apt-get update --quiet
    mirror=$(apt-get indextargets --format '$(LABEL) $(REPO_URI)' | sed -n 's/^Debian //p' | head -n 1)
    echo "deb $mirror $VERSION_CODENAME-backports main" >/etc/apt/sources.list.d/backports.list
    apt-get update --quiet
    apt-get install --yes --target-release "$VERSION_CODENAME-backports" linux-image-amd64
}

# All clocks follow that of the first machine, so they agree even without the internet. After a pause a clock is set at once.
time_service() {
    echo 'makestep 1 -1'
    if [ "$1" != "${2%%=*}" ]; then
        echo "server ${2#*=} iburst maxpoll 6 prefer trust"
        return
    fi
    echo 'local stratum 10'
    shift
    for machine in "$@"; do
        echo "allow ${machine#*=}"
    done
}

keep_time() {
    time_service "$@" >/etc/chrony/conf.d/mosix.conf
    # The last of these directives counts, and Debian's comes later.
    sed -i 's/^makestep/#&/' /etc/chrony/chrony.conf
    systemctl restart chrony
}

# Programs keep to the instructions that all nodes have, and so can move in every direction.
use_baseline() {
    echo 'eval "$(mosixctl env --baseline 2>/dev/null)"' >/etc/profile.d/mosix.sh
}

hosts() {
    # Debian gives a machine's own name a loopback address, by which PVM cannot be reached.
    sed -i "/^127\.0\.1\.1/d; /# mosix\$/d" /etc/hosts
    for machine in "$@"; do
        echo "${machine#*=} ${machine%%=*} # mosix" >>/etc/hosts
    done
}

# The user's home folder is that of the first machine from now on: whoever can log in now must be able to then.
keep_login() {
    install -d /etc/ssh/authorized_keys.d
    [ -e "/etc/ssh/authorized_keys.d/$1" ] || install -m 644 "/home/$1/.ssh/authorized_keys" "/etc/ssh/authorized_keys.d/$1"
    echo 'AuthorizedKeysFile .ssh/authorized_keys /etc/ssh/authorized_keys.d/%u' >/etc/ssh/sshd_config.d/mosix.conf
    systemctl reload ssh
}

# NFS trusts the user IDs that its clients name, so only the members are clients.
exports() {
    for machine in "$@"; do
        client=${machine#*=}
        # An empty client would stand for all hosts.
        echo "/home ${client:?no address in $machine}(rw,no_subtree_check)"
    done
}

export_home() {
    install -d /etc/exports.d
    exports "$@" >/etc/exports.d/mosix.exports
    systemctl enable --quiet --now nfs-server
    exportfs -ra
}

mount_home() {
    echo '/home /etc/auto.mosix' >/etc/auto.master.d/mosix.autofs
    echo "* -fstype=nfs4 $1:/home/&" >/etc/auto.mosix
    systemctl enable --quiet autofs
    systemctl restart autofs
}

# PVM starts its daemons by ssh.
make_login_between_nodes() {
    key="/home/$1/.ssh/id_ed25519"
    [ ! -e "$key" ] || return 0
    runuser -u "$1" -- ssh-keygen -q -t ed25519 -N '' -C mosix -f "$key"
    runuser -u "$1" -- sh -c "cat '$key.pub' >>'/home/$1/.ssh/authorized_keys'; echo 'StrictHostKeyChecking accept-new' >>'/home/$1/.ssh/config'"
}

# Machines may be made all at once: the first one then has no cluster yet.
wait_for_token() {
    for _ in $(seq 180); do
        token=$(runuser -u "$1" -- ssh -o BatchMode=yes "$2" sudo mosixctl cluster token 2>/dev/null | grep -o 'mosix1_[^ ]*') && return
        sleep 5
    done
    echo "$2 has made no cluster: look at its messages" >&2
    exit 1
}

node() {
    user=$1 first=${2%%=*} name=$(hostname)
    shift
    hosts "$@"
    for machine in "$@"; do
        [ "${machine%%=*}" != "$name" ] || address=${machine#*=}
    done
    [ -e /etc/mosix/mosixd.toml ] || printf 'name = "%s"\ncluster_dir = "/etc/mosix/cluster"\n' "$name" >/etc/mosix/mosixd.toml
    keep_time "$name" "$@"
    use_baseline
    if [ "$name" = "$first" ]; then
        export_home "$@"
        make_login_between_nodes "$user"
        [ -e /etc/mosix/cluster/members.toml ] || mosixctl cluster create --address "$address"
    else
        keep_login "$user"
        mount_home "$first"
        if [ ! -e /etc/mosix/cluster/members.toml ]; then
            wait_for_token "$user" "$first"
            chronyc burst 4/4 >/dev/null && chronyc waitsync 30 0 0 1 >/dev/null || echo "the clock does not follow that of $first yet" >&2
            mosixctl join "$first" --address "$address" --token "$token"
        fi
    fi
    # A shutdown saves the jobs, and waits for that.
    systemctl enable --quiet --now mosix-drain
}

"$@"
