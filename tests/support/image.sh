#!/usr/bin/env bash
# image.sh: build the container image and use it on a bare system, for use in deploy/testing/fresh.sh.
set -euo pipefail
say() { printf '==> %s\n' "$*"; }
die() { printf 'error: %s\n' "$*" >&2; docker logs --tail 20 overswarm >&2 || tail /tmp/dockerd.log >&2; exit 1; }

# The base of the image is this system, without pip's settings and private CAs: as for any user of a mirror, they
# must reach the build as secrets.
tar --create --one-file-system --directory / --exclude './etc/ssl/certs/*' --exclude './etc/pip.conf' \
  --exclude './etc/xdg/pip' --exclude './root/*' --exclude './var/cache/apt/*' . > /tmp/base.tar
bash deploy/packages.sh engine
apt-get install -y -qq --no-install-recommends iproute2 >/dev/null

# "docker run --privileged" asks for all capabilities, and fails where one is missing.
flags=()
if ! ((0x$(sed -n 's/^CapBnd:\s*//p' /proc/self/status) >> 24 & 1)); then
  cat > /usr/local/bin/available-runc <<'END'
#!/bin/sh
for path; do
  for file in "$path" "$path/config.json"; do
    [ ! -f "$file" ] || sed -i 's/"CAP_SYS_RESOURCE",//g' "$file"
  done
done
exec runc "$@"
END
  chmod +x /usr/local/bin/available-runc
  flags=(--add-runtime available=/usr/local/bin/available-runc --default-runtime available)
fi

start_engine() { # COMMAND...: dockerd, or what starts it
  "$@" "${flags[@]}" > /tmp/dockerd.log 2>&1 &
  engine=$!
  for _ in $(seq 600); do
    ! docker version >/dev/null 2>&1 || return 0
    sleep 0.1  # nothing tells when it answers
  done
  die "the engine does not answer"
}

say "building the image"
start_engine dockerd --bridge none --iptables=false --ip-forward=false
docker import /tmp/base.tar base >/dev/null
rm /tmp/base.tar
arguments="--quiet --network host --build-arg BASE=base --secret id=ca.crt,src=/etc/ssl/certs/ca-certificates.crt"
[ ! -e /etc/pip.conf ] || arguments+=" --secret id=pip.conf,src=/etc/pip.conf"
make --silent image IMAGE_ARGS="$arguments"
kill "$engine"
wait "$engine" || true
say "built in $SECONDS s"

# Without a way to this machine's network.
mount --make-shared /run  # as systemd does
start_engine unshare --net dockerd
host() { nsenter --net --target "$engine" "$@"; }
host ip link add uplink type veth peer name other
host ip addr add 192.0.2.10/24 dev uplink
host ip link set uplink up
eval "$(sed -n '/^docker run .* --name overswarm/,/[^\\]$/p' docs/start/install.md)" >/dev/null
swarm() { docker exec overswarm swarm "$@"; }
await_daemon() {
  for _ in $(seq 300); do
    ! swarm info >/dev/null 2>&1 || return 0
    sleep 0.1  # nothing tells when it answers
  done
  die "the daemon does not answer"
}
await_daemon
swarm init --advertise-addr 192.0.2.10 >/dev/null || die "swarm init has failed"
swarm network create --attachable blue >/dev/null
for name in one two; do
  docker run --detach --name $name --network blue base sleep 600 >/dev/null || die "no container on the network"
done
address=$(docker exec one getent ahostsv4 two | cut -d ' ' -f 1 | head -n 1)

say "restarting the container"
nsenter --net --target "$(docker inspect --format '{{.State.Pid}}' one)" ping -i 0.05 -q "$address" > /tmp/ping.log & ping=$!
docker restart overswarm >/dev/null
await_daemon
swarm process run --rm --network blue -- getent hosts two >/dev/null || die "a new container does not find an old one"
kill -INT "$ping"
wait "$ping" || true
grep -q ' 0% packet loss' /tmp/ping.log || die "the restart has interrupted traffic: $(cat /tmp/ping.log)"
docker rm --force one two overswarm >/dev/null
say "passed"
