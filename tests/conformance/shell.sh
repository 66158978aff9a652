# What the commands of a scenario can use. They run on the manager, in an empty directory.
#
#   $MANAGER $WORKER1 $MANAGER2 ...       host names; the output shows these words instead
#   $MANAGER_IP $WORKER1_IP ...           their addresses, likewise
#   $WORK                                 the directory, likewise
#
# Every engine has the image "busybox". "busybox NAME" runs a program that has no link in it.

# The docker command on the other hosts.
docker_of() { local socket=$1_SOCKET; DOCKER_HOST=${!socket:?needs more @hosts} docker "${@:2}"; }
worker1() { docker_of WORKER1 "$@"; }
worker2() { docker_of WORKER2 "$@"; }
worker3() { docker_of WORKER3 "$@"; }
manager2() { docker_of MANAGER2 "$@"; }
manager3() { docker_of MANAGER3 "$@"; }

# quiet COMMAND...: print its output only if it fails.
quiet() {
  local output
  output=$("$@" 2>&1) || { local code=$?; echo "$output"; return $code; }
}

# fails TEXT COMMAND...: print whether it was refused. Overswarm's error must contain the text, and Docker's need not.
fails() {
  local output
  if output=$("${@:2}" 2>&1); then echo accepted
  elif [[ $REFERENCE || $output == *"$1"* ]]; then echo refused
  else echo "$output"; fi
}

# by_engine OLD NEW: print NEW from Docker 29 on, and otherwise OLD. This is for what the engine itself has changed.
by_engine() {
  [[ $(dockerd --version) =~ [0-9]+ ]]
  if ((BASH_REMATCH[0] < 29)); then echo "$1"; else echo "$2"; fi
}

# eventually COMMAND...: repeat it until it succeeds, and print its last output.
eventually() {
  local output deadline=$((SECONDS + PATIENCE)) tenths=1
  until output=$("$@" 2>&1); do
    ((SECONDS < deadline)) || { echo "gave up: $output"; return 1; }
    sleep "0.$((tenths < 8 ? ++tenths : tenths))"
  done
  echo "$output"
}

# await TEXT COMMAND...: repeat it until it prints exactly this text.
await() { quiet eventually prints "$@"; }
prints() {
  local output
  output=$("${@:2}" 2>&1)
  [[ $output == "$1" ]] || { echo "$output"; return 1; }
}

# shows TEXT COMMAND...: the same, and print the text.
shows() { await "$@" && echo "$1"; }

# with_mesh COMMAND...: run a command that uses virtual addresses or the routing mesh, for which Docker needs IPVS.
with_mesh() {
  if [[ $REFERENCE && ! -e /proc/net/ip_vs ]]; then echo "not recorded: the kernel has no IPVS"; else "$@"; fi
}

# create NAME [OPTION...] IMAGE [COMMAND...], update NAME OPTION...: without waiting, and without a registry.
create() { quiet docker service create --detach --no-resolve-image --stop-grace-period 1s --name "$@"; }
update() { quiet docker service update --detach --no-resolve-image "${@:2}" "$1"; }

# running SERVICE [COUNT]: wait until exactly so many of its tasks run; the default is 1.
running() { await "${2:-1}" count_running "$1"; }
count_running() { docker service ps --filter desired-state=running --format '{{.CurrentState}}' "$1" | grep -c ^Running; }

# container SERVICE: the id of its newest container on this host. inside SERVICE COMMAND...: run a command there.
container() { docker ps --quiet --filter "label=com.docker.swarm.service.name=$1" --filter ancestor=busybox | head -1; }
inside() { docker exec "$(container "$1")" "${@:2}"; }

# inspect SERVICE PATH...: parts of the engine's description of that container.
inspect() { api GET "/containers/$(container "$1")/json" | pick "${@:2}"; }

# tasks SERVICE [FORMAT]: its tasks, sorted; the default shows their states without times.
tasks() {
  docker service ps --no-trunc --format "${2:-"{{.Name}} {{.DesiredState}} {{index (split .CurrentState \" \") 0}}"}" "$1" |
    sed 's/^ *\\_ //' | sort
}

# api METHOD PATH [JSON]: call the Engine API; print the body, or the status and message of an error.
# The version is $API, or 1.51.
api() { "$PYTHON" -IS "$SUITE/tools.py" api "$@"; }

# wire STEP...: a raw HTTP exchange on one connection; see wire.py.
wire() { PATIENCE=$PATIENCE "$PYTHON" -IS "$SUITE/wire.py" "$@"; }

# pick PATH...: print these parts of the JSON on standard input, such as 0.Spec.Mode; null and empty parts are left out.
pick() { "$PYTHON" -IS "$SUITE/tools.py" pick "$@"; }

# spec SERVICE PATH...: parts of a service's spec.
spec() { api GET "/services/$1" | "$PYTHON" -IS "$SUITE/tools.py" pick --below Spec "${@:2}"; }

# put PATH: update an object, such as /swarm, with the spec on standard input.
put() { "$PYTHON" -IS "$SUITE/tools.py" put "$@"; }

# resend PATH: update an object with the spec that it has, and print which of its parts have changed.
resend() { "$PYTHON" -IS "$SUITE/tools.py" resend "$@"; }

# numbers SPEC: the paths of all numbers and durations in a ServiceSpec or ClusterSpec.
numbers() { "$PYTHON" "$SUITE/numeric_fields.py" "$@"; }

# vary zero|absent PATH...: the JSON on standard input, with these numbers changed.
vary() { "$PYTHON" -IS "$SUITE/tools.py" vary "$@"; }

# sweep service|swarm PATH...: send the spec on standard input with each number as given, zero and absent, and print what
# comes back; after "or", what comes back with insertDefaults.
sweep() { "$PYTHON" -IS "$SUITE/tools.py" sweep "$@"; }
