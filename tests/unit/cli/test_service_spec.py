"""The specs that ``swarm service create`` and ``update`` send."""

from __future__ import annotations

import copy
import re
import shlex
from pathlib import Path

import click
import pytest

from swarm.api.docker.swarmkit import specs_pb2
from swarm.docker.convert import from_json, to_json
from swarm.errors import SwarmError
from swarmctl.cli.api import Api
from swarmctl.cli.containers.commands import volume
from swarmctl.cli.services.flags import COLLECTIONS, SETTINGS
from swarmctl.cli.services.mounts import mount
from swarmctl.cli.tree import swarm

DIGEST = f"sha256:{'ab' * 32}"


@pytest.fixture
def run(monkeypatch):
    """Run ``swarm service ...`` on the given spec; return the spec that it sends."""

    def run(line, spec=None):
        sent = []

        def get(_, target):
            kind, name = target.partition("?")[0].split("/")[1:]
            return {"ID": f"{kind}-{name}", "Version": {"Index": 1}, "Spec": copy.deepcopy(spec)}

        def call(_, method, target, body=None, headers=None):
            if target == "/distribution/r.example/db:16/json":
                return {"Descriptor": {"digest": DIGEST}}
            if method == "GET":
                raise SwarmError("no such image")
            sent.append(body)
            return {"ID": "id"}

        monkeypatch.setattr(Api, "get", get)
        monkeypatch.setattr(Api, "call", call)
        swarm.main(["service", *shlex.split(line)], standalone_mode=False)
        return sent[0]

    return run


def stored(spec):
    """Return a spec as the API returns it after storing it."""
    return to_json(from_json(specs_pb2.ServiceSpec, spec))


def container(spec):
    return stored(spec)["TaskTemplate"]["ContainerSpec"]


def test_options_become_the_fields_of_a_container(run):
    found = container(
        run(
            "create --image nginx --health-cmd true --health-interval 5s "
            "--stop-grace-period 1m30s --init --entrypoint 'sh -c'"
            " --host peer:192.0.2.9 --host six=[::1] --ulimit nofile=10:20 --cap-drop all "
            "--dns 192.0.2.53"
            " --secret pw --config src=site,target=/etc/site,uid=7,mode=0400 a"
        )
    )
    found.pop("Isolation", None)
    assert found == {
        "Image": "nginx",
        "Command": ["sh", "-c"],
        "Args": ["a"],
        "Init": True,
        "StopGracePeriod": 90 * 10**9,
        "Healthcheck": {"Test": ["CMD-SHELL", "true"], "Interval": 5 * 10**9},
        "Hosts": ["192.0.2.9 peer", "::1 six"],
        "DNSConfig": {"Nameservers": ["192.0.2.53"]},
        "CapabilityDrop": ["ALL"],
        "Ulimits": [{"Name": "nofile", "Soft": 10, "Hard": 20}],
        "Secrets": [
            {
                "File": {"Name": "pw", "UID": "0", "GID": "0", "Mode": 0o444},
                "SecretID": "secrets-pw",
                "SecretName": "pw",
            }
        ],
        "Configs": [
            {
                "File": {"Name": "/etc/site", "UID": "7", "GID": "0", "Mode": 0o400},
                "ConfigID": "configs-site",
                "ConfigName": "site",
            }
        ],
    }


def test_without_options_everything_is_left_to_the_image(run):
    assert run("create --image r.example/nginx:1") == {
        "Name": "nginx",
        "TaskTemplate": {"ContainerSpec": {"Image": "r.example/nginx:1", "Args": []}},
        "Mode": {"Replicated": {"Replicas": 1}},
        "EndpointSpec": {"Mode": "vip"},
    }


@pytest.mark.parametrize("setting", SETTINGS, ids=lambda setting: setting.names)
def test_every_setting_reaches_the_stored_spec_from_both_commands(run, setting):
    option = setting.names.split()[-1]
    if isinstance(setting.type, click.Choice):
        option += f"={setting.type.choices[-1]}"
    elif setting.type is not bool:
        option += "=1s" if getattr(setting.type, "name", "") == "duration" else "=1"
    plain = stored(run("create --image nginx"))
    created = stored(run(f"create --image nginx {option}"))
    assert created != plain
    assert stored(run(f"update {option} web", plain)) == created


ENTRIES = {
    "--publish": ("8080:80", "80"),
    "--network": ("name=blue,alias=a", "blue"),
    "--constraint": ("node.role==worker", "'node.role == worker'"),
    "--placement-pref": ("spread=node.labels.zone",) * 2,
    "--mount": ("src=v,dst=/data", "/data"),
    "--host": ("db:192.0.2.1", "db"),
    "--dns": ("192.0.2.1",) * 2,
    "--secret": ("src=pw,target=a", "pw"),
    "--config": ("site",) * 2,
    **dict.fromkeys(("--group", "--dns-search", "--dns-option"), ("a", "a")),
}


def leaves(value):
    if isinstance(value, dict):
        return {f"{key}.{leaf}" for key in value for leaf in leaves(value[key])}
    return {repr(value)} if value else set()


@pytest.mark.parametrize("collection", COLLECTIONS, ids=lambda collection: collection.names)
def test_every_collection_can_be_extended_and_emptied(run, collection):
    option = collection.names.split()[-1]
    added, removed = ENTRIES.get(option, ("nofile=1", "nofile"))
    plain = stored(run("create --image nginx"))
    created = stored(run(f"create --image nginx {option} {added}"))
    assert leaves(created) > leaves(plain)
    assert stored(run(f"update {option}-add {added} web", plain)) == created
    assert stored(run(f"update {option}-add {added} web", created)) == created
    assert leaves(stored(run(f"update {option}-rm {removed} web", created))) == leaves(plain)
    assert stored(run(f"update {option}-rm {removed} web", plain)) == plain


@pytest.mark.parametrize(
    ("before", "change", "after"),
    [
        ("--replicas 3", "--replicas 0", "--replicas 0"),
        ("--update-parallelism 2", "--update-parallelism 0", "--update-parallelism 0"),
        ("--update-delay 5s", "--update-delay 0", "--update-delay 0s"),
        ("--hostname a -- x", "--hostname '' --args ''", ""),
        ("--read-only --tty --init", "--read-only=false -t=0 --init=False", "--init=false"),
        ("", "--tty --read-only --tty=false --read-only=0", ""),
        ("", "--tty=false -t --init=false --init=true", "--tty --init"),
        ("--tty", "-qt --tty=false", ""),
        ("", "--args --tty=false", "-- --tty=false"),
        ("-p 8080:80 -p 81", "--publish-add 8080:8000", "-p 81 -p 8080:8000"),
        ("-p 8080:80 -p 8081:80", "--publish-rm 8080:80", "-p 8081:80"),
        ("--no-healthcheck", "--health-retries 2", "--health-retries 2"),
        ("--cap-drop net_raw", "--cap-add CAP_NET_RAW", "--cap-add CAP_NET_RAW"),
        (
            "--log-driver a --log-opt x=1",
            "--log-driver b --log-opt y=2",
            "--log-driver b --log-opt y=2",
        ),
        ("--log-opt x=1", "--log-opt y=2", "--log-opt x=1 --log-opt y=2"),
        ("--secret src=v1,target=pw", "--secret-add src=v2,target=pw", "--secret src=v2,target=pw"),
        (
            "--mode replicated-job --replicas 4",
            "--replicas 9",
            "--mode replicated-job --replicas 9 --max-concurrent 4",
        ),
    ],
)
def test_updates(run, before, change, after):
    updated = run(f"update {change} web", stored(run(f"create --name web --image nginx {before}")))
    assert stored(updated) == stored(run(f"create --name web --image nginx {after}"))


def test_variables_come_from_files_options_and_the_environment(run, tmp_path, monkeypatch):
    monkeypatch.setenv("MINE", "1")
    monkeypatch.delenv("UNSET", raising=False)
    (tmp_path / "env").write_text("A=file\nB=file\n")
    options = f"-e B=option --env-file {tmp_path}/env -e MINE -e UNSET"
    expected = ["A=file", "B=option", "MINE=1"]
    assert container(run(f"create --image nginx {options}"))["Env"] == [*expected, "UNSET"]
    assert run(f"create {options} true")["TaskTemplate"]["ProcessSpec"]["Env"] == expected


@pytest.mark.parametrize(
    "option",
    [
        "--health-retries 1",
        "--no-healthcheck",
        "--tty",
        "--cap-add X",
        "--stop-grace-period 1s",
        "--secret a",
        "--log-opt a=b",
        "--with-registry-auth",
    ],
)
def test_commands_refuse_what_only_images_support(run, option):
    with pytest.raises(click.UsageError, match=f"{option.split()[0]} applies only"):
        run(f"create {option} -- true")


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("create --no-healthcheck --health-cmd x", "conflicts"),
        ("create --host peer", "HOST:IP"),
        ("create --dns example.com", "not an IP address"),
        ("create --ulimit nofile=many", "SOFT"),
        ("create --limit-memory much", "size"),
        ("create --limit-cpu -1", "CPUs"),
        ("create --init=perhaps", "not true or false"),
        ('create --entrypoint "sh \'"', "no closing quotation"),
        ("create --secret src=a,mode=999", "octal"),
        ("create --constraint node.rol==worker", "unknown key"),
        ("create --placement-pref spread=node.role==manager", "is not spread=KEY"),
        ("create --placement-pref pack=node.labels.zone", "is not spread=KEY"),
        ("create --mode global --replicas 0", "replicated or replicated-job"),
        ("create --max-concurrent 0", "replicated-job"),
        ("create --vip gold", "not an IP address"),
        ("create --slot-address 0=10.0.0.5", "unknown label"),
    ],
)
def test_invalid_values_are_refused(run, line, text):
    with pytest.raises((click.ClickException, SwarmError), match=text):
        run(f"{line} --image nginx")


def test_mounts_have_dockers_syntax():
    assert mount("type=bind,src=/a b,dst=/data,readonly,bind-propagation=rslave") == {
        "Type": "bind",
        "Source": "/a b",
        "Target": "/data",
        "ReadOnly": True,
        "BindOptions": {"Propagation": "rslave"},
    }
    found = mount('source=data,target=/data,"volume-opt=o=addr=a,rw",volume-nocopy')
    assert found["VolumeOptions"] == {
        "DriverConfig": {"Options": {"o": "addr=a,rw"}},
        "NoCopy": True,
    }
    found = mount("type=tmpfs,destination=/t,tmpfs-size=1m,tmpfs-mode=1770")
    assert found["TmpfsOptions"] == {"SizeBytes": 1 << 20, "Mode": 0o1770}
    assert volume("/a:/b:ro") == specs_pb2.Mount(source="/a", target="/b", read_only=True)
    assert volume("./a:/b").source == str(Path("a").absolute())


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        ("type=bind,source=/a", "target"),
        ("type=bind,source=a,target=/b", "absolute"),
        ("type=disk,target=/b", "disk"),
        ("colour=red,target=/b", "colour"),
        ("type=tmpfs,source=/a,target=/b", "no source"),
        ("type=tmpfs,target=/b,volume-nocopy", "takes no volume-"),
        ("target=/b,readonly=perhaps", "perhaps"),
        ("", "target is required"),
    ],
)
def test_invalid_mounts_are_refused(text: str, reason: str) -> None:
    with pytest.raises(click.BadParameter, match=reason):
        mount(text)


@pytest.mark.parametrize("text", ["/a", "name:/b", "/a:b", "/a:/b:z"])
def test_invalid_volumes_are_refused(text: str) -> None:
    with pytest.raises(click.BadParameter, match="SOURCE:TARGET"):
        volume(text)


def labels(spec):
    return {key.removeprefix("overswarm."): value for key, value in spec["Labels"].items()}


def test_addresses_of_ports_become_labels(run):
    spec = run(
        "create -p 10.1.0.0/16:5432:5432 -p [fd00::/64]:5432:5432 -p 127.0.0.1::53/udp -p 80:80"
        " -p mode=host,published=9000,target=90,address=::1,address=0.0.0.0 true"
    )
    assert len(stored(spec)["EndpointSpec"]["Ports"]) == 4
    expected = {
        "publish.5432/tcp": "10.1.0.0/16,fd00::/64",
        "publish.53/udp": "127.0.0.1",
        "publish.9000/tcp": "::1,0.0.0.0/0",
    }
    assert labels(spec) == expected
    assert labels(run("update --publish-add 5432:6432 db", stored(spec))) == expected
    changed = run(
        "update --publish-rm 53/udp --publish-rm [fd00::/64]:5432:5432"
        " --publish-rm 90 --publish-add 9000:90 --publish-add 127.0.0.1:80:80 db",
        stored(spec),
    )
    assert labels(changed) == {"publish.5432/tcp": "10.1.0.0/16", "publish.80/tcp": "127.0.0.1"}
    with pytest.raises(click.BadParameter, match=r"on all addresses, not on 127\.0\.0\.1"):
        run("update --publish-rm 127.0.0.1:80:80 db", stored(spec))
    with pytest.raises(click.BadParameter, match="with different addresses"):
        run("create -p 127.0.0.1:80:80 -p 80:80 true")


def test_fixed_addresses_and_names_become_labels(run):
    spec = run(
        "create --vip 10.0.1.9 --vip fd00::9 --slot-address 1=10.0.1.11 --slot-address 1=fd00::11"
        " --slot-address 2=10.0.1.12 --srv pg=5432 --srv dns=53/udp --discovery early true"
    )
    assert labels(spec) == {
        "vip": "10.0.1.9,fd00::9",
        "address.1": "10.0.1.11,fd00::11",
        "address.2": "10.0.1.12",
        "srv.pg": "5432",
        "srv.dns/udp": "53",
        "discovery": "early",
    }
    changed = run(
        "update --vip '' --slot-address-rm 1 --slot-address-add 2=10.0.1.22 --srv-rm pg/tcp"
        " --discovery healthy db",
        stored(spec),
    )
    assert labels(changed) == {"address.2": "10.0.1.22", "srv.dns/udp": "53"}


def test_only_discovery_after_health_ends_the_fallback(run):
    spec = stored(run("create --label overswarm.discovery.fallback=true true"))
    assert "discovery.fallback" in labels(run("update --discovery early db", spec))
    assert not labels(run("update --discovery healthy db", spec))


def test_devices_and_privileges_are_labels(run):
    spec = run("create --image vpn --device /dev/net/tun --device /dev/a:/dev/x:r --privileged")
    assert spec["Labels"] == {
        "overswarm.devices": "/dev/a:/dev/x:r,/dev/net/tun",
        "overswarm.privileged": "true",
    }
    spec = run("update --device-add /dev/b:/dev/x --device-rm /dev/net/tun vpn", spec)
    assert spec["Labels"]["overswarm.devices"] == "/dev/b:/dev/x"
    assert run("update --device-rm /dev/b --privileged=false vpn", spec)["Labels"] == {}
    with pytest.raises(click.BadParameter, match="has no device /dev/c"):
        run("update --device-rm /dev/c vpn", spec)


@pytest.mark.parametrize(("swap", "size"), [("1m", 1 << 20), ("0", 0), ("-1", -1)])
def test_swap_options(run, swap, size):
    spec = run(f"create --image a --limit-memory 8m --memory-swap {swap} --memory-swappiness 0")
    resources = stored(spec)["TaskTemplate"]["Resources"]
    assert (resources["SwapBytes"], resources["MemorySwappiness"]) == (size, 0)


@pytest.mark.parametrize(
    ("option", "value", "suffix"),
    [
        ("--affinity", "client", ""),
        ("--prefer", "local", ""),
        ("--weight", "4", ""),
        ("--grace", "0", ""),
        ("--allow", "80 from web", ""),
        ("--outbound", "443 to any", ""),
        ("--clients", "192.0.2.0/24", ""),
        ("--device", "/dev/fuse", ""),
        ("--vip", "10.0.0.9", ""),
        ("--slot-address", "1=10.0.0.9", ".1"),
        ("--srv", "http=80", ".http"),
    ],
)
def test_an_option_sets_the_label_that_its_help_names(run, option, value, suffix):
    context = click.Context(swarm)
    create = swarm.get_command(context, "service").get_command(context, "create")
    (text,) = (param.help for param in create.params if option in param.opts)
    label = re.search(r"\(label ([a-z.]+[a-z])", text)[1] + suffix
    labels = run(f"create --image nginx {option} '{value}'")["Labels"]
    assert list(labels) == [label]
    assert labels[label].startswith(value.rpartition("=")[2])


@pytest.mark.parametrize("command", ["create", "update db"])
@pytest.mark.parametrize(
    ("options", "image", "warns"),
    [
        ("r.example/db:16", f"r.example/db:16@{DIGEST}", False),
        ("r.example/db:16 --no-resolve-image", "r.example/db:16", False),
        (f"other@{DIGEST}", f"other@{DIGEST}", False),
        ("overswarm.invalid/db:1", "overswarm.invalid/db:1", False),
        ("local", "local", True),
    ],
)
def test_a_tag_is_pinned_to_its_digest(run, capsys, command, options, image, warns):
    old = stored(run("create --image old --no-resolve-image"))
    assert container(run(f"{command} --image {options}", old))["Image"] == image
    assert ("may run different versions" in capsys.readouterr().err) == warns


def test_an_update_without_an_image_keeps_the_tag(run):
    old = stored(run("create --image r.example/db:16 --no-resolve-image"))
    assert container(run("update --force db", old))["Image"] == "r.example/db:16"
