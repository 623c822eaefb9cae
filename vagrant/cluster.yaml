# The machines of `vagrant up` and of `cargo xtask vm cluster`. Users log in on the first one, also called `home`; the others mount its /home.
#
# debian:   release of all machines, 12 (default) or 13
# Keys of a machine:
#   name:   host and member name
#   cpus:   default 1
#   memory: MiB, default 768
#   cpu:    qemu CPU model, default the best; VirtualBox only hides AVX
#   speed:  percent of a real CPU, default 100
#   kernel: stock (default) or backports

debian: 12

machines:
  - name: ws1
    memory: 1024
  - name: ws2
    kernel: backports
  - name: fast
    cpus: 2
  - name: old
    memory: 512
    cpu: Nehalem    # has no AVX
    speed: 50
