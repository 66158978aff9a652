"""A ``daemon.toml`` with every key of release 0.2.0 stays valid."""

import tomllib

from agent import config

FILE = """
state-dir = "/srv/swarm"
run-dir = "/run/other"
socket-group = "root"
hostname = "node-1"
engine = "/run/podman/podman.sock"
replace-docker-socket = true
api-addr = "127.0.0.1:2376"
api-name = ["swarm.example.com"]
metrics-addr = "127.0.0.1:9323"
share = ["/usr/share"]
outbound-pool = "100.100.0.0/20"
outbound-pool6 = "fd00:1::/64"
fast-path = false
log-level = "debug"
gossip-timing = "local"
"""


def test_every_key_is_read(tmp_path):
    (tmp_path / "daemon.toml").write_text(FILE)
    options = config.load(config.parse_flags(["--config", str(tmp_path / "daemon.toml")]))
    defaults = config.Options()
    for key in tomllib.loads(FILE):
        name = key.replace("-", "_")
        assert getattr(options, name) != getattr(defaults, name), key
