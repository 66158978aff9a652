#!/usr/bin/env bash
# package.sh FILE: the life of the Debian package on a bare system with systemd, for use in deploy/fresh.sh.
set -euo pipefail
say() { printf '==> %s\n' "$*"; }
die() { printf 'error: %s\n' "$*" >&2; [ ! -d /run/systemd/system ] || journalctl --no-pager -n 40 -u swarm >&2; exit 1; }
export DEBIAN_FRONTEND=noninteractive
package=$1

if [ ! -d /run/systemd/system ]; then
  apt-get update -qq
  echo 'man-db man-db/auto-update boolean false' | debconf-set-selections  # man needs no index
  apt-get install -y -qq --no-install-recommends systemd systemd-sysv dbus iputils-ping zsh fish man-db nftables \
    iproute2 >/dev/null
  # The system inside has no network.
  apt-get install -y -qq --no-install-recommends --download-only "$package" >/dev/null
  bash tests/support/systemd.sh bash "$PWD/tests/support/package.sh" "$package"
  exit
fi

install() { apt-get install -y -qq --no-install-recommends "$1" >/dev/null; }
require_running() {
  for unit in swarm.service swarm.socket; do
    systemctl is-active --quiet $unit || die "$unit does not run"
    systemctl is-enabled --quiet $unit || die "$unit is disabled"
  done
}
# What is on this system, but for what apt, dpkg and systemd write about themselves.
inventory() {
  find / -xdev \( -path /proc -o -path /sys -o -path /tmp -o -path /root -o -path /var/cache -o -path /var/log \
    -o -path /var/lib/apt -o -path /var/lib/dpkg -o -path /var/lib/systemd \) -prune -o -print | sort
  find /run /dev/shm -path /run/systemd -prune -o -print | sort
  find /sys/class/net -type l | sort
  nft list ruleset
  getent group | cut -d: -f1
  ps -eo comm= | grep -E 'conmon|sleep|swarm|python' || true
}
inventory > /tmp/before

say "installing"
install "$package"
require_running
systemd-analyze verify swarm.service swarm.socket || die "the units have mistakes"
ip link add uplink type veth peer name other
ip addr add 192.0.2.1/24 dev uplink
ip link set uplink up
swarm init --advertise-addr 192.0.2.1 >/dev/null  # the daemon answers when its installation ends
swarm network create --attachable blue >/dev/null
swarm run -d --name a --network blue -- sleep 600 >/dev/null
swarm run -d --name b --network blue -- sleep 600 >/dev/null

say "reading the manual, completing commands"
man -P cat swarm-init | grep -q 'Initialize a swarm' || die "there is no manual"
[ "$(bash -ic '. /usr/share/bash-completion/completions/swarm; COMP_WORDS=(swarm netw); COMP_CWORD=1
  $(complete -p swarm | sed "s/.*-F \([^ ]*\).*/\1/") swarm; echo ${COMPREPLY[*]}' 2>/dev/null)" = network ] \
  || die "bash does not complete commands"
zsh -c 'autoload -U compinit; compinit -u; [ -n "$_comps[swarm]" ]' || die "zsh does not complete commands"
fish -c "complete --do-complete 'swarm netw'" | grep -q ^network || die "fish does not complete commands"

say "upgrading"
dpkg-deb --raw-extract "$package" /tmp/next
sed -i 's/^Version: .*/&+next/' /tmp/next/DEBIAN/control
dpkg-deb -Znone --build /tmp/next /tmp/next.deb >/dev/null
address=$(swarm exec a -- getent ahostsv4 b | cut -d' ' -f1 | head -n 1)
nsenter --net="$(find /run/swarm/container-netns -type f | head -n 1)" ping -i 0.05 -q "$address" > /tmp/ping.log & ping=$!
before=$(systemctl show --property MainPID swarm.service)
install /tmp/next.deb
[ "$before" != "$(systemctl show --property MainPID swarm.service)" ] || die "the old version still runs"
require_running
[ "$(swarm ps --quiet | wc -l)" = 2 ] || die "containers have ended"
kill -INT "$ping"
wait "$ping" || true
grep -q ' 0% packet loss' /tmp/ping.log || die "the upgrade has interrupted traffic: $(cat /tmp/ping.log)"

say "removing and installing again"
node=$(swarm info --format '{{.NodeID}}')
apt-get remove -y -qq overswarm >/dev/null
! pgrep -x 'conmon|sleep' || die "containers still run"
[ "$(find /sys/class/net -type l | wc -l)" = 3 ] || die "interfaces are left: $(ls /sys/class/net)"
install "$package"
require_running
[ "$(swarm info --format '{{.NodeID}}')" = "$node" ] || die "the node has lost its identity"
swarm run -d --name a --network blue -- sleep 600 >/dev/null

say "purging"
apt-get purge -y -qq overswarm >/dev/null
ip link delete uplink
apt-get autoremove --purge -y -qq >/dev/null
inventory > /tmp/after
diff /tmp/before /tmp/after || die "not everything is gone"
say "passed"
