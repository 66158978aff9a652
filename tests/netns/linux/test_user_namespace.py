"""The data plane as root of a user namespace, and the messages about what is forbidden there."""

import json
import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = [pytest.mark.netns, pytest.mark.long]

ROOTLESS = ("unshare", "--map-root-user", "--mount")
CONTAINER = (*ROOTLESS, "--net")

LARGE_CHANGE = """
from swarm.linux.nftables import Nftables
marks = ", ".join(map(str, range(20_000)))  # 320 kB; the default send buffer has 213 kB
with Nftables() as nft:
    nft.run("table ip t { set s { type mark; elements = { %s }; }; }" % marks)
    print(len(nft.query("list set ip t s")[0]["set"]["elem"]))
"""


def python(prefix, *arguments):
    command = [*prefix, sys.executable, *arguments]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def after(script):
    return (*CONTAINER, "sh", "-ec", f'{script}; exec "$@"', "sh")


def missing_features(prefix):
    features = json.loads(python(prefix, "-m", "agent.diagnostics.kernel"))
    return [feature for feature in features if feature["error"] and not feature["optional"]]


def test_all_required_features_work():
    assert missing_features(CONTAINER) == []


@pytest.mark.parametrize(
    ("prefix", "cause"),
    [
        (ROOTLESS, "user namespace"),
        (after("mount -o rbind,ro /proc/sys /proc/sys"), "Read-only file system"),
        (after("echo 0 > /proc/sys/user/max_net_namespaces"), "user.max_net_namespaces"),
        (("unshare", "--net", "setpriv", "--bounding-set=-sys_admin"), "CAP_SYS_ADMIN"),
    ],
)
def test_a_restriction_is_reported_once_with_its_cause(prefix, cause):
    (feature,) = missing_features(prefix)
    assert cause in feature["error"]
    assert "CONFIG_" not in feature["error"]


def test_a_transaction_may_exceed_the_default_send_buffer():
    assert python(CONTAINER, "-c", LARGE_CHANGE) == "20000\n"


def test_published_ports_work():
    tests = Path(__file__).parents[1] / "ports"
    prefix = after("mount -t tmpfs none /run; ip link set lo up")
    python(prefix, "-m", "pytest", "-q", tests / "test_mesh_host.py", "-k", "replies_of_any_size")
