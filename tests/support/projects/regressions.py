"""Small projects in which ``swarm deploy`` once differed from Compose without saying so."""

from __future__ import annotations

from typing import Any

from support.projects.model import Case

_JOB = {"command": ["exit", "0"]}
_AFTER_JOB = {"depends_on": {"job": {"condition": "service_completed_successfully"}}}
_ON_WORKER = {"deploy": {"placement": {"constraints": ["node.role==worker"]}}}


def _one_service(**settings: Any) -> Case:
    return [{"services": {"web": settings}}]


REGRESSIONS: dict[str, Case] = {
    "stop grace period": _one_service(stop_grace_period="1m30s"),
    "order of hosts": _one_service(extra_hosts=["two.test=127.0.0.7", "two.test=127.0.0.6"]),
    "placeholder": _one_service(environment={"TEMPLATE": "{{.Node.Hostname}}"}),
    "soft memory limit": _one_service(mem_reservation="16m"),
    "hostname": _one_service(hostname="box", networks={"default": {"aliases": ["old"]}}),
    "bound port": _one_service(environment={"BIND": "hostname"}, ports=["${PORT}0:8000"]),
    "first volume": [
        {"services": {"job": _JOB | _ON_WORKER, "web": _AFTER_JOB | _ON_WORKER}},
        {
            "services": {
                "job": _JOB | {"volumes": ["data:/mnt/data"]},
                "web": _AFTER_JOB | {"image": "probe:volume"},
            },
            "volumes": {"data": {}},
        },
    ],
    "init job and the image's files": [
        {
            "services": {
                "job": _JOB | {"volumes": ["site:/mnt/empty"]},
                "web": _AFTER_JOB | {"volumes": ["site:/mnt/shipped"]},
            },
            "volumes": {"site": {}},
        }
    ],
    "changed inline config": [
        {"services": {"web": {"configs": ["conf"]}}, "configs": {"conf": {"content": content}}}
        for content in ("first", "second")
    ],
    "link": [{"services": {"db": {}, "web": {"links": ["db:upstream"]}}}],
    "link to a named container": [
        {"services": {"db": {"container_name": "legacy"}, "web": {"links": ["db"]}}}
    ],
    "pushed image without the volume": [*_one_service(image="probe:volume"), *_one_service()],
    "owner and mode of files": [
        {
            "services": {
                "web": {
                    "secrets": ["key"],
                    "configs": [{"source": "conf", "uid": "1000", "gid": "50", "mode": 0o440}],
                }
            },
            "secrets": {"key": {"file": "file"}},
            "configs": {"conf": {"file": "file"}},
            "x-files": {"file": {"owner": 1000}},
        }
    ],
}
