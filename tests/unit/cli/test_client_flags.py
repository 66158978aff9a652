"""``--clients`` and its relatives never open a port by accident."""

import click
import pytest

from swarmctl.cli.services.addressing import edit_ports
from swarmctl.cli.services.allowlist_flags import edit_clients

ALL, PORT = "overswarm.clients", "overswarm.clients.80"


@pytest.mark.parametrize(
    ("before", "flags", "after"),
    [
        ({PORT: "::9"}, {"--clients": ["80=::1", "80=::2"]}, {PORT: "::1, ::2"}),
        ({PORT: "::1"}, {"--clients-rm": ["80=::1"]}, {PORT: "none"}),
        ({ALL: "::1"}, {"--clients-add": ["80=::2"]}, {ALL: "::1", PORT: "::1, ::2"}),
        ({ALL: "::1"}, {"--clients": ["80=any"]}, {ALL: "::1", PORT: "any"}),
    ],
)
def test_edits(before, flags, after):
    spec = {"Labels": before}
    edit_clients(spec, flags)
    assert spec["Labels"] == after


@pytest.mark.parametrize(
    ("labels", "error"),
    [({}, "it has: any"), ({PORT: "::/64"}, "it has: ::/64"), ({f"{PORT}/tcp": "::1"}, "protocol")],
)
def test_a_removal_without_effect_is_refused(labels, error):
    with pytest.raises(click.BadParameter, match=error):
        edit_clients({"Labels": labels}, {"--clients-rm": ["80=::1"]})


@pytest.mark.parametrize(
    ("flags", "warns"),
    [
        ({"--clients-rm": ["::1"]}, True),
        ({"--clients": ["none"]}, True),
        ({"--clients-rm": ["::1", "80=::1"]}, False),
        ({"--clients-add": ["81=::2"]}, False),
    ],
)
def test_a_change_for_all_ports_names_those_with_their_own_list(flags, warns, capsys):
    edit_clients({"Labels": {ALL: "::1", PORT: "::1"}}, flags)
    assert ("port 80 keeps its own list (::1)" in capsys.readouterr().err) is warns


@pytest.mark.parametrize(("added", "stays"), [((), False), (["80:81"], True), (["81:80"], True)])
def test_a_list_goes_with_its_port_unless_another_takes_its_place(added, stays):
    spec = {"Labels": {PORT: "none"}}
    edit_ports(spec, ["80:80"], ())
    edit_ports(spec, added, ["80"])
    assert (PORT in spec["Labels"]) is stays
