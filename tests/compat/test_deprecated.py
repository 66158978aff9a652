"""Deprecated names work, and warn."""

from __future__ import annotations

import importlib
from pathlib import Path

import pytest

import swarm.scheduler
from swarm.client import Client
from swarm.errors import PermissionDeniedError
from swarm.identity.certs import CertFault, CertificateError
from swarm.model import NodeTLSInfo, TaskSpec, TaskState
from swarm.scheduler import Refusal, RefusalReason, SchedulerClient, TaskPlacement
from swarmctl.compat import NAMES, wire
from swarmctl.compat.wrappers import Fault, Placement


@pytest.mark.parametrize("module", NAMES)
def test_every_old_name_warns_in_the_callers_file(module):
    for name in NAMES[module]:
        with pytest.warns(DeprecationWarning, match=f"{module}.{name} is deprecated") as seen:
            getattr(importlib.import_module(module), name)
        assert seen[0].filename == __file__


def test_other_names_are_still_errors():
    with pytest.raises(AttributeError, match="no attribute 'Nothing'"):
        _ = swarm.scheduler.Nothing


def test_old_arguments():
    with pytest.warns(DeprecationWarning, match="the argument (patience|open_) is deprecated"):
        client = SchedulerClient(["m1:2377"], open_=print, patience=3)
    assert (client._open_channel, client._call_timeout) == (print, 3)


def test_the_old_codec():
    message = wire.placement_to(Placement(node_id="n", service_id="s", slot=2))
    assert wire.placement_from_untrusted(message) == TaskPlacement(
        node_id="n", service_id="s", slot=2
    )
    message.ClearField("desired_state")
    assert wire.placement_from_untrusted(message).desired_state is TaskState.RUNNING
    refusal = Refusal(reason=RefusalReason.PORT_TAKEN, message="taken", port=80)
    assert wire.refusal_from(wire.refusal_to(refusal)) == refusal


def test_a_placement_cannot_bring_its_own_spec():
    with pytest.raises(PermissionDeniedError, match="create a service"):
        Placement(node_id="n", spec=TaskSpec())


def test_a_certificate_error_takes_its_arguments_in_either_order():
    for error in (
        CertificateError(Fault.EXPIRED, "it has expired"),
        CertificateError("it has expired", CertFault.EXPIRED),
    ):
        assert (str(error), error.fault) == ("it has expired", Fault.EXPIRED)


def test_the_issuer_keeps_its_first_names():
    info = NodeTLSInfo(cert_issuer_subject=b"subject", cert_issuer_public_key=b"key")
    assert (info.issuer_subject, info.issuer_public_key) == (b"subject", b"key")


def test_a_client_can_be_built_from_stubs():
    stubs = {name: object() for name in ("local", "control", "ca", "keys", "clients")}
    client = Client(path=Path("/run/swarm.sock"), **stubs)
    assert {name: getattr(client, name) for name in stubs} == stubs
    with pytest.raises(TypeError, match="needs a channel"):
        Client(local=stubs["local"])
