"""Runs ``swarm doctor`` in a lab, and selects its checks."""

from __future__ import annotations

import json

TOPICS = ("tasks", "published", "overlay", "names", "outbound")


class Report:
    """The checks of one run, whose exit status matches them."""

    def __init__(self, lab, host, *words):
        result = lab.run(host, "swarm", "doctor", "--format=json", *words, timeout=180)
        assert result.stdout, result.stderr
        (report,) = json.loads(result.stdout)
        self.checks = report["Checks"]
        self.works = report["Works"]
        assert self.works == (result.returncode == 0) == (not self.select("failed"))

    def select(self, *statuses, names=None):
        return [
            check
            for check in self.checks
            if check["Status"] in statuses and (names is None or check["Name"] in names)
        ]

    def lines(self, *statuses, names=TOPICS):
        """Return the checks as "STATUS NAME FAULT: TEXT; FIX"."""
        return [
            f"{it['Status']} {it['Name']} {it.get('Fault', '')}: {it['Text']}; {it.get('Fix', '')}"
            for it in self.select(*statuses, names=names)
        ]

    @property
    def problems(self):
        """The failures and warnings of the tests of services."""
        return self.lines("failed", "warning", names=(*TOPICS, "traffic"))

    @property
    def passed(self):
        return {check["Name"] for check in self.select("ok", names=TOPICS)}

    @property
    def untested(self):
        return self.lines("unknown")

    def __repr__(self):
        return "\n".join(self.lines("ok", "failed", "warning", "unknown", names=None))
