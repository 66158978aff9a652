"""The example application survives the loss of its only manager's state, with autolock."""

import json
import re
import shutil
from pathlib import Path

import pytest
from hosts.test_example import COMPOSE_PLUGIN, USE_LAB_IMAGES
from support.application import images
from support.application.registry import ADDRESS, Registry
from support.hosts.systemd_hosts import boot, booted_hosts, shut_down
from support.manual import example

pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.release,
    pytest.mark.timeout(1500),
]

INSTALL = "cat > new.deb; dpkg --force-unsafe-io -i new.deb"
SITE = f"""
services:
  pinned: &base
    image: {ADDRESS}/public/python:3.13-alpine
    command: [python3, -m, http.server, -d, /www]
    stop_grace_period: 1s
    volumes: ["./www:/www:ro"]
    ports: ["8001:8000"]
  own: {{<<: *base, volumes: [], ports: [],
    deploy: {{placement: {{constraints: [node.id == $ID]}}}}}}
"""


@pytest.fixture
def host(host_image, tmp_path):
    with (
        booted_hosts("rest", ("m1",), host_image, tmp_path) as (host,),
        Registry(host._lab, public=True) as registry,
    ):
        registry.publish("public/traefik:v3.7", images.traefik())
        registry.publish("public/postgres:17-alpine", images.postgres())
        registry.publish("public/python:3.13-alpine", images.python())
        settings = json.dumps({"insecure-registries": [ADDRESS]}).encode()
        host.run("cat > /etc/docker/daemon.json; systemctl reload docker", settings)
        compose = Path(shutil.which("docker-compose")).read_bytes()
        host.run(f"cat > compose; install -D compose {COMPOSE_PLUGIN}", compose)
        yield host


@pytest.mark.parametrize("deployer", ["package", "last_package"])
def test_the_projects_serve_their_data_after_a_restore_and_a_reboot(
    host, package, deployer, request
):
    def assert_serves():
        host.until(f"curl -sm5 http://{host.address}/orders", "4711")
        host.until(f"curl -sm5 http://{host.address}:8001/", "welcome")

    host.run(INSTALL, request.getfixturevalue(deployer).read_bytes())
    host.run(f"swarm init --autolock --advertise-addr {host.address}; swarm unlock-key -q > key")
    assert "swarm unlock" in host.run("swarm docker-socket on")
    host.run("swarm unlock < key; swarm node wait")
    old = host.run("swarm node ls -q").strip()
    host.run(f"cp -r /usr/share/doc/overswarm/deploy/examples/shop .; cd shop; {USE_LAB_IMAGES}")
    host.run("openssl rand -hex 32 | swarm secret create shop_db_password -")
    host.run("cd shop; swarm deploy", seconds=700)
    host.run(
        "mkdir -p site/www; cd site; echo welcome > www/index.html; cat > compose.yaml",
        SITE.encode(),
    )
    host.run(f"cd site; ID={old} swarm deploy", seconds=300)
    host.until(f"curl -fsX PUT http://{host.address}/orders/4711")
    host.run(example("backup"))

    host.run("swarm leave --force; systemctl stop swarm.socket swarm; rm -r /var/lib/swarm")
    host.run(f"mv site/www aside; {INSTALL}; systemctl start swarm", package.read_bytes())
    output = host.run(re.sub(r"\d+-\d+-\d+", "*", example("restore")))
    replace = example("replace-node").replace("LOST_ID", old)
    assert replace.splitlines()[0] in output
    assert "0/1" in host.run("swarm service ls -f name=site_pinned")
    host.until("swarm service ps --no-trunc site_pinned", f"swarm node replace {old}")
    assert "data in /root/site/www, so nothing was moved" in host.attempt(replace).stdout
    assert "site_own cannot run on m1" in host.run(f"mv aside site/www; {replace}")
    host.run("cd shop; swarm deploy", seconds=700)
    assert_serves()
    assert f"node.id == {old}" in host.run("swarm service inspect site_own")

    shut_down(host)
    boot(host)
    host.run("swarm unlock < key")
    assert_serves()
