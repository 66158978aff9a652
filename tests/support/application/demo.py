"""``make demo-stack``: the example stack through an update, a blocked tunnel and a lost node."""

from __future__ import annotations

import signal
import sys
from collections.abc import Sequence
from contextlib import ExitStack

from rich.console import Console
from rich.markup import escape

from support.application import dumps, images
from support.application.client import Request, failures
from support.application.installation import site_on
from support.application.registry import ADDRESS
from support.lab.failover import TUNNEL, dropping, entering
from swarm.errors import SwarmError
from swarmctl.lab.cluster import Lab
from swarmctl.lab.demo import Demo, Steps
from swarmctl.lab.engine import destroy_engines, require_engine, start_engines
from swarmctl.lab.hosts import require_root

HOSTS = ("m1", "w1", "w2")


class StackDemo(Demo):
    introduction = (
        "This demo runs deploy/examples/shop: Traefik, a web application, "
        "PostgreSQL and a backup.\n"
        "The hosts m1, w1 and w2 are network namespaces, each with a swarm daemon and Docker.\n"
        "An ordinary user in the group docker runs the commands."
    )

    def __init__(self, lab: Lab, console: Console) -> None:
        super().__init__(lab, console)
        self._resources = ExitStack()

    def close(self) -> None:
        try:
            self._resources.close()
        finally:
            super().close()

    def steps(self) -> Steps:
        return (
            ("Create a swarm of three hosts, and a registry", self.create_swarm),
            ("Deploy the stack", self.deploy),
            ("Deploy a new release while a client writes rows", self.update),
            ("Block a node's tunnel while the client writes rows", self.block_tunnel),
            ("Lose a node while the client writes rows", self.lose_node),
            ("Back up the database, and restore the dump", self.back_up),
        )

    def create_swarm(self) -> None:
        self.lab.up(managers=1, workers=2)
        self._resources.callback(destroy_engines, start_engines(self.lab, HOSTS).values())
        self.site = self._resources.enter_context(site_on(self.lab))
        self.stack, self.client = self.site.stack, self.site.client
        self.docker("node", "ls")
        self.say(f"the registry at {ADDRESS} needs a password; no host has the images yet")

    def deploy(self) -> None:
        self.say("logging in, creating the database's secret and deploying stack.yml")
        self.site.install()
        self.docker("stack", "services", "shop")
        self.show_tasks()

    def update(self) -> None:
        with self.client.writing() as requests:
            self.docker(*self.stack.prepare("2"))
            self.stack.await_update("web")
        self.report(requests)
        failed = failures(requests)
        self.check(not failed, "no failed request", "\n".join(map(str, failed[:10])))
        first, last = requests[0].release, requests[-1].release
        self.say(f"release {first} answered the first request, and release {last} the last")
        self.check(last == "2", "release 2", last)

    def block_tunnel(self) -> None:
        node = self.site.stateless_worker()
        self.say(f"dropping VXLAN packets to {node}, as a wrong firewall rule would")
        with dropping(self.lab, f"{entering(node)} {TUNNEL}"):
            requests = [self.client.write(self.site.mesh("m1")) for _ in range(50)]
            self.docker("node", "ls")
            doctor = self.lab.run("m1", "swarm", "doctor").stdout
        self.say(f"{node} stayed Ready, but m1 sent new connections to the other replicas")
        self.report(requests)
        failed = failures(requests)
        self.check(not failed, "no failed request", "\n".join(map(str, failed[:10])))
        slowest = max(request.ended - request.began for request in requests)
        self.say(f"the slowest request took {slowest:.1f} s; 'swarm doctor' reported:")
        findings = [line for line in doctor.splitlines() if "VXLAN p" in line or "avoided" in line]
        self.check(bool(findings), "a report of the blocked tunnel", doctor)
        self.print_output("\n".join(dict.fromkeys(findings)))  # The summary repeats failures.
        self.client.await_service()

    def lose_node(self) -> None:
        node, proxy = self.site.stateless_worker(), self.site.proxy("m1")
        self.say(f"cutting {node} off; requests on connections that are open to it will fail")
        self.client.timeout = 5
        with self.client.writing(proxy) as requests, self.site.unplugged(node):
            self.stack.await_converged()
            self.client.await_service(proxy)
            self.docker("node", "ls")
            self.show_tasks()
        self.say(f"{node} is connected again")
        self.client.timeout = 60
        self.client.await_service()
        self.report(requests)

    def back_up(self) -> None:
        self.say("running the nightly job now")
        task = self.stack.back_up()
        restored = self.site.restore_dumps()
        problems = dumps.problems(restored, [task], self.client)
        self.check(not problems, "a complete dump", "; ".join(problems))
        self.say(f"the dump restores {len(restored[task].rows)} rows into an empty database")

    def report(self, requests: Sequence[Request]) -> None:
        self.say(f"{len(failures(requests))} of {len(requests)} requests failed")
        lost = self.client.lost()
        self.check(not lost, "no lost row", str(sorted(lost)))
        self.say(f"the database has all {len(self.client.acknowledged())} acknowledged rows")

    def show_tasks(self) -> None:
        self.docker("stack", "ps", "--filter=desired-state=running", "shop")

    def docker(self, *words: str) -> None:
        self.console.print(f"  [magenta]m1$[/] docker {escape(' '.join(words))}")
        self.print_output(self.stack.docker(*words))


def main() -> None:
    for number in (signal.SIGTERM, signal.SIGHUP):  # so that the lab is removed
        signal.signal(number, signal.default_int_handler)
    try:
        require_root()
        require_engine()
        images.cache()
        StackDemo.show("demostack")
    except SwarmError as error:
        sys.exit(f"Error: {error}")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)


if __name__ == "__main__":
    main()
