"""Writes the tables of ``docs/reference/labels.md``: ``python -m tests.support.label_manual``."""

from pathlib import Path

from swarm.settings.labels import SETTINGS, Place
from swarm.settings.policy import OUTBOUND

PAGE = Path(__file__).parents[2] / "docs/reference/labels.md"
MARK = "<!-- The rest is written by: python -m tests.support.label_manual -->\n"
HEADINGS = {
    Place.SERVICE: "Labels of services",
    Place.NETWORK: "Labels of networks",
    Place.NETWORK_OPTION: "Options of networks",
    Place.FILE: "Labels of secrets and configs",
    Place.CLUSTER: "Labels of the cluster",
    Place.NODE: "Labels of nodes",
    Place.CONTAINER: "Labels of standalone containers",
}
RESTRICTIONS = {OUTBOUND: " (`swarm process run` only)"}
"""Restrictions on the last of a label's places."""


def page():
    lines = [PAGE.read_text().partition(MARK)[0] + MARK]
    for place in dict.fromkeys(label.places[0] for label in SETTINGS):
        lines += [f"## {HEADINGS[place]}", "", f"Set one with {place.how}.", ""]
        lines += ["| Key | Values | Meaning | Changing it |", "|---|---|---|---|"]
        for label in (label for label in SETTINGS if label.places[0] is place):
            meaning = "; also ".join((label.meaning, *(other.noun for other in label.places[1:])))
            meaning += RESTRICTIONS.get(label.key, "")
            meaning += f" (modes: {', '.join(label.modes)})" if label.modes else ""
            cells = (f"`{label.key}{label.suffix}`", label.values, meaning, label.change.value)
            lines.append(f"| {' | '.join(cells)} |")
        lines.append("")
    return "\n".join(lines)


if __name__ == "__main__":
    PAGE.write_text(page())
