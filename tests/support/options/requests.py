"""The modes and values for the fields of Docker's requests that change a swarm or a node.

An option's name is the path of a field in the JSON body, or ``?NAME`` for a query parameter. The
conformance scenarios cover the fields of services, networks, secrets and configs.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping
from dataclasses import dataclass, replace
from urllib.parse import urlencode

from support.options.commands import INIT, JOINED, LEAVE, SPARE, UNJOIN
from support.options.site import Site
from support.options.trials import Command, Mode, Option
from swarm.docker.json_fields import FORMS, snake_case
from swarmctl.cli.parsing.options import put


@dataclass(frozen=True, slots=True)
class Request(Mode):
    """A mode whose line is a request. It sends ``body``, or the spec of the object ``source``."""

    body: str = "{}"
    source: str = ""

    def command_line(self, site: Site, options: Mapping[str, Option], needs: str) -> str:
        body, query = json.loads(site.expand(self.body)), {}
        if self.source:
            current = json.loads(site.must(self.source))
            body, query = current["Spec"], {"version": current["Version"]["Index"]}
        values = json.loads(site.expand(needs or "{}"))
        values |= {name: json.loads(site.expand(it.value)) for name, it in options.items()}
        for name, value in values.items():
            if name.startswith("?"):
                query[name[1:]] = value
            else:
                put(body, name.split("."), value)
        return f"{self.line}?{urlencode(query)} {json.dumps(body)}"


def field_paths(message, prefix: str = "") -> Iterator[str]:
    """Yield the JSON paths of a message's fields. A list or a ``Driver`` counts as one field."""
    for word in FORMS[message.name].split():
        key, _, name = word.strip("*!?~").partition("=")
        field = message.fields_by_name[name or snake_case(key)]
        inner = field.message_type
        if word.startswith("*"):
            yield from field_paths(inner, prefix)
        elif inner and inner.name in FORMS.keys() - {"Driver"} and not field.is_repeated:
            yield from field_paths(inner, f"{prefix}{key}.")
        else:
            yield prefix + key


def _stored(path: str, value: str) -> dict[str, Option]:
    """Return an option whose effect is that the API shows its value."""
    return {path: Option(value, f'"{path.rpartition(".")[2]}": {value}')}


def _ineffective(path: str) -> dict[str, Option]:
    return {path: Option("7", f"{path.rpartition('.')[2]} has no effect")}


_SPEC = {
    "Name": Option('"other"'),
    **_stored("Labels", '{"site": "a"}'),
    **_stored("Orchestration.TaskHistoryRetentionLimit", "0"),
    **_stored("Raft.SnapshotInterval", "7000"),
    **_ineffective("Raft.KeepOldSnapshots"),
    **_ineffective("Raft.LogEntriesForSlowFollowers"),
    **_ineffective("Raft.ElectionTick"),
    **_ineffective("Raft.HeartbeatTick"),
    **_stored("Dispatcher.HeartbeatPeriod", "7000000000"),
    **_stored("CAConfig.NodeCertExpiry", "172800000000000"),
    "CAConfig.ExternalCAs": Option('[{"Protocol": "cfssl", "URL": "https://ca.test"}]'),
    "CAConfig.SigningCACert": Option("$ca_cert", "$ca_text", '{"CAConfig.SigningCAKey": $ca_key}'),
    "CAConfig.SigningCAKey": Option("$ca_key", "$ca_text", '{"CAConfig.SigningCACert": $ca_cert}'),
    **_stored("CAConfig.ForceRotate", "7"),
    **_stored("TaskDefaults.LogDriver", '{"Name": "local"}'),
    "EncryptionConfig.AutoLockManagers": Option("true", '"UnlockKey": "SWMKEY'),
}
_USELESS = (
    "Name Raft.KeepOldSnapshots Raft.LogEntriesForSlowFollowers Raft.ElectionTick"
    " Raft.HeartbeatTick CAConfig.ExternalCAs"
)
_NODE = {
    "AdvertiseAddr": Option('"$second"', r"\nNodeAddress: $second"),
    "DataPathAddr": Option('"$third"', "DataPathAddress: $third"),
    "ListenAddr": Option('"0.0.0.0:2400"', "ListenAddress: .*:2400"),
    **_stored("Availability", '"pause"'),
    "Unknown": Option("1", r'"keys": \["unknown"'),
}
_ROTATED = 'w2: until GET /swarm =~ "RootRotationInProgress": false'
_OBSERVE = (_ROTATED, *SPARE, "w2: GET /swarm/unlockkey")
_NEW = Request(
    "w2: POST /swarm/init",
    observe=_OBSERVE,
    after=LEAVE,
    is_slow=True,
    is_release=True,
    body='{"AdvertiseAddr": "$first"}',
)
_SECRETS = "swarm join-token -q worker; swarm join-token -q manager; swarm unlock-key -q"

REQUESTS = {
    "POST /swarm/init": Command(
        {
            "new": _NEW,
            "recovery": replace(
                _NEW, before=INIT, is_release=False, body='{"ForceNewCluster": true}'
            ),
        },
        {
            **_NODE,
            **{
                f"Spec.{path}": replace(option, needs=option.needs.replace('{"', '{"Spec.'))
                for path, option in _SPEC.items()
            },
            "AutoLockManagers": _SPEC["EncryptionConfig.AutoLockManagers"],
            "DataPathPort": Option("4800", '"DataPathPort": 4800|--data-path-port'),
            "DefaultAddrPool": Option('["10.77.0.0/16"]', '"10.77.0.0/16"|--default-addr-pool '),
            "SubnetSize": Option("26", '"SubnetSize": 26|-mask-length'),
        },
        useless=" ".join(f"Spec.{path}" for path in _USELESS.split()) + " SubnetSize Unknown",
        modal="ForceNewCluster",
    ),
    "POST /swarm/join": Command(
        {
            "worker": Request(
                "w2: POST /swarm/join",
                observe=JOINED,
                after=UNJOIN,
                is_slow=True,
                is_release=True,
                body='{"AdvertiseAddr": "$first", "RemoteAddrs": ["$manager"],'
                ' "JoinToken": "$token"}',
            )
        },
        _NODE,
        modal="RemoteAddrs JoinToken",
        useless="Unknown",
    ),
    "POST /swarm/update": Command(
        {
            "plain": Request(
                "w2: POST /swarm/update",
                INIT,
                _OBSERVE,
                LEAVE,
                is_release=True,
                is_slow=True,
                source="w2: GET /swarm",
            )
        },
        _SPEC,
        useless=_USELESS,
    ),
    "POST /swarm/update?rotate": Command(
        {
            kind: Request(
                "POST /swarm/update",
                before=(f"update --autolock={locked}", f"sh ({_SECRETS}) >$files/secrets; true"),
                observe=(f"sh ({_SECRETS}) | diff - $files/secrets | grep -c '^<'",),
                after=("update --autolock=false",),
                source="GET /swarm",
                is_release=True,
            )
            for kind, locked in (("plain", False), ("autolock", True))
        },
        dict.fromkeys(
            ("?rotateManagerToken", "?rotateManagerUnlockKey", "?rotateWorkerToken"), Option("1")
        ),
    ),
    "POST /nodes/{name}/update": Command(
        {
            "worker": Request(
                "POST /nodes/w1/update",
                before=("node update --label-add a=1 w1",),
                observe=("node inspect --format '{{json .Spec}}' w1",),
                after=("node update --availability active --role worker w1",),
                source="GET /nodes/w1",
            )
        },
        {
            "Labels": Option('{"a": "2"}'),
            "Role": Option('"manager"'),
            "Availability": Option('"pause"'),
            "Name": Option('"w1"'),
        },
    ),
}
