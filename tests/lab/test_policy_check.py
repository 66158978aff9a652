"""Mistakes in a stack's policy reach its owner, through ``docker``, ``swarm`` and the web page."""

from __future__ import annotations

import asyncio
import json

import pytest
from support.lab.labs import clean_lab
from support.waiting import eventually

from swarmctl.ui.source import Source

pytestmark = [pytest.mark.lab, pytest.mark.interop, pytest.mark.long]

STACK = """
version: "3.8"
services:
  api:
    image: none
    networks: [back]
    configs: [text]
    deploy: {{replicas: 0, labels: ["{label}=${{UNSET:-none}}"]}}
  db:
    image: none
    networks: [back]
    deploy: {{replicas: 0, labels: {{overswarm.allow: 5432 from {client}}}}}
networks:
  back: {{labels: {{overswarm.policy: {mode}}}}}
configs:
  text: {{file: /etc/passwd}}
"""
DEPLOY = ("stack", "deploy", "--resolve-image", "never", "-c", "-")
TYPO = "'apj' in the rules of shop_db matches no service"


def stack(label="overswarm.outbound", client="api", mode="enforce"):
    return STACK.format(label=label, client=client, mode=mode)


async def problems_on_the_page(lab):
    source = Source(lab.state.run_dir("m1") / "swarm.sock")
    collecting = asyncio.create_task(source.run())
    try:
        async with asyncio.timeout(60):
            return (await source.next({}, 60))["problems"]
    finally:
        collecting.cancel()
        await asyncio.gather(collecting, return_exceptions=True)


def test_mistakes_are_found_before_during_and_after_a_deployment():
    with clean_lab("check") as lab:
        lab.up(workers=0)

        def run(*words, stdin=None):
            return lab.run("m1", *words, stdin=stdin)

        def check(*words, stdin=None):
            done = run("swarm", "policy", "check", "--format", "json", *words, stdin=stdin)
            assert done.stdout, done.stderr
            return done.returncode, [
                each["Fault"] for each in json.loads(done.stdout)[0]["Findings"]
            ]

        wrong = stack("overswam.outbound", "apj", "audit")
        faults = ["ignored-label", "audit-mode", "unmatched-client"]
        assert check("-c", "-", "shop", stdin=stack()) == (0, [])
        assert check("-c", "-", "shop", stdin=wrong) == (1, faults)
        misspelt = stack().replace("/etc/passwd", "/etc/passwd, labels: [overswam.updatable=yes]")
        assert check("-c", "-", "shop", stdin=misspelt) == (1, ["ignored-label"])
        assert run("swarm", "service", "ls", "-q").stdout == ""

        deployed = run("docker", *DEPLOY, "shop", stdin=wrong)
        assert deployed.returncode == 1
        assert "did you mean overswarm.outbound?" in deployed.stderr
        deployed = run("swarm", *DEPLOY, "shop", stdin=stack(client="apj", mode="audit"))
        assert (deployed.returncode, TYPO in deployed.stderr) == (0, True), deployed.stderr
        assert check() == check("shop") == (1, faults[1:])
        assert TYPO in run("docker", "stack", "ps", "shop").stderr
        assert TYPO in str(asyncio.run(problems_on_the_page(lab)))
        assert TYPO in run("swarm", "doctor").stdout

        deployed = run("swarm", *DEPLOY, "shop", stdin=stack())
        assert "the file says enforce, but network shop_back stays in audit" in deployed.stderr
        assert deployed.stderr.count("the rules of shop_db refuse nothing") == 1
        assert (check(), check("--strict")) == ((0, ["audit-mode"]), (1, ["audit-mode"]))
        run("swarm", "network", "update", "--policy", "enforce", "shop_back")
        assert check("--strict") == (0, [])

        # A command's restriction survives a deployment, and the file's goes with its line.
        run("swarm", "service", "update", "-d", "--outbound-add", "none", "shop_db")
        run("docker", "service", "scale", "-d", "shop_db=0")
        deployed = run("docker", *DEPLOY, "shop", stdin=stack("team"))
        assert "--label-rm=overswarm.outbound shop_db" in deployed.stderr
        form = '{{index .Spec.Labels "overswarm.outbound"}};'
        limits = run("docker", "service", "inspect", "-f", form, "shop_api", "shop_db")
        assert limits.stdout.split() == [";", "none;"]

        # The node has no engine, so a task of a stack file would have an error of its own.
        labels = ("-l", "com.docker.stack.namespace=blog", "-l", "overswarm.allow=80 from apj")
        create = ("swarm", "service", "create", "--name", "blog_web", "--network", "shop_back")
        run(*create, *labels, "sleep", "999").check_returncode()
        errors = ("docker", "stack", "ps", "--no-trunc", "--format", "{{.Error}}", "blog")
        warning = "policy warning: 'apj' in the rules of blog_web"
        eventually(lambda: run(*errors).stdout, lambda text: warning in text)
        assert "policy" not in run("docker", "service", "ps", "blog_web").stdout
