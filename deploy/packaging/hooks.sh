# What every kind of package does when it is installed or removed. deploy/package.sh puts this before each of their scripts.
# RPM would expand a percent sign, so there is none.

has_systemd() { [ -d /run/systemd/system ]; }

# Its members may use the daemon.
create_group() { getent group swarm >/dev/null || groupadd --system swarm; }

create_config_directory() { [ -d /etc/swarm ] || mkdir -m 755 /etc/swarm; }

daemon_runs() {
  case $(systemctl show --property ActiveState --value swarm.service) in
    active | activating) return 0 ;;
    *) return 1 ;;
  esac
}

# Ends the script if this release cannot take over from the installed one (agent/upgrade_check.py, which deploy/package.sh puts
# into upgrade_check). Only a refusal does that, so that a damaged installation can be repaired.
check_upgrade() {
  [ -x /usr/lib/overswarm/bin/python3 ] || return 0
  upgrade_check /usr/lib/overswarm/bin/python3 || [ $? != 78 ] || exit 1
}

start_for_the_first_time() {
  systemctl --quiet enable swarm.socket swarm.service
  if has_systemd; then systemctl start swarm.socket swarm.service; fi
}

# Containers and their traffic continue.
restart_if_running() {
  has_systemd || return 0
  systemctl daemon-reload
  if daemon_runs; then systemctl restart swarm.service; fi
}

# Removal takes containers and networks along, because nothing could manage them afterwards. Only the daemon knows them.
remove_containers() {
  systemctl start swarm.service || true  # it returns when the daemon is ready
  systemctl kill --kill-who=main --signal=QUIT swarm.service || true
}

stop_and_disable() {
  if has_systemd; then
    remove_containers
    systemctl stop swarm.service swarm.socket
  fi
  systemctl --quiet disable swarm.socket swarm.service
}

# The timeouts that the daemon has raised (agent/dataplane/kernel/original_sysctls.py), unless they have been changed since.
restore_sysctls() { # RUN_DIR
  for file in "$1"/original-sysctls/nf_*; do
    if [ -f "$file" ] && read -r name original raised < "$file" && grep -qsx "$raised" "/proc/sys/$name"; then
      echo "$original" > "/proc/sys/$name" || true
    fi
  done
}

# Keeps this node's identity and, on managers, the state of the cluster.
remove_leftovers() {
  # What the daemon wrote for Podman and other runtimes (agent/engines/cni/files.py), if it could not do this itself.
  rm -f /usr/lib/cni/overswarm /usr/libexec/cni/overswarm /opt/cni/bin/overswarm /usr/lib/netavark/overswarm \
    /etc/cni/net.d/zz-overswarm-*.conflist /opt/cni/config/zz-overswarm-*.conflist \
    /etc/containers/containers.conf.d/zz-overswarm.conf
  for file in /etc/containers/networks/*.json; do
    ! grep -qs '"overswarm.network"' "$file" || rm -f "$file"
  done
  # Docker's socket (agent/api/redirect.py), likewise.
  if [ "$(readlink /run/docker.sock)" = swarm/docker.sock ]; then mv -f /run/docker-engine.sock /run/docker.sock || true; fi
  restore_sysctls /run/swarm
  # Network namespaces of containers are kept as mounts.
  cut -d ' ' -f 2 /proc/mounts | grep '^/run/swarm/' | sort -r | xargs -r umount --lazy || true
  rm -rf /run/swarm /dev/shm/run-swarm /run/docker/plugins/overswarm.sock
  rm -rf /usr/lib/overswarm  # Python may have compiled modules again
  rmdir /run/docker/plugins /run/docker /etc/swarm 2>/dev/null || true
  if has_systemd; then systemctl daemon-reload; fi
}

