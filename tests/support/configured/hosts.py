"""A manager, a worker and their services; applies configurations and tries every path."""

from __future__ import annotations

import http.client
import json
import pathlib
import subprocess
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

from support.configured import outside, paths
from support.lab.cluster import Cluster
from swarm.linux.netns import in_netns
from swarmctl.lab.image import BUSYBOX, IMAGE
from swarmctl.lab.processes import wait_until

PAGE = pathlib.Path("/usr/share/common-licenses/GPL-3")
"""Every Debian system has it, and it fills many packets."""
HTTPD = f"{BUSYBOX} httpd -h {PAGE.parent}"
OPEN_SECONDS, CLOSED_SECONDS = 4, 1


def check_configurations(lab, worker, configurations):
    """Check each configuration when it is applied and reloaded, and all of them after a boot."""
    gateway = lab.state.underlay_netns
    addresses = (paths.CLIENT, paths.STRANGER, paths.SERVER, paths.BEHIND_WORKER)
    internet = "".join(f"ip address add {address} dev lo; " for address in addresses) + HTTPD
    with outside.running(gateway, internet), outside.name_server(gateway), ExitStack() as stack:
        site = ConfiguredHosts(lab, worker, stack)
        site.deploy()
        site.check("without a configuration")
        for configuration in configurations:
            site.apply(configuration)
            site.check(f"{configuration.name} after the daemon")
            worker.run(configuration.reload)
            site.check(f"{configuration.name} reloaded")
        worker.start_again(site.connect)
        site.check("everything before the daemon")
        assert site.firewall_findings() == []


class ConfiguredHosts:
    def __init__(self, lab, worker, until_boot):
        self._lab, self._state, self._worker = lab, lab.state, worker
        self._until_boot = until_boot
        self._applied = []
        self._paths, self._closed = worker.paths, paths.ALWAYS_CLOSED

    def deploy(self):
        cluster = Cluster(self._lab)
        self._lab.form(["m1"])
        cluster.swarm("m1", "network", "rm", "ingress")
        cluster.swarm("m1", "network", "create", "--ingress", "--ipv6", "ingress")
        cluster.network("blue")
        route = f"""
            sysctl -w net.ipv4.conf.all.accept_redirects=0 net.ipv4.conf.eth0.accept_redirects=0
            ip route add {paths.BEHIND_WORKER} via {paths.WORKER}
        """
        self._lab.run("m1", "sh", "-ec", route).check_returncode()
        self._worker.join(self._lab.tokens("m1")["worker"])
        for service in ("peer", *self._worker.services):
            flags = f"-d --name {service} --mode global --network blue {paths.SERVICES[service]}"
            flags += " --restart-delay 1s"
            if service == "image":
                flags += f" --image {IMAGE} --mount type=bind,src={PAGE},dst={PAGE},ro"
                flags += " --stop-grace-period 1s"
            serve = f"{HTTPD} -p 81; exec {HTTPD} -f -r {self._lab.name}-{service}"
            cluster.swarm("m1", "service", "create", *flags.split(), "--", "sh", "-c", serve)
        self.connect()

    def connect(self):
        """Give a worker with a new network namespace its own servers and further links."""
        self._until_boot.close()
        for netns in (self._state.netns("m1"), self._state.underlay_netns):  # its MAC is new too
            flush = ["nsenter", f"--net={netns}", "ip", "neighbour", "flush", "all"]
            subprocess.run(flush, check=True)
        servers = f"{HTTPD} -p {paths.OWN}; {HTTPD} -p {paths.PRIVATE_OWN}"
        self._until_boot.enter_context(outside.running(self._state.netns("w1"), servers))
        for configuration in self._applied:
            self._run_outside(configuration.outside)

    def _run_outside(self, script):
        script = f"worker={self._state.netns('w1')}\n{script}"
        self._until_boot.enter_context(outside.running(self._state.underlay_netns, script))

    def apply(self, configuration):
        self._applied.append(configuration)
        self._paths |= configuration.opens
        self._closed = (self._closed | configuration.closes) - configuration.opens
        self._worker.prepare(configuration)
        self._run_outside(configuration.outside)
        if configuration.obstacle:
            self._worker.run(configuration.obstacle)
            assert self._error(paths.Path(paths.CLIENT, paths.WORKER, paths.MESH))
            findings = self.firewall_findings()
            assert findings, "swarm doctor misses the obstacle"
            for finding in findings:
                self._worker.run(finding["Fix"].partition(": ")[2])
            self.check(f"{configuration.name} with the remedy of swarm doctor")
        self._worker.run(f"{configuration.once}\n{configuration.at_boot}")

    def firewall_findings(self):
        (report,) = json.loads(self._worker.run("swarm doctor --format json 2>/dev/null || true"))
        checks = [check for check in report["Checks"] if check["Name"] == "firewall"]
        assert checks
        return [check for check in checks if check["Status"] != "ok"]

    def check(self, stage):
        """Wait until all paths are right at the same time."""
        wrong = {}

        def all_right():
            nonlocal wrong
            wrong = self._wrong(list(wrong)) or self._wrong(sorted(self._paths))
            return not wrong

        def describe():
            lines = [f"{path}: {error or 'open'}" for path, error in wrong.items()]
            return "\n".join([stage, *lines, self._worker.log()])

        wait_until(all_right, seconds=90, what=describe, pause=1)

    def _wrong(self, tried):
        with ThreadPoolExecutor(16) as pool:
            errors = dict(zip(tried, pool.map(self._error, tried), strict=True))
        return {
            path: error for path, error in errors.items() if bool(error) != (path in self._closed)
        }

    def _error(self, path):
        """Say why the page does not arrive; empty if it does."""
        if path.source in paths.SERVICES:
            return self._error_in_task(path)
        is_host, is_closed = path.source in {"m1", "w1"}, path in self._closed
        connection = http.client.HTTPConnection(
            path.target,
            path.port,
            timeout=CLOSED_SECONDS if is_closed else OPEN_SECONDS,
            source_address=None if is_host else (path.source, 0),
        )
        netns = self._state.netns(path.source) if is_host else self._state.underlay_netns
        with in_netns(netns), closing(connection):
            try:
                connection.connect()
                if is_closed or path.port == paths.GOSSIP:
                    return ""
                connection.request("GET", f"/{PAGE.name}")
                with connection.getresponse() as response:
                    return "" if response.read() == PAGE.read_bytes() else "another page"
            except (OSError, http.client.HTTPException) as error:
                return repr(error)

    def _error_in_task(self, path):
        script = f"""
            task=$(pgrep --oldest --full 'httpd .* -r {self._lab.name}-{path.source}$')
            exec timeout {OPEN_SECONDS} nsenter --target "$task" --net --mount --root \
                {BUSYBOX} wget -Y off -qO- http://{path.target}:{path.port}/{PAGE.name}
        """
        result = subprocess.run(["sh", "-ec", script], capture_output=True, check=False)
        return "" if result.stdout == PAGE.read_bytes() else f"{result.returncode} {result.stderr}"
