# The faults that a scenario can cause. HOST is $WORKER1 or $WORKER2; the scenario itself runs on $MANAGER.

# block HOST [MATCH...]: the switch drops the packets from and to a host, or only those that match, such as "udp dport 4789".
block() {
  outside nft "table bridge scenario { chain forward { type filter hook forward priority -200;
    iifname h-$1 ${*:2} drop; oifname h-$1 ${*:2} drop; }; }"
}

# unblock: end all of these faults.
unblock() { outside nft delete table bridge scenario; }

# host ACTION HOST [WORD...]: act on a host or its daemons. The actions are the public methods in machines.py, such as power_off.
host() {
  local answer
  echo "$*" >&"$CONTROL"
  read -r answer <&"$CONTROL"
  [[ $answer == done ]] || { echo "not run: $answer"; return 1; }
}

# outside COMMAND...: run it on the hosts' network, but on none of them. on HOST COMMAND...: run it in a host's network namespace.
outside() { nsenter --net="$OUTSIDE" "$@"; }
on() { nsenter --net="${OUTSIDE%-*}-$1" "${@:2}"; }

# node_is STATUS HOST, node_left HOST: wait until the managers report this status, or any other than Ready.
node_status() { docker node ls --filter "name=$1" --format '{{.Status}}'; }
node_is() { await "$1" node_status "$2"; }
node_left() { quiet eventually has_left "$1"; }
has_left() { node_status "$1" | grep -x 'Down\|Disconnected'; }
