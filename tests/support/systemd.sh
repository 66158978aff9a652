#!/usr/bin/env bash
# systemd.sh COMMAND...: run a command on a system of its own, for use in deploy/fresh.sh after systemd is installed.
#
# The system has no network but a loopback interface, so that a daemon in it does not change this machine's.
set -euo pipefail

cgroup=/sys/fs/cgroup
[ -e $cgroup/cgroup.procs ] || cgroup=$cgroup/unified  # the host uses version 1, too
cgroup=$cgroup/$(mktemp -u overswarm-test-XXXXXX)
mkdir "$cgroup"
init=
systemd=
cleanup() {
  [ -z "$systemd" ] || kill -KILL "$systemd" || true  # its processes end with it
  wait
  find "$cgroup" -depth -type d -exec rmdir {} +
}
trap cleanup EXIT

unshare --mount --pid --net --ipc --uts --fork --kill-child --mount-proc bash -euc '
  echo 0 > "$1/cgroup.procs"
  exec unshare --cgroup bash -euc "
    mount -t sysfs sysfs /sys  # of the new network namespace
    mount -t cgroup2 cgroup /sys/fs/cgroup
    mount -t tmpfs shm /dev/shm
    exec env -i container=overswarm PATH=/usr/sbin:/usr/bin:/sbin:/bin /lib/systemd/systemd >/dev/null 2>&1"
' systemd "$cgroup" &
init=$!

inside() { nsenter --all --target "$systemd" "$@"; }
for _ in $(seq 100); do  # nothing tells those outside when systemd answers
  read -r systemd < "/proc/$init/task/$init/children" || true
  [ -z "$systemd" ] || ! inside test -S /run/systemd/private || break
  sleep 0.1
done
inside systemctl is-system-running --wait >/dev/null || inside systemctl list-units --failed --no-legend
inside "$@"
