"""The specs that Compose's real output is translated to."""

import json

import pytest

from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.docker.convert import from_json, to_json
from swarm.docker.file_targets import FOR_USER
from swarm.docker.task_templates import expand_sample
from swarm.errors import InvalidArgumentError
from swarm.model import Annotations
from swarmctl.cli.deploy.proxies import proxy_variables
from swarmctl.deploy.ports import describe_ports
from swarmctl.deploy.translate import translate

pytestmark = pytest.mark.long


def web_spec(stack):
    assert stack.report.errors == []
    spec = stack.services["shop_web"].spec
    assert from_json(ServiceSpec, to_json(spec)) == spec  # the API receives all of it
    return spec


def test_dollars_and_braces_reach_the_container_as_under_compose(resolve, directory, cluster):
    (directory / ".env").write_text("TOKEN='a$$b\nc=$d'\n")
    project = resolve("""
        services:
          web:
            image: web
            command: [sh, -c, "echo $$HOME $$$$ {{x}}"]
            environment:
              FORMAT: "{{.Name}} {{{x}}} {{"
              SLOT: "{{.Task.Slot}}"
              TOKEN: $TOKEN
            secrets: [token]
            configs: [inline, variable]
        secrets:
          token: {environment: TOKEN}
        configs:
          inline: {content: "$$host {{x}}"}
          variable: {environment: TOKEN}
    """)
    stack = translate(project, cluster)
    stored = web_spec(stack).task.container
    container = expand_sample(stored, Annotations(name="shop_web"))
    assert container.args == ["sh", "-c", "echo $HOME $$ {{x}}"]
    assert container.env == ["FORMAT={{.Name}} {{{x}}} {{", "SLOT=1", "TOKEN=a$$b\nc=$d"]
    contents = {file.name: spec.data for file, spec in stack.files.items()}
    assert contents == {"token": b"a$$b\nc=$d", "variable": b"a$$b\nc=$d", "inline": b"$host {{x}}"}


def test_ports_keep_their_host_addresses(resolve, cluster):
    project = resolve("""
        services:
          web:
            image: web
            ports:
              - 127.0.0.1:5432:5432
              - "[::1]:5432:5432"
              - 127.0.0.1:53-54:53-54/udp
              - "53:53"
              - 127.0.0.1::70
              - 127.0.0.1:8000-8010:80
            deploy:
              labels: {overswarm.publish: 10.0.0.0/8}
          hidden: {image: web, ports: ["81:81"], networks: [inner]}
        networks:
          inner: {internal: true}
    """)
    stack = translate(project, cluster)
    assert describe_ports(web_spec(stack)) == [
        "publishes 53/tcp as 53 on 10.0.0.0/8",
        "publishes 53/udp as 53 on 127.0.0.1",
        "publishes 54/udp as 54 on 127.0.0.1",
        "publishes 5432/tcp as 5432 on 127.0.0.1, ::1",
        "publishes 70/tcp as a free port on 127.0.0.1",
        "publishes 80/tcp as 8000 on 127.0.0.1",
    ]
    assert describe_ports(stack.services["shop_hidden"].spec) == []


def test_single_host_keys_are_mapped(resolve, directory, cluster):
    (directory / "profile.json").write_text("{}")
    project = resolve("""
        services:
          client: {image: web, links: ["web:linked"]}
          web:
            image: web
            entrypoint: ""
            command: serve
            container_name: site
            restart: on-failure:5
            tmpfs: /run:size=1m,mode=755
            shm_size: 1g
            mem_limit: 100m
            memswap_limit: 150m
            cpus: 0.5
            pids_limit: 10
            ulimits: {core: 0}
            stop_grace_period: 1m0.5s
            extra_hosts: ["six:::1"]
            devices: ["/dev/dri:/dev/gpu:r"]
            security_opt: ["no-new-privileges:true", seccomp=profile.json, "label:level:s0:c1"]
            networks:
              default: {ipv4_address: 172.20.0.2}
        networks:
          default:
            ipam: {config: [{subnet: 172.20.0.0/24}]}
    """)
    stack = translate(project, cluster)
    spec = to_json(web_spec(stack))
    task = spec["TaskTemplate"]
    assert task["RestartPolicy"] == {"Condition": "on-failure", "MaxAttempts": 5}
    assert task["Networks"] == [{"Target": "shop_default", "Aliases": ["linked", "site", "web"]}]
    assert task["Resources"] == {
        "Limits": {"NanoCPUs": 500_000_000, "MemoryBytes": 100 << 20, "Pids": 10},
        "SwapBytes": 50 << 20,
    }
    container = task["ContainerSpec"]
    assert (container["Command"], container.get("Args")) == ([""], ["serve"])
    assert container["StopGracePeriod"] == 60_500_000_000
    assert container["Hosts"] == ["::1 six"]
    assert container["Ulimits"] == [{"Name": "core", "Soft": 0, "Hard": 0}]
    assert {mount["Target"]: mount["TmpfsOptions"] for mount in container["Mounts"]} == {
        "/dev/shm": {"SizeBytes": 1 << 30},
        "/run": {"SizeBytes": 1 << 20, "Mode": 0o755},
    }
    assert container["Privileges"] == {
        "NoNewPrivileges": True,
        "Seccomp": {"Mode": "custom", "Profile": "e30="},
        "SELinuxContext": {"Disable": False, "User": "", "Role": "", "Type": "", "Level": "s0:c1"},
    }
    assert spec["Labels"]["overswarm.devices"] == "/dev/dri:/dev/gpu:r"
    assert spec["Labels"]["overswarm.address.1"] == "172.20.0.2"
    assert stack.networks["shop_default"].ipam.configs[0].range == "172.20.0.128/25"


def test_all_problems_are_reported_together(resolve, directory, cluster):
    (directory / "empty").write_text("")
    project = resolve("""
        services:
          harmless: {image: web, cpu_shares: 5, runtime: runc, x-note: 1}
          sandboxed: {image: web, runtime: runsc}
          confined: {image: web, security_opt: [apparmor=strict]}
          offline: {image: web, network_mode: none}
          tunnelled: {image: web, network_mode: "service:harmless"}
          borrower: {image: web, volumes_from: [harmless]}
          twice: {image: web, ports: ["127.0.0.1:80:81", "80:82"]}
          lacking: {image: web, secrets: [empty, absent], volumes: ["old:/data"]}
          mistyped: {image: web, restart: sometimes}
          misnamed: {image: web, deploy: {endpoint_mode: random}}
          huge: {image: web, healthcheck: {retries: 9999999999}}
          balanced: {image: web, ports: ["91:91"], deploy: {endpoint_mode: dnsrr}}
          fixed:
            image: web
            networks: {default: {ipv4_address: 10.0.0.9}}
            deploy: {mode: global, update_config: {order: start-first}}
          widened:
            image: web
            ports: ["127.0.0.1:90:90"]
            deploy: {labels: {overswarm.publish.90/tcp: 0.0.0.0}}
        networks:
          default:
            driver_opts: {com.docker.network.bridge.host_binding_ipv4: 127.0.0.1}
        volumes:
          old: {external: true}
        secrets:
          empty: {file: empty}
          absent: {external: true}
    """)
    report = translate(project, cluster).report
    expected = [
        "sandboxed.runtime",
        "apparmor=strict",
        "network_mode none",
        "network_mode service:harmless",
        "borrower.volumes_from",
        "two different entries for 80/tcp",
        "dnsrr",
        "cannot have a fixed address",
        "cannot share a fixed address",
        "secret empty",
        "external secret absent",
        "external volume old",
        "'sometimes'",
        "endpoint_mode cannot be 'random'",
        "negative or too large",
        "overswarm.publish.90/tcp contradicts",
        "host_binding_ipv4",
    ]
    assert [text for text in expected if text not in "\n".join(report.errors)] == []
    assert len(report.errors) == len(expected)
    assert report.warnings == [
        "services.harmless.cpu_shares is ignored: use cpus or deploy.resources"
    ]


def test_a_missing_file_is_named(resolve):
    with pytest.raises(InvalidArgumentError, match=r"cannot read the file .*/missing"):
        resolve("{services: {web: {image: web, secrets: [key]}}, secrets: {key: {file: missing}}}")


def test_a_remote_engine_does_not_get_the_proxy_of_the_local_one(tmp_path, monkeypatch):
    proxies = {"default": {"noProxy": "all"}, "unix:///var/run/docker.sock": {"noProxy": "local"}}
    (tmp_path / "config.json").write_text(json.dumps({"proxies": proxies}))
    monkeypatch.setenv("DOCKER_CONFIG", str(tmp_path))
    monkeypatch.delenv("DOCKER_HOST", raising=False)
    assert proxy_variables()["NO_PROXY"] == "local"
    assert proxy_variables(is_remote=True)["NO_PROXY"] == "all"


def test_files_builds_and_proxies(resolve, directory, cluster, monkeypatch):
    for name, mode in (("script", 0o755), ("private", 0o600)):
        (directory / name).write_text(name)
        (directory / name).chmod(mode)
    proxies = {"default": {"httpProxy": "http://proxy:3128", "noProxy": "db"}}
    (directory / "config.json").write_text(json.dumps({"proxies": proxies}))
    monkeypatch.setenv("DOCKER_CONFIG", str(directory))
    project = resolve("""
        services:
          web:
            build: {context: ., secrets: [npm]}
            entrypoint: []
            environment: {NO_PROXY: own}
            configs: [script]
            secrets: [private, {source: private, target: strict, mode: 0400}]
            volumes:
              - /srv/a:/a
              - {type: bind, source: /srv/b, target: /b, bind: {create_host_path: false}}
          a-service-whose-name-is-longer-than-any-that-a-swarm-would-accept: {image: web}
        configs: {script: {file: script}}
        secrets: {private: {file: private}, npm: {file: absent}}
    """)
    stack = translate(project, cluster)
    container = web_spec(stack).task.container
    assert {file.name for file in stack.files} == {"script", "private"}
    modes = [file.file.mode for file in (*container.configs, *container.secrets)]
    assert modes == [0o555, FOR_USER | 0o600, FOR_USER | 0o400]
    assert stack.report.warnings == []
    assert container.env == [
        "HTTP_PROXY=http://proxy:3128",
        "NO_PROXY=own",
        "http_proxy=http://proxy:3128",
        "no_proxy=db",
    ]
    assert [mount.bind_options.create_mountpoint for mount in container.mounts] == [True, False]
    assert (container.command, container.args) == ([""], [])
    assert max(map(len, stack.services)) == 63
