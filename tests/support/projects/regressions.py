"""Small projects that once differed silently from Compose, or did not start."""

from __future__ import annotations

from typing import Any

from support.projects.model import Case, Version
from support.projects.needs import COMPLETED, HEALTHY, SLOW_SECONDS, STARTED, project, service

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

_SLOW = {"SECONDS_TO_START": SLOW_SECONDS + 15}

STARTUPS: dict[str, Version] = {
    "cluster": project(one=service(check="0s", PEER="two"), two=service(check="0s", PEER="one")),
    "name of a dependent": project(
        front=service(check="3m", RESOLVES="filter"), filter=service(after={"front": STARTED})
    ),
    "name of a dependent that is not restarted": project(
        front=service(check="0s", RESOLVES="filter"),
        filter=service(restart="no", after={"front": STARTED}),
    ),
    "slow database": project(
        db=service(check="3m", **_SLOW),
        app=service(after={"db": HEALTHY}),
        proxy=service(RESOLVES="app", MISSING="exit"),
    ),
    "slow migration": project(
        migrate=service(restart=None, finishes=True, **_SLOW),
        app=service(after={"migrate": COMPLETED}),
        proxy=service(CALLS="app", MISSING="exit"),
    ),
    "slow server without a health check": project(
        db=service(**_SLOW), app=service(after={"db": STARTED}, CALLS="db", MISSING="exit")
    ),
}
