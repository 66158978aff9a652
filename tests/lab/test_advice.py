"""Causes each problem for which a finding has a command, runs that command, and sees the cure.

``swarm doctor`` and the web page must agree on the command.
"""

import asyncio
import json
import shlex
import threading

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab
from support.waiting import eventually

from swarmctl.ui import source

pytestmark = [pytest.mark.lab, pytest.mark.long, pytest.mark.release]

JOB = "--mode replicated-job --restart-condition none --schedule '0 0 29 2 *'"


class Operator:
    """Works on m1, with the web page open."""

    def __init__(self, lab):
        self.lab = lab
        self.page = {"findings": [], "services": {}}
        self.is_watching = True

    async def watch(self):
        page = source.Source(self.lab.state.run_dir("m1") / "swarm.sock")
        async with asyncio.TaskGroup() as group:
            collecting = group.create_task(page.run())
            while self.is_watching:
                self.page = await page.next(self.page, 0.5)
            collecting.cancel()

    def swarm(self, line, host="m1"):
        return Cluster(self.lab).swarm(host, *shlex.split(line))

    def doctor(self):
        report = self.lab.run("m1", "swarm", "doctor", "--format=json")
        assert report.stdout, report.stderr
        return json.loads(report.stdout)[0]["Checks"]

    def findings(self, text):
        return [
            finding
            for finding in self.page["findings"]
            if text.lower() in f"{finding['title']}: {finding.get('effect')}".lower()
        ]

    def finding(self, text):
        return eventually(lambda: self.findings(text), bool)[0]

    def follow(self, *texts, directory="/"):
        """Run the commands of the findings with these texts, as printed, and see them go."""
        commands = [self.finding(text)["command"] for text in texts]
        printed = {check.get("Command"): check.get("Fix") for check in self.doctor()}
        for command in commands:
            assert command in printed[command]
            result = self.lab.run("m1", "sh", "-c", f"cd {directory} && {command}")
            assert result.returncode == 0, (command, result.stderr)
        eventually(lambda: [finding for text in texts for finding in self.findings(text)], [])

    def service(self, name):
        return next((it for it in self.page["services"].values() if it["name"] == name), {})

    def await_running(self, name):
        eventually(lambda: self.service(name).get("running"), 1)


@pytest.fixture(scope="module")
def operator():
    with clean_lab("cure") as lab, pytest.MonkeyPatch.context() as patch:
        patch.setattr(source, "NODES_SECONDS", 1.0)
        lab.up(managers=3, workers=1)
        operator = Operator(lab)
        thread = threading.Thread(target=asyncio.run, args=[operator.watch()], daemon=True)
        thread.start()
        yield operator
        operator.is_watching = False
        thread.join()


def test_advice_about_services_and_settings(operator, tmp_path):
    create = "service create -d"
    data, here = "--mount type=volume,source=data,target=/data", "--constraint node.hostname==m1"
    shared = f"--mount type=bind,source={tmp_path},target=/mnt"
    idle = f"{create} --image unused --replicas 0 {data}"
    for line in (
        "network create --policy open lobby",
        f"client-cert create --docker read-only --expiry 48h --out {tmp_path}/ci ci",
        f"{create} --image unused --replicas 0 {shared} --name loose",
        f"{idle} --name eager {here} --update-order start-first",
        f"{idle} --name twins --sticky --replicas 2 --constraint node.hostname==none",
        f"{create} --name ruled --replicas 0 --network lobby -l overswarm.allow=none true",
        f"{create} --name resting {JOB} -l overswarm.schedule.paused=yes true",
        f"{create} --name nightly {JOB} {here} {shared} -- test -e /mnt/ready",
        "service update -d --force nightly",
        f"{create} --name api {here} -- sh -c 'test -z $BROKEN && sleep 9999'",
    ):
        operator.swarm(line)
    operator.await_running("api")
    operator.swarm("service update -d --update-monitor 5m --env-add BROKEN=1 api")
    assert "Last success: none" in operator.finding("job nightly has failed")["effect"]
    tmp_path.chmod(0o755)
    (tmp_path / "ready").touch()
    operator.follow(
        "loose can lose its data",
        "eager can have two writers",
        "twins can have two writers",
        "network lobby is open",
        "schedule of resting is paused",
        "job nightly has failed",
        "update of api is paused",
        "client certificate ci expires",
        "can read the swarm's keys",
        directory=tmp_path,
    )
    operator.await_running("api")
    eventually(lambda: "success" in operator.service("nightly")["job"], True)
    assert "read-only" in operator.swarm("client-cert ls")


def test_advice_about_an_old_version(operator, tmp_path):
    settings = "--restart-condition none --update-failure-action continue --update-monitor 1s"
    operator.swarm(
        f"service create -d --name shop {settings} --update-order start-first sleep 9999"
    )
    operator.await_running("shop")
    operator.swarm(f"service update -d --mount-add type=bind,src={tmp_path}/new,dst=/mnt shop")
    finding = operator.finding("shop is not up to date")
    assert "old version still runs in 1 task: a new task " in finding["effect"]
    assert "old version still runs in 1 task: a new task " in operator.swarm("service ls")
    assert "old version" not in operator.swarm("service ls --format json")
    (tmp_path / "new").mkdir()
    assert "'swarm service update shop'" in finding["fix"]
    operator.swarm("service update --detach=false shop")
    assert "old version" not in operator.swarm("service ls -f name=shop")
    eventually(lambda: operator.findings("shop is not up to date"), [])
    operator.swarm("service rm shop")


def test_advice_about_refused_connections(operator):
    operator.swarm("network create --policy enforce guarded")
    create = "service create -d --network guarded --constraint node.hostname==m1"
    operator.swarm(f"{create} --name server sleep 9999")
    connect = "while sleep 1; do timeout 1 bash -c ': </dev/tcp/server/80'; done"
    operator.swarm(f'{create} --name client -- sh -c "{connect}"')

    def commands():
        problems = operator.page.get("problems", ())
        return [it["command"] for it in problems if "from client to server" in it["title"]]

    (command,) = eventually(commands, bool)
    operator.swarm(command.removeprefix("swarm "))
    eventually(lambda: "allowed" in {it["verdict"] for it in operator.page["flows"].values()}, True)
    eventually(commands, [])
    operator.swarm("service rm client server")


def test_advice_about_lost_nodes(operator):
    lab = operator.lab
    operator.swarm("service create -d --name db --sticky --constraint node.role==worker sleep 9999")
    eventually(lambda: operator.service("db").get("homes"), bool)
    operator.swarm("node update --availability drain w1")
    operator.follow("its data is on w1, which is drained")
    operator.await_running("db")

    operator.swarm("leave", "w1")
    lab.kill("m3")
    assert "It has the data of db.1" in operator.finding("w1 is down")["effect"]
    operator.follow("m3 is down")
    assert "node rm" not in str((operator.page["findings"], operator.doctor()))

    address = lab.state.require("m1").address
    operator.swarm(f"join --token {lab.tokens('m1')['worker']} {address}", "w1")
    operator.follow("its data is on w1, which has joined again")
    operator.await_running("db")
    eventually(lambda: "command" in operator.finding("is down: heartbeat"), True)
    operator.follow("is down: heartbeat")
    assert sorted(operator.swarm("node ls --format {{.Hostname}}").split()) == ["m1", "m2", "w1"]
    eventually(lambda: [check for check in operator.doctor() if check["Status"] == "failed"], [])
