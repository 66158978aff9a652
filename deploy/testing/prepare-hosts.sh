#!/usr/bin/env bash
# Prepares a root file system with systemd and Docker for tests/hosts, and prints its directory.
# It is the bare system of fresh.sh with more packages, and is cached outside the checkout.
#
# The hosts have no route to the internet, so the image includes what the tests install later:
#   /opt/tools/*.deb          programs for the tests of the packages
#   /opt/repository           an apt repository with Docker, firewalls and network managers
#   /opt/upgrade/apt.conf     with it, apt upgrades a host to the next Debian release
set -euo pipefail
# Includes everything that the packages of this and earlier releases depend on.
packages=(systemd systemd-sysv dbus docker.io iptables nftables busybox-static curl procps
  python3 conmon crun iproute2 libbpf1 libnftables1 tini
  openssh-server sudo python3-apt ufw)
tools='rpm zsh fish man-db'
repository='docker.io firewalld fail2ban iptables-persistent network-manager systemd-resolved
  wireguard-go wireguard-tools'
next=trixie

die() { printf 'error: %s\n' "$*" >&2; exit 1; }

[ "$(id -u)" = 0 ] || die "building the image needs root"
# shellcheck source=/dev/null
. /etc/os-release
wanted="$VERSION_CODENAME ${packages[*]} $tools $repository $next"
digest=$(sha256sum <<< "$wanted")
cache=${OVERSWARM_HOSTS_CACHE:-${XDG_CACHE_HOME:-$HOME/.cache}/overswarm/hosts-${digest::12}}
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
    tools=$1 repository=$2 next=$3
    shift 3
    export DEBIAN_FRONTEND=noninteractive
    apt-get update
    apt-get install -y --no-install-recommends --purge --autoremove "$@" git- make- perl-  # less to upgrade
    rm /usr/sbin/policy-rc.d
    systemctl disable ssh

    mkdir -p /opt/repository/partial
    apt-get install -y --no-install-recommends --download-only --reinstall \
      -o Dir::Cache::Archives=/opt/repository $repository
    for deb in /opt/repository/*.deb; do
      dpkg-deb --field "$deb"
      printf "Filename: ./%s\nSize: %s\nSHA256: %.64s\n\n" \
        "${deb##*/}" "$(stat -c %s "$deb")" "$(sha256sum < "$deb")"
    done > /opt/repository/Packages

    mkdir -p /opt/tools/partial /opt/upgrade/{lists,archives}/partial
    apt-get install -y --no-install-recommends --download-only -o Dir::Cache::Archives=/opt/tools $tools
    mirror=$(apt-get indextargets --format "\$(SITE)" "Codename: $(. /etc/os-release; echo $VERSION_CODENAME)" | sed -n 1p)
    echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $next main" > /opt/upgrade/sources.list
    printf "%s \"%s\";\n" Dir::Etc::SourceList /opt/upgrade/sources.list Dir::Etc::SourceParts - Dir::Cache /opt/upgrade \
      Dir::Cache::pkgcache pkgcache.bin Dir::Cache::srcpkgcache srcpkgcache.bin Dir::State::Lists /opt/upgrade/lists \
      Acquire::Languages none APT::Install-Recommends false > /opt/upgrade/apt.conf
    apt-get -c /opt/upgrade/apt.conf update --error-on=any
    apt-get -c /opt/upgrade/apt.conf dist-upgrade -y --download-only docker-cli

    tar --create --one-file-system --directory / --exclude "./root/*" --exclude "./var/cache/apt/*" \
      --exclude "./var/lib/apt/lists/*_*" . |
      tar --extract --directory /mnt' bash "$tools" "$repository" "$next" "${packages[@]}" \
    > "$cache/log" 2>&1 || { tail -n 5 "$cache/log" >&2; die "could not build the image; see $cache/log"; }
  echo "$wanted" > "$cache/ready"
fi
echo "$cache/root"
