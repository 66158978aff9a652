"""The modes and values for every command that changes something, and the lists of the others."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import click

from support.options.services import IN_CONTAINER, SERVICES
from support.options.trials import Command, Mode, Option
from swarmctl.cli.parsing.options import COUNT, CPUS, DURATION, SIZE
from swarmctl.cli.tree import swarm

READ_ONLY = (
    "ls|ps|inspect|logs|homes|status|check|suggest|info|doctor|trace|connectivity|flows|endpoints"
    "|gossip|ui|releases|stats"
)
"""A regular expression for the last word of the commands that change nothing."""

UNTRIED = {
    # They need a Docker swarm; tests/interop/test_migrate*.py and test_rehearsal.py use them.
    "migrate": (
        "--accept --accept-loss --bridged --drain --engine --force --routed --timeout"
        " --unlock-key-file"
    ),
    "migrate undo": "--accept --engine --force --timeout --unlock-key-file --yes",
    # They need etcd, as in tests/lab/test_etcd.py.
    "init": "--log --log-cert",
    "restore": "--dry-run --log --log-cert",  # The dry run is in tests/lab/test_backup.py.
    "update": "--log --log-cert",
    # They need a registry, a second platform, a slow push, a second manager with images, or a
    # failed release, as in tests/lab/test_releases.py, or a laptop, as in test_laptop_mounts.py.
    # --yes needs containers under Compose, as in test_move_from_compose.py.
    "deploy": "--pull --rollback-on-failure --server-directory --with-registry-auth --yes",
    "compose rollback": "--dry-run --project-name --timeout --with-registry-auth",
    "image push": "--platform --quiet",
    "node demote": "--force",
    # It needs a lost node, as in tests/lab/test_node_replace.py.
    "node replace": "--force",
    # They only select a project; tests/unit/deploy/test_selection.py compares them with Compose.
    "compose": "--ansi --env-file --file --profile --project-directory --project-name",
    # They pass their options to other commands, as in tests/lab/test_compose_commands.py.
    "compose exec": "*",
    "compose run": "*",
    "compose up": "*",
    # They need a deployed project, as in tests/lab/test_compose_lifecycle.py.
    "compose down": "--project-name --remove-orphans --volumes --wait-timeout --yes",
    "compose restart": "--no-deps --project-name --wait-timeout",
    "compose start": "--project-name --wait --wait-timeout",
    "compose stop": "--project-name --wait-timeout",
    # It needs a DNS server.
    "process run": "--dns",
    # It needs a locked manager.
    "node wait": "--role --timeout --unlock-key-file",
    # tests/integration/agent/test_config.py follows them into the daemon's configuration.
    "daemon": "*",
    "docker-socket": "--config",
    # They change only a lab.
    "lab": "--name",
    "lab demo": "--encrypted",
    "lab kill": "--manager-only --signal",
    "lab loss": "--percent",
    "lab partition": "--one-way",
    "lab readdress": "--number",
    "lab up": "--engines --ipv6-only --managers --mtu --workers",
}
"""The options that the site cannot try."""

LEAVE = ("w2: leave --force",)
INIT = ("w2: init --advertise-addr $first",)
SPARE = ("w2: info", "w2: GET /swarm", "w2: GET /nodes", "w2: ca")
"""Lines that print the settings of the swarm on ``w2``."""
JOINED = ("w2: info", "node inspect w2")
UNJOIN = (*LEAVE, "node rm --force w2")

_ADDRESSES = {
    "--advertise-addr": Option("$second", r"\nNodeAddress: $second"),
    "--data-path-addr": Option("$third", "DataPathAddress: $third"),
    "--listen-addr": Option("0.0.0.0:2400", "ListenAddress: .*:2400"),
}
_NODE = _ADDRESSES | {"--availability": Option("pause", '"Availability": "pause"')}
_SETTINGS = {
    "--autolock": Option(shows="SWMKEY-1-"),
    "--cert-expiry": Option("48h", '"NodeCertExpiry": 172800000000000'),
    "--dispatcher-heartbeat": Option("7s", '"HeartbeatPeriod": 7000000000'),
    "--max-snapshots": Option("3", "KeepOldSnapshots has no effect"),
    "--snapshot-interval": Option("7000", '"SnapshotInterval": 7000'),
    "--task-history-limit": Option("0", '"TaskHistoryRetentionLimit": 0'),
}
_ENCRYPT = Option(shows='encrypt[^"]*": "true"')
_POOL = "--default-addr-pool 10.77.0.0/16"
_INIT = {
    **_NODE,
    **_SETTINGS,
    "--data-path-port": Option("4800", '"DataPathPort": 4800'),
    "--default-addr-pool": Option("10.77.0.0/16", '"10.77.0.0/16"'),
    "--default-addr-pool-mask-length": Option("26", '"SubnetSize": 26', needs=_POOL),
}
_DEFAULT_SETTINGS = (
    "update --autolock=false --cert-expiry 2160h --dispatcher-heartbeat 5s --max-snapshots 0"
    " --snapshot-interval 10000 --task-history-limit 5 --scheduler=true --encrypt-networks=false"
)

_SUBNET = "--subnet 10.91.0.0/24"
_POOLS = {
    "--subnet": Option("10.91.0.0/24"),
    "--ip-range": Option("10.91.0.128/25", needs=_SUBNET),
    "--gateway": Option("10.91.0.7", needs=_SUBNET),
    "--aux-address": Option("a=10.91.0.9", needs=_SUBNET),
}
_NETWORK = ("network inspect n",)
_NO_NETWORK = ("network rm -f n",)
_NET = (
    "network create --attachable --internal --ipv6 --subnet 10.90.0.0/24 --subnet fd90::/64 net",
)
_NO_NET = ("until network rm net",)
_ENDPOINT = {
    "--ip": Option("10.90.0.77", "10.90.0.77", needs="--network net"),
    "--ip6": Option("fd90::77", "fd90::77", needs="--network net"),
}
_SLEEPER = "process run --detach --name c --hostname box"
_CONTAINER = (f"{_SLEEPER} $had -- sleep 999",)
_NO_CONTAINER = ("process rm -f c",)
_CONTAINERS = ("process ps -a --format '{{.Names}} {{.State}} {{.Ports}} {{.Labels}}'",)
_ID = "$(swarm process ps -q --no-trunc --filter name=c --filter name=other)"
_LIMITS = (
    f'sh find /sys/fs/cgroup -path "*{_ID}*" -regextype egrep'
    " -regex '.*[.](max|limit_in_bytes|cfs_quota_us)' -exec cat {} +"
)
_ATTACHED = (
    "endpoints --all --format '{{.Network}} {{.Name}}' net",
    "sh nsenter --net=/proc/$pid/ns/net ip -o address",
    "process exec c $probe",
)
_DETACH = ("process detach guest", "process detach given")
_IN_SHOP = "--label com.docker.stack.namespace=shop"
_STACKS = ("w2: service ls --format {{.Name}}", "w2: service inspect shop_web")


def _create_network(flags: str, *, is_release: bool = False) -> Mode:
    line = f"network create {flags} $options n"
    return Mode(line, observe=_NETWORK, after=_NO_NETWORK, is_release=is_release)


def _files(kind: str) -> dict[str, Command]:
    observe, after = (f"{kind} inspect --format '{{{{json .Spec}}}}' f",), (f"{kind} rm f",)
    create = Mode(f"{kind} create $options f $files/variables", (), observe, after)
    before = (f"{kind} create f $files/variables",)
    update = Mode(f"{kind} update $options f $files/passphrase", before, observe, after)
    options = {"--label": Option("a=b"), "--template-driver": Option("golang")}
    return {
        f"{kind} create": Command({"file": create}, options),
        f"{kind} update": Command({"file": update}, {}),
    }


def _one(
    line: str, options: dict[str, Option] | None = None, *, modal: str = "", **settings: object
) -> Command:
    """Return a command that has a single mode."""
    return Command({"plain": Mode(line, **settings)}, options or {}, modal=modal)


COMMANDS = {
    **SERVICES,
    **_files("secret"),
    **_files("config"),
    "init": Command(
        {
            "new": Mode(
                "w2: init --advertise-addr $first $options",
                observe=SPARE,
                after=LEAVE,
                is_release=True,
            ),
            "recovery": Mode(
                "w2: init --force-new-cluster $options",
                INIT,
                SPARE,
                LEAVE,
                refused="--encrypt-networks",
                is_slow=True,
            ),
        },
        _INIT | {"--encrypt-networks": _ENCRYPT},
        modal="--force-new-cluster",
        useless="--max-snapshots",
    ),
    "join": _one(
        "w2: join --token $token --advertise-addr $first $options $manager",
        _NODE,
        modal="--token",
        observe=JOINED,
        after=UNJOIN,
        is_slow=True,
    ),
    "leave": _one("w2: leave $options", before=INIT, after=LEAVE, is_release=True),
    "backup": _one(
        "backup $options $files/backup",
        {"--passphrase-file": Option("$files/passphrase")},
    ),
    "restore": Command(
        {
            "backup": Mode(
                "w2: restore --passphrase-file $files/passphrase --advertise-addr $first"
                " $options $files/spare",
                observe=SPARE,
                after=LEAVE,
                is_release=True,
            )
        },
        _NODE,
        (*INIT, "w2: backup --passphrase-file $files/passphrase $files/spare", *LEAVE),
        modal="--passphrase-file",
    ),
    "update": Command(
        {
            "plain": Mode(
                "update --task-history-limit 5 $options",
                (_DEFAULT_SETTINGS,),
                ("GET /swarm",),
                (_DEFAULT_SETTINGS,),
                is_slow=True,
            )
        },
        _SETTINGS
        | {
            "--encrypt-networks": _ENCRYPT,
            "--scheduler": Option("false", '"external"'),
        },
        useless="--max-snapshots",
    ),
    "ca": Command(
        {
            "show": Mode("ca $options", moot="--detach --quiet", is_release=True),
            "rotate": Mode(
                "w2: ca --rotate $options", INIT, ("w2: GET /swarm",), LEAVE, is_release=True
            ),
        },
        {
            "--ca-cert": Option("$files/ca.pem", "$ca_text", needs="--ca-key $files/ca.key"),
            "--ca-key": Option("$files/ca.key", "$ca_text", needs="--ca-cert $files/ca.pem"),
            "--cert-expiry": _SETTINGS["--cert-expiry"],
            "--detach": Option(shows=r"\A\n"),
            "--quiet": Option(shows=r"\A\n"),
            "--external-ca": Option("url=https://ca.test"),
        },
        modal="--rotate",
        useless="--external-ca",
    ),
    "join-token": _one("join-token $options manager", {"--rotate": Option(shows="rotated")}),
    "unlock-key": _one(
        "unlock-key $options",
        {"--rotate": Option(shows="rotated"), "--quiet": Option(shows="^SWMKEY")},
        before=("update --autolock",),
        after=("update --autolock=false",),
    ),
    "client-cert create": Command(
        {
            kind: Mode(
                f"client-cert create -o $files/cert {flags} $options c",
                observe=(
                    "client-cert ls --format '{{.Deploy}} {{.Docker}}'",
                    "sh openssl x509 -noout -checkend 86400 -in $files/cert/cert.pem; true",
                ),
                after=("client-cert revoke c", "sh rm -rf $files/cert $files/other"),
                moot=moot,
            )
            for kind, flags, moot in (
                ("scheduler", "", ""),
                ("docker", "--docker read-only", "--no-renew"),
            )
        },
        {"--out": Option("$files/other"), "--docker": Option("full")},
    ),
    "node update": Command(
        {
            kind: Mode(
                f"node update {flags} $options w1",
                before=("node update --label-add old=1 w1",),
                observe=("node inspect --format '{{json .Spec}}' w1",),
                after=("node update --availability active --role worker --label-rm old w1",),
                moot="--yes",
            )
            for kind, flags in (("plain", ""), ("drain", "--availability drain"))
        },
        {
            "--availability": Option("pause"),
            "--role": Option("manager"),
            "--label-add": Option("old=2"),
            "--label-rm": Option("old"),
        },
        useless="--yes",
    ),
    "node rm": _one(
        "node rm $options w2",
        before=("w2: join --token $token --advertise-addr $first $manager",),
        after=UNJOIN,
        is_release=True,
    ),
    "node set-address": _one(
        "w2: node set-address --advertise-addr $first $options",
        _ADDRESSES,
        before=("w2: join --token $token --advertise-addr $first $manager",),
        observe=JOINED,
        after=UNJOIN,
        is_release=True,
    ),
    "network create": Command(
        {
            "routed": _create_network(""),
            "bridged": _create_network("--opt overswarm.l2=true", is_release=True),
            "local": _create_network("--driver bridge", is_release=True),
            "ingress": replace(
                _create_network("--ingress", is_release=True),
                before=("network rm -f ingress",),
                after=(*_NO_NETWORK, "network create --ingress ingress"),
            ),
        },
        _POOLS
        | {
            "--driver": Option("macvlan"),
            "--opt": Option("com.docker.network.driver.mtu=1300"),
            "--label": Option("a=b"),
            "--ipam-driver": Option("other"),
            "--ipam-opt": Option("a=b"),
            "--multicast": Option("swarm"),
            "--multicast-rate": Option("77"),
            "--floating": Option("10.91.0.8", needs=_SUBNET),
            "--route": Option("'192.0.2.0/24 via gateway'"),
        },
        modal="--ingress",
        useless="--ipam-driver",
    ),
    "network update": _one(
        "network update --policy audit $options n",
        _POOLS | {"--allow": Option("'db=80 from any'"), "--allow-rm": Option("old")},
        before=("network create --policy open n", "network update --allow 'old=80 from any' n"),
        observe=_NETWORK,
        after=_NO_NETWORK,
    ),
    "network rm": _one("network rm $options absent"),
    "network prune": _one(
        "network prune --force $options",
        {"--filter": Option("label=absent")},
        before=("network create n",),
        after=_NO_NETWORK,
        modal="--force",
    ),
    "network connect": Command(
        {
            "running": Mode(
                "network connect $options net c",
                _CONTAINER,
                ("process exec c $probe",),
                _NO_CONTAINER,
                is_slow=True,
            )
        },
        {name: replace(it, needs="") for name, it in _ENDPOINT.items()}
        | {"--alias": Option("nickname", "alias")},
        _NET,
        _NO_NET,
    ),
    "network disconnect": Command(
        {"not connected": Mode("network disconnect $options net c")},
        {},
        (*_NET, f"{_SLEEPER} -- sleep 999", "process run -d --name d --network net -- sleep 999"),
        ("process rm -f c d", *_NO_NET),
    ),
    "process run": Command(
        {
            "attached": Mode(
                "process run --name c --hostname box $options -- $probe",
                observe=_CONTAINERS,
                after=("process rm -f c other",),
                unseen="--memory --cpus --pids-limit --publish",
                is_release=True,
            ),
            "detached": Mode(
                f"{_SLEEPER} $options -- $lasting_probe",
                observe=(f"until sh swarm process logs {_ID} =~ done", *_CONTAINERS, _LIMITS),
                after=("process rm -f c other",),
                refused="--publish",
                unseen="--interactive --rm",
                is_slow=True,
            ),
        },
        IN_CONTAINER
        | _ENDPOINT
        | {
            "--name": Option("other", "other"),
            "--network": Option("net", "inet 10.90"),
            "--network-alias": Option("nickname", "alias", needs="--network net"),
            "--publish": Option("8080:80", "8080->80", needs="--network open"),
            "--hostname": Option("given", "host=given"),
            "--label": Option("a=b", "a=b"),
            "--dns-search": Option("a.test", "search a.test"),
            "--memory": Option("64m", "67108864"),
            "--cpus": Option("0.7", "70000"),
            "--pids-limit": Option("77", r"\n77\n"),
            "--volume": Option("$files/variables:/mnt/variables", "B=from-file"),
            "--read-only": Option(shows="Read-only file system"),
        },
        (*_NET, "network create --attachable open"),
        (*_NO_NET, "until network rm open"),
        modal="--detach",
    ),
    "process exec": Command(
        {"running": Mode("process exec $options c $probe", is_slow=True)},
        IN_CONTAINER,
        (f"{_SLEEPER} -- sleep 999",),
        _NO_CONTAINER,
    ),
    "process stop": _one(
        "process stop $options c",
        {"--signal": Option("KILL", r"\(137\)"), "--timeout": Option("0", r"\(137\)")},
        before=(
            f"{_SLEEPER} -- sh -c 'trap \"sleep 1; exit 0\" TERM; echo ready; sleep 999 & wait'",
            "until process logs c =~ ready",
        ),
        observe=("process ps -a --format {{.Status}}",),
        after=_NO_CONTAINER,
        is_release=True,
    ),
    "process attach": Command(
        {
            kind: Mode(
                f"process attach {flag} --network net --name guest $options",
                observe=_ATTACHED,
                after=_DETACH,
                is_slow=True,
            )
            for kind, flag in (("process", "--pid $pid"), ("path", "--netns /proc/$pid/ns/net"))
        },
        {name: replace(option, needs="") for name, option in _ENDPOINT.items()}
        | {
            "--name": Option("given", "net given"),
            "--alias": Option("nickname", "alias"),
            "--interface": Option("wire7", "wire7"),
        },
        (*_NET, f"{_SLEEPER} --network net -- sleep 999"),
        (*_NO_CONTAINER, *_NO_NET),
        modal="--pid --netns --network",
    ),
    "process detach": Command(
        {
            "two networks": Mode(
                "process detach $options guest",
                [f"process attach --pid $pid --name guest --network {it}" for it in ("net", "n")],
                ("endpoints --format {{.Network}}",),
                _DETACH,
                is_release=True,
            )
        },
        {"--network": Option("net")},
        (*_NET, "network create --attachable n"),
        (*_NO_NET, "until network rm n"),
    ),
    "deploy": Command(
        {
            "project": Mode(
                "w2: sh cd $files && FILES=$files swarm deploy $options",
                (f"w2: service create --name shop_old {_IN_SHOP} --replicas 0 -- true",),
                _STACKS,
                ("w2: sh swarm service rm $(swarm service ls -q); docker image rm built",),
                is_release=True,
            )
        },
        {
            "--file": Option("other.yaml", "other_web"),
            "--project-name": Option("given", "given_web"),
            "--project-directory": Option("/usr", '"Source": "/usr"', needs="-f compose.yaml"),
            "--profile": Option("debug", "shop_debug"),
            "--env-file": Option("variables", "B=from-file"),
            "--dry-run": Option(shows=r"\n\nshop_old\n\n"),
            "--prune": Option(shows="remove +service shop_old"),
            "--timeout": Option("1ms"),
        },
        INIT,
        LEAVE,
        useless="--timeout --no-build",
        needs_engine=True,
    ),
    "image push": Command(
        {"local": Mode("w2: image push $options busybox", is_release=True)},
        {"--name": Option("given", "given")},
        INIT,
        LEAVE,
        needs_engine=True,
    ),
    "process rm": _one(
        "process rm $options c", before=_CONTAINER, after=_NO_CONTAINER, is_release=True
    ),
}


def tree(command: click.Command = swarm, *path: str) -> Iterator[tuple[str, click.Command]]:
    """Yield every command with its name."""
    if path:
        yield " ".join(path), command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            yield from tree(command.get_command(context, name), *path, name)


def options_of(name: str, command: click.Command) -> dict[str, Option]:
    """Return how to try each option of a command, except the modal ones and ``UNTRIED``."""
    known = COMMANDS.get(name, Command({}, {}))
    skipped = f"{UNTRIED.get(name, '')} {known.modal}".split()
    options = {}
    for parameter in command.params:
        flag = next((word for word in parameter.opts if word.startswith("--")), "")
        if flag and flag not in skipped and skipped != ["*"]:
            options[flag] = known.options.get(flag) or Option(_value_of(name, parameter))
    return options


def _value_of(command: str, option: click.Option) -> str:
    """Return a value other than an option's default, if its type suggests one."""
    if option.is_flag:
        return ""
    if isinstance(option.type, click.Choice):
        return [choice for choice in option.type.choices if choice != option.default][-1]
    if isinstance(option.type, click.FloatRange):
        return "0.5"
    if isinstance(option.type, click.IntRange):
        return "3"
    values = {COUNT: "3", CPUS: "0.5", DURATION: "7h", SIZE: "64m"}
    assert option.type in values, f"'swarm {command} {option.opts[-1]}' needs a value to try"
    return values[option.type]
