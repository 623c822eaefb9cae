# The machines of `vagrant up` and of `cargo xtask vm cluster`. Users log in on the first one, also called `home`; the others mount its /home.
# `--small` takes the first two.
#
# debian:   release of all machines, 12 (default) or 13; the kernel is that of its backports
# Keys of a machine:
#   name:   host and member name
#   cpus:   default 1
#   memory: MiB, default 768
#   cpu:    qemu CPU model, default the best; VirtualBox only hides AVX
#   speed:  percent of a real CPU, default 100

debian: 12

machines:
  - name: ws1
    memory: 1024
  - name: ws2
    speed: 35
  - name: fast
    cpus: 2
    memory: 1536
  - name: old
    memory: 512
    cpu: Nehalem    # has no AVX
    speed: 50
