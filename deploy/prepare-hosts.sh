#!/usr/bin/env bash
# Prepares a root file system with systemd and Docker for tests/hosts, and prints its directory.
# It is the bare system of fresh.sh with more packages, and is cached outside the checkout.
set -euo pipefail
cache=${OVERSWARM_HOSTS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/overswarm/hosts}
# Everything that the package depends on is included, because the hosts have no route to the internet.
packages=(systemd systemd-sysv dbus docker.io iptables nftables busybox-static curl procps
  python3 conmon crun iproute2 libbpf1 libnftables1 tini)

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

[ "$(id -u)" = 0 ] || die "building the image needs root"
# shellcheck source=/dev/null
. /etc/os-release
wanted="$VERSION_CODENAME ${packages[*]}"
mkdir -p "$cache"
exec 9> "$cache/lock"
flock 9
if [ "$(cat "$cache/ready" 2>/dev/null)" != "$wanted" ]; then
  printf '==> installing %s with systemd and Docker into %s\n' "$VERSION_CODENAME" "$cache" >&2
  rm -rf --one-file-system "$cache/root" "$cache/ready"
  mkdir "$cache/root"
  # shellcheck disable=SC2016
  FRESH_SHARE=$cache/root bash "$(dirname "${BASH_SOURCE[0]}")/fresh.sh" bash -o pipefail -ec '
    printf "#!/bin/sh\nexit 101\n" > /usr/sbin/policy-rc.d
    chmod +x /usr/sbin/policy-rc.d
    apt-get update
    DEBIAN_FRONTEND=noninteractive apt-get install -y --no-install-recommends "$@"
    rm /usr/sbin/policy-rc.d
    tar --create --one-file-system --directory / --exclude "./root/*" --exclude "./var/cache/apt/*" . |
      tar --extract --directory /mnt' bash "${packages[@]}" \
    > "$cache/log" 2>&1 || { tail -n 5 "$cache/log" >&2; die "could not build the image; see $cache/log"; }
  echo "$wanted" > "$cache/ready"
fi
echo "$cache/root"
