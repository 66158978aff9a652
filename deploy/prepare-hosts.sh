#!/usr/bin/env bash
# Prepares a root file system with systemd and Docker for tests/hosts, and prints its directory.
# It has this machine's release of Debian or Ubuntu, so that the package fits, and is cached outside the checkout.
set -euo pipefail
cache=${OVERSWARM_HOSTS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/overswarm/hosts}
# Everything that the package depends on is included, because the hosts reach no mirror.
packages=(systemd systemd-sysv dbus docker.io iptables nftables busybox-static curl procps
  python3 conmon crun iproute2 libnftables1 tini)

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

[ "$(id -u)" = 0 ] || die "building the image needs root"
# shellcheck source=/dev/null
. /etc/os-release
wanted="$VERSION_CODENAME ${packages[*]}"
mkdir -p "$cache"
exec 9> "$cache/lock"
flock 9
if [ "$(cat "$cache/ready" 2>/dev/null)" != "$wanted" ]; then
  command -v debootstrap > /dev/null || bash "$(dirname "${BASH_SOURCE[0]}")/packages.sh" hosts >&2
  printf '==> installing %s with systemd and Docker into %s\n' "$VERSION_CODENAME" "$cache" >&2
  rm -rf --one-file-system "$cache/root" "$cache/ready"
  components=main
  [ "$ID" != ubuntu ] || components=main,universe
  # In a mount namespace, so that an interrupted run leaves no mounts.
  # shellcheck disable=SC2016
  unshare --mount bash -ec '
    root=$1 suite=$2 components=$3; shift 3
    debootstrap --variant=minbase --components="$components" --include=ca-certificates "$suite" "$root"
    printf "#!/bin/sh\nexit 101\n" > "$root/usr/sbin/policy-rc.d"
    chmod +x "$root/usr/sbin/policy-rc.d"
    mount -t proc -o ro proc "$root/proc"
    DEBIAN_FRONTEND=noninteractive chroot "$root" apt-get install -y --no-install-recommends \
      -o Dpkg::Options::=--force-unsafe-io "$@"
    chroot "$root" apt-get clean
    rm "$root/usr/sbin/policy-rc.d"' bash "$cache/root" "$VERSION_CODENAME" "$components" "${packages[@]}" \
    > "$cache/log" 2>&1 || { tail -n 5 "$cache/log" >&2; die "could not build the image; see $cache/log"; }
  echo "$wanted" > "$cache/ready"
fi
echo "$cache/root"
