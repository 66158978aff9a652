#!/usr/bin/env bash
# packages.sh [--optional] GROUP...: install the system packages that a part of the project needs (Debian, Ubuntu).
#
#   venv    Python's own module for virtual environments, which Debian packages separately
#   run     what Overswarm itself needs
#   compiler  what is needed to compile the programs of the fast path
#   engine  a stock Docker engine, for the demo and the tests (no engine is started)
#   compose Docker Compose, for its test
#   podman  Podman and containerd, for their tests
#   fetch   what prepare-programs.sh needs
#   fresh   what fresh.sh needs
#   images  what prepare-images.sh needs
#   package what is needed to build the packages
#   package-x86_64, package-aarch64  the same for one architecture, which need not be this machine's
#   test    tools that the tests call
#   bench   the load generator of the DNS benchmark
#   ssh     an SSH client and server, for the recipes of the manual
#   monitoring  Prometheus, for the test of the alerting rules
#   discovery  keepalived, Avahi and BIRD, for the tests of floating addresses, multicast and bridged networks
#   resolvers  BIND, and compilers for glibc and musl, for the tests of DNS clients
#   hosts   containers that boot systemd, and Ansible, for the tests of reboots and playbooks
#   wireguard  WireGuard in user space, for its test
#   acme    Pebble, the test server of Let's Encrypt, for the test of the example's HTTPS
#   node    Node.js, for the tests of the example scheduler
#   browser a browser for the tests of the web page
#   kernel  an emulated machine for the tests that need a stock kernel
#   machines  with "kernel", whole virtual machines for x86-64 and arm64
#
# Installs only what is missing, and needs root only then. Every program that the project calls is listed here.
# With --optional, it only warns about packages that it cannot install.
set -euo pipefail

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

go_on() { printf 'warning: %s\n' "$*" >&2; exit 0; }
give_up=die
[ "${1:-}" != --optional ] || { give_up=go_on; shift; }

missing=()
need() { # PACKAGE COMMAND...: the package is missing if any of the commands fails
  local package=$1
  shift
  [[ " ${missing[*]} " != *" $package "* ]] || return 0
  "$@" >/dev/null 2>&1 || missing+=("$package")
}
program() { PATH=$PATH:/usr/sbin:/sbin command -v "$1"; }
static_busybox() { [ -x /bin/busybox ] && ! ldd /bin/busybox; }
# Since Debian 13, the docker command has a package of its own, which docker.io only recommends.
docker_cli_package() (
  # shellcheck source=/dev/null
  . /etc/os-release
  case $ID:${VERSION_ID:-} in
    debian:1[12] | raspbian:1[12]) echo docker.io ;;
    debian:* | raspbian:*) echo docker-cli ;;
    *) echo docker.io ;;
  esac
)

for group in "$@"; do
  case $group in
    venv) need python3-venv "${PYTHON:-python3}" -c 'import venv, ensurepip' ;;
    run)
      need libnftables1 sh -c 'PATH=$PATH:/sbin ldconfig -p | grep -q libnftables.so.1'
      need libbpf1 sh -c 'PATH=$PATH:/sbin ldconfig -p | grep -q libbpf.so.1'
      need iproute2 program ip
      need conmon program conmon
      need crun program crun
      need tini program tini-static
      ;;
    compiler)
      need clang program "${CLANG:-clang}"
      need libbpf-dev test -e /usr/include/bpf/bpf_helpers.h
      ;;
    engine)
      need docker.io program dockerd
      need "$(docker_cli_package)" program docker
      need iptables program iptables
      # The Docker demo also pings from our own containers, which see the host's programs.
      need iputils-ping program ping
      # Images for the tests are built from this one program.
      need busybox-static static_busybox
      ;;
    compose) need docker-compose program docker-compose ;;
    podman)
      need podman program podman
      need containerd program ctr
      # For podman run --init.
      need catatonit program catatonit
      # crun refuses some hosts.
      need runc program runc
      need busybox-static static_busybox
      ;;
    fetch)
      need curl program curl
      need zstd program zstd
      ;;
    fresh) need debootstrap program debootstrap ;;
    images) need binutils program strip ;;
    package)
      need binutils program readelf
      need rpm program rpmbuild
      ;;
    package-x86_64) need binutils-x86-64-linux-gnu program x86_64-linux-gnu-strip ;;
    package-aarch64) need binutils-aarch64-linux-gnu program aarch64-linux-gnu-strip ;;
    test)
      need nftables program nft
      need iputils-ping program ping
      need procps program sysctl
      need etcd-server program etcd
      need etcd-client program etcdctl
      need curl program curl
      need zstd program zstd
      need strace program strace
      ;;
    discovery)
      need keepalived program keepalived
      need avahi-daemon program avahi-daemon
      need bird2 program bird
      ;;
    resolvers)
      need bind9 program named
      need gcc program gcc
      need libc6-dev test -e /usr/include/netdb.h
      need musl-tools program musl-gcc
      ;;
    hosts)
      need systemd-container program systemd-nspawn
      need debootstrap program debootstrap
      need ansible-core program ansible-playbook
      need ansible-lint program ansible-lint
      need openssh-client program ssh
      ;;
    wireguard)
      need wireguard-go program wireguard-go
      need wireguard-tools program wg
      ;;
    monitoring) need prometheus program prometheus ;;
    acme)
      need pebble program pebble
      need openssl program openssl
      ;;
    node)
      need nodejs program node
      need npm program npm
      ;;
    browser) need chromium program chromium ;;
    bench) need dnsperf program dnsperf ;;
    ssh)
      need openssh-client program ssh
      need openssh-server program sshd
      ;;
    kernel)
      need qemu-system-x86 program qemu-system-x86_64
      need busybox-static static_busybox
      need kmod program depmod
      ;;
    machines)
      need qemu-system-arm program qemu-system-aarch64
      need qemu-user-static test -e /usr/lib/binfmt.d/qemu-aarch64.conf
      need mmdebstrap program mmdebstrap
      need debian-archive-keyring test -e /usr/share/keyrings/debian-archive-keyring.gpg
      need dpkg-dev program dpkg-scanpackages
      need e2fsprogs program mkfs.ext4
      need xz-utils program xz
      ;;
    *) die "unknown group $group" ;;
  esac
done
[ ${#missing[@]} -gt 0 ] || exit 0

command -v apt-get >/dev/null || $give_up "missing: ${missing[*]} (Debian's names). Install them with this system's package manager."
[ "$(id -u)" = 0 ] || $give_up "missing: ${missing[*]}. Run this as root, or: apt-get install ${missing[*]}"
[ -w /var/lib/dpkg ] || $give_up "missing: ${missing[*]}. They cannot be installed, because /var/lib/dpkg is read-only."
printf '==> installing %s\n' "${missing[*]}"

# apt fails while another one runs, so calls of this script take turns.
exec 8< /var/lib/dpkg
flock 8

# docker.io, etcd-server and openssh-server would start services for the whole machine.
policy=/usr/sbin/policy-rc.d
if [ ! -e "$policy" ]; then
  printf '#!/bin/sh\nexit 101\n' > "$policy"
  chmod +x "$policy"
  trap 'rm -f "$policy"' EXIT
fi
export DEBIAN_FRONTEND=noninteractive
log=$(mktemp)
{ apt-get update -qq && apt-get install -y -qq --no-install-recommends "${missing[@]}"; } > "$log" 2>&1 \
  || { tail -n 5 "$log" >&2; $give_up "could not install ${missing[*]}"; }
rm -f "$log"
