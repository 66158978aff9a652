"""The alerting rules and the dashboard, with a real Prometheus that scrapes a real cluster."""

from __future__ import annotations

import contextlib
import json
import shutil
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from support.lab.cluster import Cluster
from support.lab.labs import clean_lab

from swarm.linux.netns import in_netns
from swarmctl.lab.cluster import Lab
from swarmctl.lab.processes import METRICS_PORT, wait_until

pytestmark = [pytest.mark.lab, pytest.mark.long]

MONITORING = Path(__file__).resolve().parents[2] / "deploy" / "monitoring"
ADDRESS = "127.0.0.1:9090"


def _query(lab: Lab, expression: str) -> list[Any]:
    query = urllib.parse.urlencode({"query": expression})
    with (
        in_netns(lab.state.netns("m1")),
        urllib.request.urlopen(f"http://{ADDRESS}/api/v1/query?{query}", timeout=10) as answer,
    ):
        found: list[Any] = json.load(answer)["data"]["result"]
    return found


@contextmanager
def _prometheus(lab: Lab, directory: Path, hosts: tuple[str, ...]) -> Iterator[None]:
    """Run Prometheus on m1."""
    program = shutil.which("prometheus")
    if program is None:
        pytest.skip("needs prometheus: run deploy/packages.sh monitoring")
    targets = [f"{lab.state.require(host).address}:{METRICS_PORT}" for host in hosts]
    config = {
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": [str(MONITORING / "alerts.yml")],
        "scrape_configs": [{"job_name": "overswarm", "static_configs": [{"targets": targets}]}],
    }
    path = directory / "prometheus.yml"
    path.write_text(json.dumps(config))  # JSON is YAML
    argv, environment = lab.argv(
        "m1",
        [
            program,
            f"--config.file={path}",
            f"--storage.tsdb.path={directory / 'data'}",
            f"--web.listen-address={ADDRESS}",
        ],
    )
    with (
        (directory / "log").open("w") as log,
        subprocess.Popen(argv, env=environment, stderr=log) as process,
    ):
        try:
            yield
        finally:
            process.terminate()


def test_rules_and_dashboard_have_data(tmp_path: Path) -> None:
    with clean_lab("mon") as lab:
        lab.up(workers=1)
        cluster = Cluster(lab)
        cluster.network("blue", "--label", "overswarm.policy=enforce")
        cluster.serve("m1", "one", "blue")
        cluster.serve("w1", "two", "blue")
        cluster.swarm("m1", "service", "create", "--name", "web", "--", "sleep", "1000")
        job = ("--mode=replicated-job", "--restart-condition=none", "--schedule=0 0 29 2 *")
        for name, program in (("good", "true"), ("bad", "false")):
            cluster.swarm("m1", "service", "create", "-d", "--name", name, *job, program)
        cluster.swarm("m1", "service", "update", "-d", "--force", "good")
        dashboard = json.loads((MONITORING / "dashboard.json").read_text())
        with _prometheus(lab, tmp_path, ("m1", "w1")):
            wanted = ["overswarm_session_active == 1", "overswarm_service_tasks_running == 1"]
            wanted += [each["expr"] for panel in dashboard["panels"] for each in panel["targets"]]
            for expression in wanted:
                _await_result(lab, expression)
            assert _query(lab, 'ALERTS{alertstate="firing"}') == []
            cluster.swarm("m1", "service", "update", "-d", "--force", "bad")
            for expression in (
                'ALERTS{alertname="OverswarmJobFailed",service="bad"}',
                'overswarm_job_last_success_timestamp_seconds{service="bad"} == 0',
                'overswarm_job_next_run_timestamp_seconds{service="good"} > time()',
                'absent(ALERTS{service="good"})',  # an idle job is not incomplete
            ):
                _await_result(lab, expression)
            assert cluster.fetch("m1", "blue", "http://one:8080/").returncode != 0
            _await_result(
                lab, 'ALERTS{alertname="OverswarmConnectionsRefused",network_name="blue"}'
            )
            lab.kill("w1")
            _await_result(lab, 'ALERTS{alertname="OverswarmHostNotReady"}')


def _await_result(lab: Lab, expression: str) -> None:
    def has_result() -> bool:
        with contextlib.suppress(OSError):  # it is starting
            return bool(_query(lab, expression))
        return False

    wait_until(has_result, seconds=60, what=f"a result of {expression}")


def test_a_job_is_overdue_when_its_time_stays_in_the_past(tmp_path: Path) -> None:
    due = 'overswarm_job_next_run_timestamp_seconds{service="%s"}'
    case = {
        "interval": "1m",
        "input_series": [
            {"series": due % "stuck", "values": "60+0x10"},
            {"series": due % "punctual", "values": "0+60x10"},
        ],
        "promql_expr_test": [
            {
                "expr": 'count by (service) (ALERTS{alertstate="firing"})',
                "eval_time": "8m",
                "exp_samples": [{"labels": '{service="stuck"}', "value": 1}],
            }
        ],
    }
    path = tmp_path / "rules.yml"
    path.write_text(json.dumps({"rule_files": [str(MONITORING / "alerts.yml")], "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", path], check=True)


def test_lasting_ipsec_errors_alert_on_nodes_with_encrypted_networks(tmp_path: Path) -> None:
    errors, peer = 'overswarm_ipsec_errors_total{instance="%s"}', 'overswarm_peer_%s{instance="%s"}'
    series = {
        errors % "broken": "0+60x20",
        errors % "rebooted": "0 900+0x20",
        errors % "vpn-only": "0+60x20",
        peer % ("encryption_info", "broken"): "1+0x20",
        peer % ("encryption_info", "rebooted"): "1+0x20",
        peer % ("encrypted_silent", "broken"): "1+0x20",
    }
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [
            {
                "expr": 'count by (instance) (ALERTS{alertstate="firing"})',
                "eval_time": "15m",
                "exp_samples": [{"labels": '{instance="broken"}', "value": 2}],
            }
        ],
    }
    path = tmp_path / "rules.yml"
    path.write_text(json.dumps({"rule_files": [str(MONITORING / "alerts.yml")], "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", path], check=True)


def test_a_flapping_path_alerts_but_a_single_outage_does_not(tmp_path: Path) -> None:
    failures = 'overswarm_path_failures_total{instance="%s"}'
    series = {failures % "flapping": "0+1x30", failures % "once": "0+0x8 40+0x22"}
    firing = 'count by (instance) (max_over_time(ALERTS{alertstate="firing"}[30m]))'
    expected = [{"labels": '{instance="flapping"}', "value": 1}]
    case = {
        "interval": "1m",
        "input_series": [{"series": name, "values": values} for name, values in series.items()],
        "promql_expr_test": [{"expr": firing, "eval_time": "30m", "exp_samples": expected}],
    }
    path = tmp_path / "rules.yml"
    path.write_text(json.dumps({"rule_files": [str(MONITORING / "alerts.yml")], "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", path], check=True)


def test_a_nearly_full_conntrack_table_alerts(tmp_path: Path) -> None:
    series = []
    for instance, entries, limit in (("full", 80, 100), ("busy", 79, 100), ("unlimited", 5, 0)):
        for name, value in (("entries", entries), ("entries_limit", limit)):
            metric = f'overswarm_conntrack_{name}{{instance="{instance}"}}'
            series.append({"series": metric, "values": f"{value}+0x5"})
    firing = 'count by (instance) (ALERTS{alertstate="firing"})'
    expected = [{"labels": '{instance="full"}', "value": 1}]
    case = {
        "interval": "1m",
        "input_series": series,
        "promql_expr_test": [{"expr": firing, "eval_time": "5m", "exp_samples": expected}],
    }
    path = tmp_path / "rules.yml"
    path.write_text(json.dumps({"rule_files": [str(MONITORING / "alerts.yml")], "tests": [case]}))
    subprocess.run(["promtool", "test", "rules", path], check=True)
