"""Access rules, and the check of every call."""

from __future__ import annotations

import pytest
from google.protobuf import descriptor_pb2, descriptor_pool
from google.protobuf.descriptor import MethodDescriptor
from hypothesis import given
from hypothesis import strategies as st

from manager.rpc.access import MAX_FORWARDED_VALUE, Access, Caller, access_of, check_access
from swarm.api.docker.swarmkit import dispatcher_pb2
from swarm.api.overswarm.v1 import options_pb2
from swarm.errors import Denial, InvariantError, PermissionDeniedError
from swarm.identity.certs import Identity, PeerIdentity, Role

ORG = "ours"
OPEN = Access(roles=frozenset(), open=True, leader=True)
WORKERS = Access(roles=frozenset({Role.WORKER, Role.MANAGER}), open=False, leader=True)
MANAGERS = Access(roles=frozenset({Role.MANAGER}), open=False, leader=True)


def peer(role: Role | None, *, org: str = ORG, node: str = "n") -> PeerIdentity:
    identity = None if role is None else Identity(node_id=node, cluster_id=org, role=role)
    return PeerIdentity(address="192.0.2.7:1000", identity=identity)


def decide(
    access: Access, who: PeerIdentity, metadata: tuple[tuple[str, str | bytes], ...] = ()
) -> Caller:
    return check_access(
        access, who, metadata, cluster_id=ORG, removed={"gone"}, demoted=lambda *_: False
    )


@pytest.mark.parametrize(
    ("access", "role", "org", "node", "passes"),
    [
        (WORKERS, Role.WORKER, ORG, "n", True),
        (WORKERS, Role.MANAGER, ORG, "n", True),
        (MANAGERS, Role.MANAGER, ORG, "n", True),
        (MANAGERS, Role.WORKER, ORG, "n", False),
        (WORKERS, Role.SCHEDULER, ORG, "n", False),
        (WORKERS, Role.WORKER, "theirs", "n", False),
        (WORKERS, Role.WORKER, ORG, "gone", False),
        (WORKERS, None, ORG, "n", False),
    ],
)
def test_role_cluster_and_membership_are_checked(
    access: Access, role: Role | None, org: str, node: str, passes: bool
) -> None:
    who = peer(role, org=org, node=node)
    if passes:
        assert decide(access, who).node_id == node
    else:
        with pytest.raises(PermissionDeniedError):
            decide(access, who)


def test_a_demoted_manager_has_a_workers_rights() -> None:
    """Its certificate names it a manager for up to 90 days."""

    def check(access: Access, node: str) -> Caller:
        who = peer(Role.MANAGER, node=node)
        return check_access(
            access, who, (), cluster_id=ORG, removed=(), demoted=lambda node_id, _: node_id == "old"
        )

    with pytest.raises(PermissionDeniedError, match="role swarm-worker may not"):
        check(MANAGERS, "old")
    assert check(MANAGERS, "n").node_id == "n"
    assert check(WORKERS, "old").node_id == "old"


@pytest.mark.parametrize(
    "who",
    [
        peer(None),
        peer(Role.WORKER, org="theirs"),
        peer(Role.MANAGER, node="gone"),
    ],
)
def test_open_calls_know_no_identity_of_others(who: PeerIdentity) -> None:
    caller = decide(OPEN, who)
    assert caller.peer.identity is None
    with pytest.raises(InvariantError):
        _ = caller.node_id


def test_open_calls_know_the_identity_of_members() -> None:
    assert decide(OPEN, peer(Role.WORKER)).node_id == "n"


@pytest.mark.parametrize(
    ("address", "host"),
    [("192.0.2.7:1000", "192.0.2.7"), ("[2001:db8::1]:1", "2001:db8::1"), ("", "")],
)
def test_the_callers_address_comes_without_its_port(address: str, host: str) -> None:
    assert Caller(peer=PeerIdentity(address=address)).address == host


class TestForwarding:
    WORKER = (
        ("forwarded_cert", "true"),
        ("forwarded_cert_cn", "w"),
        ("forwarded_cert_org", ORG),
        ("forwarded_cert_ou", "swarm-worker"),
        ("remote_addr", "198.51.100.1:7"),
    )

    def test_the_original_caller_is_the_caller(self) -> None:
        caller = decide(WORKERS, peer(Role.MANAGER), self.WORKER)
        identity = Identity(node_id="w", cluster_id=ORG, role=Role.WORKER)
        assert (caller.peer.identity, caller.address) == (identity, "198.51.100.1")

    def test_the_rights_of_the_forwarding_manager_do_not_count(self) -> None:
        with pytest.raises(PermissionDeniedError):
            decide(MANAGERS, peer(Role.MANAGER), self.WORKER)

    @pytest.mark.parametrize(
        "who",
        [
            peer(None),
            peer(Role.WORKER),
            peer(Role.MANAGER, org="theirs"),
            peer(Role.MANAGER, node="gone"),
        ],
    )
    def test_only_current_managers_may_forward(self, who: PeerIdentity) -> None:
        for access in (OPEN, WORKERS, MANAGERS):
            with pytest.raises(PermissionDeniedError):
                decide(access, who, self.WORKER)

    @pytest.mark.parametrize(
        "missing", ["forwarded_cert_cn", "forwarded_cert_org", "forwarded_cert_ou"]
    )
    def test_an_empty_value_counts_as_no_certificate(self, missing: str) -> None:
        metadata = tuple((k, "" if k == missing else v) for k, v in self.WORKER)
        assert decide(OPEN, peer(Role.MANAGER), metadata).peer.identity is None
        with pytest.raises(PermissionDeniedError):
            decide(WORKERS, peer(Role.MANAGER), metadata)

    def test_invalid_forwarding_metadata_is_rejected(self) -> None:
        for marks in (["false"], ["true", "true"]):
            metadata = tuple(("forwarded_cert", mark) for mark in marks)
            with pytest.raises(PermissionDeniedError):
                decide(OPEN, peer(Role.MANAGER), metadata)

    def test_forwarding_metadata_is_ignored_without_its_marker(self) -> None:
        assert decide(WORKERS, peer(Role.WORKER), self.WORKER[1:]).node_id == "n"

    def test_a_removed_original_caller_is_refused(self) -> None:
        metadata = tuple((k, "gone" if k.endswith("_cn") else v) for k, v in self.WORKER)
        with pytest.raises(PermissionDeniedError, match="removed") as caught:
            decide(WORKERS, peer(Role.MANAGER), metadata)
        assert caught.value.denial is Denial.REMOVED_NODE

    @given(
        st.lists(
            st.tuples(
                st.sampled_from([key for key, _ in WORKER]),
                st.text(max_size=2 * MAX_FORWARDED_VALUE) | st.binary(max_size=64),
            ),
            max_size=8,
        )
    )
    def test_metadata_cannot_extend_a_workers_rights(
        self, metadata: list[tuple[str, str | bytes]]
    ) -> None:
        with pytest.raises(PermissionDeniedError):
            decide(MANAGERS, peer(Role.WORKER), tuple(metadata))


class TestContracts:
    def test_the_access_rule_is_read_from_the_contract(self) -> None:
        method = dispatcher_pb2.DESCRIPTOR.services_by_name["Dispatcher"].methods_by_name["Session"]
        assert access_of(method) == WORKERS

    @pytest.mark.parametrize(
        "declared",
        [
            None,
            options_pb2.Access(),
            options_pb2.Access(roles=["swarm-worker"], open=True),
            options_pb2.Access(roles=["swarm-emperor"]),
        ],
    )
    def test_an_rpc_needs_a_valid_access_rule(self, declared: options_pb2.Access | None) -> None:
        with pytest.raises(InvariantError):
            access_of(_method(declared))


def _method(declared: options_pb2.Access | None) -> MethodDescriptor:
    """Return a method of a contract with this access rule."""
    pool = descriptor_pool.DescriptorPool()
    file = descriptor_pb2.FileDescriptorProto(name="x.proto", package="x", syntax="proto3")
    file.message_type.add(name="M")
    method = file.service.add(name="S").method.add(name="R", input_type=".x.M", output_type=".x.M")
    if declared is not None:
        method.options.Extensions[options_pb2.access].CopyFrom(declared)
    pool.AddSerializedFile(file.SerializeToString())
    found: MethodDescriptor = pool.FindServiceByName("x.S").methods_by_name["R"]
    return found
