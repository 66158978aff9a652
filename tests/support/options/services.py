"""The modes and values for the ``swarm service`` commands."""

from __future__ import annotations

from dataclasses import replace

from support.options.trials import Command, Mode, Option

_SPEC = ("service inspect --format '{{json .Spec}}' s",)
_REMOVE = ("service rm s",)
_SCHEDULE = "--schedule '0 0 1 1 *'"
_NOWHERE = "--constraint node.labels.absent==1"
_IDLE = f"service create --name s {_NOWHERE} --image app"
_KINDS = {
    "image": ("--image app", ""),
    "process": ("", "-- true"),
    "job": ("--image app --mode replicated-job", ""),
    "global": ("--image app --mode global", ""),
    "global job": ("--image app --mode global-job", ""),
}
"""The options and the command of each kind of service."""
_ROLLBACK = " ".join(
    f"--rollback-{name}"
    for name in ("parallelism", "delay", "monitor", "failure-action", "max-failure-ratio", "order")
)
_PREFERENCES = "--placement-pref --placement-pref-add"
_UNUSED = {"job": _ROLLBACK, "global": _PREFERENCES, "global job": f"{_ROLLBACK} {_PREFERENCES}"}
"""The options that a kind of service stores, but does not use."""

_ENTRIES = {
    # The value that adds an entry to a list, and the one that removes it.
    "--allow": ("'80 from any'", "'80 from any'"),
    "--config": ("file", "file"),
    "--constraint": ("node.role==worker", "node.role==worker"),
    "--container-label": ("a=b", "a"),
    "--device": ("/dev/fuse", "/dev/fuse"),
    "--dns": ("$manager", "$manager"),
    "--dns-option": ("ndots:3", "ndots:3"),
    "--dns-search": ("a.test", "a.test"),
    "--env": ("A=1", "A"),
    "--generic-resource": ("gpu=1", "gpu"),
    "--group": ("50", "50"),
    "--host": ("a.test:192.0.2.1", "a.test"),
    "--label": ("a=b", "a"),
    "--mount": ("type=bind,source=/usr,target=/mnt", "/mnt"),
    "--network": ("net", "net"),
    "--outbound": ("'443 to any'", "'443 to any'"),
    "--placement-pref": ("spread=node.labels.zone", "spread=node.labels.zone"),
    "--publish": ("8080:80", "80"),
    "--secret": ("file", "file"),
    "--slot-address": ("1=10.90.0.9", "1"),
    "--srv": ("http=80", "http"),
    "--sysctl": ("net.core.somaxconn=99", "net.core.somaxconn"),
    "--ulimit": ("nofile=99", "nofile"),
    "--clients": ("192.0.2.0/24", "192.0.2.0/24"),
}
_CONTEXT = {
    "--allow": "--network net",
    "--outbound": "--network net",
    "--slot-address": "--network net",
    "--vip": "--network net",
    "--clients": "--publish 8080:80",
    "--memory-swap": "--limit-memory 1g",
    "--schedule-timezone": _SCHEDULE,
    "--schedule-timeout": _SCHEDULE,
    "--schedule-paused": _SCHEDULE,
}
"""What a service must also have for an option to apply."""
_VALUES = {
    "--cap-add": "NET_ADMIN",
    "--cap-drop": "CHOWN",
    "--entrypoint": "echo",
    "--health-cmd": "true",
    "--hostname": "box",
    "--image": "other",
    "--log-driver": "local",
    "--log-opt": "max-size=1m",
    "--memory-swap": "64m",
    "--schedule": "@yearly",
    "--schedule-paused": "",
    "--schedule-timeout": "1h",
    "--schedule-timezone": "Europe/Paris",
    "--stop-signal": "SIGINT",
    "--user": "1000",
    "--vip": "10.90.0.8",
    "--workdir": "/usr",
    "--endpoint-mode": "dnsrr",
    "--affinity": "client",
    "--prefer": "local",
    "--restart-condition": "none",
} | {name: added for name, (added, _) in _ENTRIES.items()}

_USELESS = "--no-resolve-image --with-registry-auth"
"""The site has no registry, so the second only warns that it has no credentials."""
_WAITING = {"--detach": Option("false"), "--quiet": Option(needs="--detach=false")}
_SETUP = (
    "network create --subnet 10.90.0.0/24 --policy audit net",
    "secret create file $files/variables",
    "config create file $files/variables",
)
_TEARDOWN = ("until network rm net", "until secret rm file", "until config rm file")


def _create() -> Command:
    options = {name: Option(value, needs=_CONTEXT.get(name, "")) for name, value in _VALUES.items()}
    options |= {
        "--name": Option("other"),
        "--env-file": Option("$files/variables"),
        "--detach": Option("false", needs="--replicas 0"),
        "--quiet": Option(needs="--replicas 0 --detach=false"),
    }
    modes = {}
    for kind, (flags, command) in _KINDS.items():
        modes[kind] = Mode(
            f"service create --name s {_NOWHERE} {flags} $options {command}",
            observe=_SPEC,
            after=("service rm s other",),
            moot="--no-resolve-image",
            idle=_UNUSED.get(kind, ""),
            is_release=kind != "image",
        )
    return Command(modes, options, _SETUP, _TEARDOWN, modal="--mode", useless=_USELESS)


def _update() -> Command:
    options = {}
    for name, value in _VALUES.items():
        if name not in _ENTRIES or name == "--clients":
            options[name] = Option(value, had=_CONTEXT.get(name, ""))
    for name, (added, removed) in _ENTRIES.items():
        context = _CONTEXT.get(name, "")
        options[f"{name}-add"] = Option(added, had=context)
        options[f"{name}-rm"] = Option(removed, had=f"{context} {name} {added}")
    options["--args"] = Option("date")
    for name, option in _WAITING.items():
        options[name] = replace(option, had="--replicas 0")
    modes = {}
    for kind, (flags, command) in _KINDS.items():
        create = f"service create --name s {_NOWHERE} {flags} $had {command}"
        modes[kind] = Mode(
            "service update $options s",
            before=(create,),
            observe=_SPEC,
            after=_REMOVE,
            moot="--no-resolve-image",
            idle=_UNUSED.get(kind, ""),
            is_release=kind != "image",
        )
    modes["rollback"] = replace(
        modes["image"],
        line="service update --rollback $options s",
        before=(*modes["image"].before, "service update --label-add version=2 s"),
        is_release=True,
    )
    return Command(modes, options, _SETUP, _TEARDOWN, modal="--rollback", useless=_USELESS)


def _running(name: str, flags: str = "") -> tuple[str, ...]:
    """Return the lines that start a service, and wait for it."""
    quick = "--update-monitor 1ms"
    return (f"service create --name {name} {quick} {flags} --detach=false -- sleep 999",)


IN_CONTAINER = {
    "--env": Option("A=given", "variables=given"),
    "--env-file": Option("$files/variables", "variables=.*from-file"),
    "--workdir": Option("/usr", "directory=/usr"),
    "--user": Option("1000", "user=1000"),
    "--interactive": Option(shows="input=typed"),
    "--tty": Option(),
}
"""The options of all commands that run a program in a container."""

SERVICES = {
    "service create": _create(),
    "service update": _update(),
    "service scale": Command(
        {"down": Mode("service scale $options s=0", (_IDLE,), _SPEC, _REMOVE)}, _WAITING
    ),
    "service rollback": Command(
        {
            "scaled": Mode(
                "service rollback $options s",
                (f"{_IDLE} --replicas 0", "service scale s=1"),
                _SPEC,
                _REMOVE,
            )
        },
        _WAITING,
    ),
    "service rebalance": Command(
        {
            "unbalanced": Mode(
                "service rebalance $options s",
                before=(
                    "node update --availability pause w1",
                    *_running("s", "--replicas 2"),
                    "node update --availability active w1",
                ),
                after=_REMOVE,
                is_release=True,
            )
        },
        _WAITING,
    ),
    "service release": Command(
        {
            "running": Mode(
                "service release $options s.1",
                before=(
                    *_running("s", "--sticky --constraint node.role==manager"),
                    "until service homes s -q =~ s.1",
                ),
                observe=("service homes s --format {{.Node}}",),
                after=("service update --sticky=false s", *_REMOVE),
                is_release=True,
            )
        },
        {"--to": Option("w1", "w1", needs="--force")},
    ),
    "service exec": Command(
        {"running": Mode("service exec $options live $probe", is_slow=True)},
        IN_CONTAINER,
        _running("live", "--hostname box"),
        ("service rm live",),
    ),
    "service run": Command(
        {
            "running": Mode(
                "service run $options live $probe", moot="--rm --no-deps --no-tty", is_release=True
            )
        },
        IN_CONTAINER
        | {
            "--interactive": Option("false"),
            "--entrypoint": Option("echo"),
            "--tty": Option(needs="--interactive=false"),
        },
        _running("live", "--hostname box"),
        ("service rm live",),
        useless="--rm --no-deps --no-tty",
    ),
}
