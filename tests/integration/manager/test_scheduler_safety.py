"""Retries, leases, conditions and certificate renewal, with a real manager and the library."""

from __future__ import annotations

import asyncio
import time
from contextlib import asynccontextmanager
from dataclasses import replace
from datetime import UTC, datetime

import pytest
from support.store.manager_groups import Group
from support.waiting import until

from manager.clock import Clock
from manager.cluster import scheduler_leases
from manager.cluster.changes import BATCH_SIZE
from manager.dispatcher.keepers import Keepers
from swarm.api import codec
from swarm.api.docker.swarmkit import control_pb2, specs_pb2
from swarm.api.overswarm.v1 import scheduler_pb2 as pb
from swarm.api.overswarm.v1.scheduler_pb2_grpc import ClientCertificatesStub, SchedulerStub
from swarm.errors import ConflictError, PermissionDeniedError
from swarm.identity.authority import new_key_and_csr
from swarm.identity.certs import CertificateError, certificates_untrusted, verify_chain
from swarm.model import (
    Annotations,
    IndexEntry,
    NetworkAttachmentConfig,
    NodeLease,
    NodeState,
    NodeStatus,
    TaskState,
)
from swarm.scheduler import (
    Lease,
    LeaseLostError,
    RefusalReason,
    TaskPlacement,
    WatchKind,
    connect,
    connect_local,
    load_credentials,
)

SECOND = 10**9
DAY = 86400
LEASE = 600


class Site:
    """A manager whose clock the test can set, with a worker, a service and a client."""

    def __init__(self, swarm, directory):
        self.swarm = swarm
        self.directory = directory
        self.offset = 0
        swarm.clock = Clock(wall=lambda: time.time_ns() + self.offset * SECOND)

    @property
    def stub(self):
        return SchedulerStub(self.swarm.local)

    async def create_service(self, name, *, mode="replicated", **task):
        spec = specs_pb2.ServiceSpec(
            annotations={"name": name}, task={"container": {"image": "nginx"}, **task}, **{mode: {}}
        )
        answer = await self.swarm.control.CreateService(control_pb2.CreateServiceRequest(spec=spec))
        return answer.service.id

    def slot(self, slot, **fields):
        placement = TaskPlacement(node_id=self.engine.node_id, service_id=self.service, slot=slot)
        return replace(placement, **fields)

    async def place(self, *slots, **options):
        answer = await self.client.create_tasks(map(self.slot, slots), **options)
        return [task.task_id for task in answer.placed]

    def wanted(self):
        tasks = self.swarm.view.tasks
        return sorted(task.slot for task in tasks if task.desired_state is TaskState.RUNNING)

    async def acquire(self, name="web"):
        request = pb.AcquireLeaseRequest(name=name, holder="copy", duration_ns=LEASE * SECOND)
        answer = await self.stub.AcquireLease(request)
        assert answer.holder == "copy"
        return codec.decode(Lease, answer.lease) if answer.HasField("lease") else None

    async def renew(self, lease):
        await self.stub.RenewLease(pb.RenewLeaseRequest(lease=codec.encode(lease)))

    async def issue(self, name, *, age=0, **fields):
        """Write the files of a certificate that was issued ``age`` seconds ago."""
        key, csr = new_key_and_csr()
        self.offset = -age
        answer = await ClientCertificatesStub(self.swarm.local).CreateClientCertificate(
            pb.CreateClientCertificateRequest(name=name, csr=csr, **fields)
        )
        self.offset = 0
        folder = self.directory / name
        folder.mkdir()
        for file, content in (("ca", answer.root), ("cert", answer.certificate), ("key", key)):
            (folder / f"{file}.pem").write_bytes(content)
        return load_credentials(folder)

    async def revoke(self, name):
        request = pb.RevokeClientCertificateRequest(name=name)
        await ClientCertificatesStub(self.swarm.local).RevokeClientCertificate(request)

    @asynccontextmanager
    async def connect(self, credentials):
        sockets = self.directory / "sockets"
        async with connect([self.swarm.target], credentials, directory=sockets) as client:
            yield client


@pytest.fixture
async def site(stopped_swarm, short_dir):
    site = Site(stopped_swarm, short_dir)
    await stopped_swarm.start()
    await stopped_swarm.network("blue")
    site.service = await site.create_service("web", networks=[{"target": "blue"}])
    site.engine = await stopped_swarm.worker()
    site.session = await site.engine.register()
    async with connect_local(stopped_swarm.run_dir / "manager/control.sock") as site.client:
        yield site
    await site.session.close()


class TestRetries:
    async def test_a_used_id_is_refused_for_any_other_request(self, site):
        client = site.client
        first, second, third = await site.place(1, 2, 3, request_id="r")
        await client.release([first], request_id="r")
        await client.set_desired_state([second], TaskState.SHUTDOWN, request_id="r")
        store = site.swarm.manager.store
        store.restore(store.index, store.snapshot())
        for call in (
            site.place(4, request_id="r"),
            site.place(1, 2, request_id="r"),
            site.place(1, 2, 3, 4, request_id="r"),
            site.place(1, 2, 3, atomic=True, request_id="r"),
            site.place(1, 2, 3, require_empty_slots=True, request_id="r"),
            client.release([third], request_id="r"),
            client.release([first], force=True, request_id="r"),
            client.set_desired_state([third], TaskState.SHUTDOWN, request_id="r"),
            client.set_desired_state([second], TaskState.REMOVE, request_id="r"),
        ):
            with pytest.raises(ConflictError, match="already used for a different request"):
                await call
        assert site.wanted() == [3]

    async def test_only_one_of_several_concurrent_requests_with_one_id_succeeds(self, site):
        calls = [site.client.release([task], request_id="r") for task in await site.place(1, 2, 3)]
        answers = await asyncio.gather(*calls, return_exceptions=True)
        refused = [slot for slot in (1, 2, 3) if isinstance(answers[slot - 1], ConflictError)]
        assert len(refused) == 2
        assert site.wanted() == refused

    async def test_no_part_of_a_large_request_with_a_used_id_takes_effect(self, site):
        first, second = await site.place(1, 2)
        absent = [f"t{number}" for number in range(BATCH_SIZE)]
        await site.client.release([*absent, first], request_id="r")
        with pytest.raises(ConflictError):
            await site.client.release([second, *absent], request_id="r")
        assert site.wanted() == [2]

    async def test_a_retry_gets_the_first_answer_after_a_restart(self, site):
        placements = [site.slot(1), site.slot(2, node_id="nobody")]
        created = await site.client.create_tasks(placements, request_id="r")
        tasks = [created.placed[0].task_id, "absent"]
        stop = pb.SetDesiredStateRequest(
            request_id="r", task_ids=tasks, desired_state=TaskState.SHUTDOWN
        )
        release = pb.ReleaseRequest(request_id="r", task_ids=tasks, force=True)
        stopped = await site.stub.SetDesiredState(stop)
        released = await site.stub.Release(release)
        assert len(stopped.refused) == 1
        await site.swarm.stop()
        await site.swarm.start()

        again = await site.client.create_tasks(placements, request_id="r")
        assert (again.first_results, again.version) == (created.results, created.version)
        assert not again.placed
        stopped.repeated = released.repeated = True
        release.task_ids.reverse()
        assert await site.stub.SetDesiredState(stop) == stopped
        assert await site.stub.Release(release) == released

    @pytest.mark.parametrize(
        "limit",
        ["receipts.MAX_ANSWER_BYTES", "machine.MAX_OUTCOMES", "transaction.MAX_TRANSACTION_BYTES"],
    )
    async def test_without_a_receipt_another_request_is_refused_or_carried_out(
        self, site, monkeypatch, limit
    ):
        monkeypatch.setattr(f"manager.store.{limit}", 0)
        first, second = await site.place(1, 2, request_id="r")
        await site.client.set_desired_state([first, "absent"], TaskState.SHUTDOWN, request_id="r")
        for number in range(site.swarm.manager.store.index + 5):  # each one displaces an outcome
            await site.create_service(f"s{number}")
        assert await site.place(1, 2, request_id="r") == [first, second]
        address = NetworkAttachmentConfig(target="blue", addresses=("10.0.1.99",))
        for other in (site.slot(3), site.slot(1, networks=(address,))):
            with pytest.raises(ConflictError):
                await site.client.create_tasks([other], request_id="r")
        await site.client.set_desired_state([second], TaskState.SHUTDOWN, request_id="r")
        assert site.wanted() == []


class TestLeases:
    async def test_a_lease_has_one_holder_until_it_is_released(self, site):
        cluster = site.swarm.cluster
        (lease,) = filter(None, await asyncio.gather(*(site.acquire() for _ in range(5))))
        assert await site.acquire("other")
        for _ in range(3):
            site.offset += LEASE // 2
            await site.renew(lease)
        store = site.swarm.manager.store
        store.restore(store.index, store.snapshot())
        assert await site.acquire("WEB") is None
        written = await site.client.create_tasks([site.slot(1)], lease=lease)
        release = pb.ReleaseLeaseRequest(lease=codec.encode(lease))
        await site.stub.ReleaseLease(release)
        successor = await site.acquire()
        assert successor.version >= written.version
        await site.stub.ReleaseLease(release)
        assert await site.place(2, lease=successor)
        assert site.swarm.cluster.meta == cluster.meta, "such a change wakes every node"

    @pytest.mark.parametrize("has_successor", [False, True])
    async def test_nothing_is_written_under_an_expired_lease(self, site, code_of, has_successor):
        lease = await site.acquire()
        tasks = await site.place(1, lease=lease, request_id="r")
        site.offset = LEASE
        if has_successor:
            assert await site.acquire()
        for call in (
            site.place(2, lease=lease),
            site.client.release(tasks, lease=lease),
            site.client.set_desired_state(tasks, TaskState.SHUTDOWN, lease=lease),
        ):
            with pytest.raises(LeaseLostError):
                await call
            site.offset = 0  # a clock that is set back does not revive it
        assert (await code_of(site.renew(lease)))[0] == "FAILED_PRECONDITION"
        assert await site.place(1, lease=lease, request_id="r") == tasks
        assert site.wanted() == [1]

    async def test_a_clock_that_is_set_back_does_not_block_the_standby(self, site):
        site.offset = 3 * LEASE
        assert await site.acquire()
        site.offset = 0
        assert await site.acquire()

    @pytest.mark.long
    async def test_a_new_leader_knows_which_leases_have_expired(self, site, make_swarm, code_of):
        def make(directory):
            manager = make_swarm(directory)
            manager.clock = site.swarm.clock
            return manager

        group = Group(site.directory, make)
        group.managers.append(site.swarm)
        try:
            await group.add()
            await group.add()
            older = await site.acquire("older")
            site.offset = LEASE // 2
            newer = await site.acquire("newer")
            await group.leader().stop()
            site.offset = LEASE
            site.swarm = group.running[0]
            async with connect_local(site.swarm.run_dir / "manager/control.sock") as client:
                await client.release(["task"], lease=newer)
                with pytest.raises(LeaseLostError):
                    await client.release(["task"], lease=older)
        finally:
            await group.close()

    async def test_the_library_waits_for_a_lease_and_releases_it(self, site):
        async def standby():
            async with site.client.lease("web", seconds=LEASE) as lease:
                await site.place(2, lease=lease)

        async with site.client.lease("web", seconds=LEASE) as lease:
            waiting = asyncio.create_task(standby())
            await site.place(1, lease=lease)
            assert site.wanted() == [1]
        await waiting
        assert site.wanted() == [1, 2]

    async def test_limits_and_malformed_requests(self, site, code_of, monkeypatch):
        for fields, words in (
            ({"name": ""}, "must be provided"),
            ({"name": "a b"}, "DNS"),
            ({"duration_ns": 15}, "2 to 600 seconds"),
            ({"duration_ns": 601 * SECOND}, "2 to 600 seconds"),
            ({"holder": "x" * 257}, "256 characters"),
        ):
            request = pb.AcquireLeaseRequest(**{"name": "web", **fields})
            code, text = await code_of(site.stub.AcquireLease(request))
            assert (code, words in text) == ("INVALID_ARGUMENT", True), text
        for conditions, words in (
            ({}, "no condition"),
            ({"lease": {"name": "web"}}, "token"),
            ({"strict": True}, "only condition"),
            (pb.Conditions.FromString(b"\x78\x01"), "does not know"),
        ):
            request = pb.ConditionalCallRequest(conditions=conditions, release={"task_ids": ["t"]})
            code, text = await code_of(site.stub.ConditionalCall(request))
            assert (code, words in text) == ("INVALID_ARGUMENT", True), text
        monkeypatch.setattr(scheduler_leases, "MAX_LEASES", 1)
        await site.acquire()
        assert (await code_of(site.acquire("other")))[0] == "RESOURCE_EXHAUSTED"
        site.offset = LEASE
        assert await site.acquire("other")


class TestEmptySlots:
    async def test_a_slot_is_taken_until_its_task_has_stopped(self, site):
        calls = [site.place(1, 1, require_empty_slots=True) for _ in range(4)]
        ((task,),) = filter(None, await asyncio.gather(*calls))
        await site.engine.report(site.session.id, task, TaskState.RUNNING)
        await site.client.release([task])
        (refusal,) = await site.client.explain([site.slot(1)], require_empty_slots=True)
        assert (refusal.reason, refusal.task_id) == (RefusalReason.SLOT_TAKEN, task)
        assert not await site.place(2, 1, require_empty_slots=True, atomic=True)
        await site.engine.report(site.session.id, task, TaskState.SHUTDOWN)
        assert await site.place(1, require_empty_slots=True)

    async def test_slot_0_belongs_to_a_node_and_a_down_node_frees_released_slots(
        self, site, monkeypatch
    ):
        other = await site.swarm.worker("w2")
        await other.register()
        placements = [site.slot(slot, node_id=other.node_id) for slot in (0, 1)]
        _, task = (await site.client.create_tasks(placements)).placed
        assert len(await site.place(0, 0, 1, require_empty_slots=True)) == 1

        def mark_down(tx, lease=None):
            node = tx.nodes.require(other.node_id)
            tx.update(replace(node, status=NodeStatus(state=NodeState.DOWN, lease=lease)))

        await site.client.release([task.task_id])
        store = site.swarm.manager.store
        stopped_daemon = NodeLease()
        with monkeypatch.context() as patch:
            # This worker has no keeper, so the dispatcher's next review would correct the status.
            patch.setattr(Keepers, "store_reachability", lambda *_: None)
            await store.transact(lambda tx: mark_down(tx, stopped_daemon))
            assert not await site.place(1, require_empty_slots=True)
        await store.transact(mark_down)
        assert await site.place(1, require_empty_slots=True)


class TestViolations:
    async def check(self, site, placement, *reasons):
        """A dry run reports the violations, strict calls refuse them, and plain ones do not."""
        (explained,) = await site.client.explain([placement])
        assert [violation.reason.name for violation in explained.violations] == list(reasons)
        refusals = explained.violations[:1]
        assert await site.client.explain([placement], strict=True) == refusals
        assert (await site.client.create_tasks([placement], strict=True)).results == refusals
        assert (await site.client.create_tasks([placement])).placed

    async def test_the_rules_of_a_service(self, site):
        site.service = await site.create_service(
            "big",
            placement={"constraints": ["node.role==manager"], "platforms": [{"os": "windows"}]},
            resources={"reservations": {"memory_bytes": 900 << 30}},
        )
        await self.check(site, site.slot(1), "CONSTRAINT", "RESOURCES", "NODE_UNSUITABLE")

    async def test_earlier_placements_of_a_request_count(self, site):
        site.service = await site.create_service(
            "half", placement={"max_replicas": 1}, resources={"reservations": {"nano_cpus": 10**9}}
        )
        results = await site.client.explain(map(site.slot, (1, 2, 3)))
        reasons = [[violation.reason.name for violation in task.violations] for task in results]
        assert reasons == [[], ["MAX_REPLICAS"], ["RESOURCES", "MAX_REPLICAS"]]

    async def test_values_without_effect(self, site):
        blue = NetworkAttachmentConfig(target="blue")
        for placement in (
            site.slot(0),
            site.slot(5, service_id=await site.create_service("all", mode="global")),
            site.slot(1, annotations=Annotations(name="web.a b")),
            site.slot(1, annotations=Annotations(name="web./x")),
            site.slot(1, annotations=Annotations(labels={"overswarm.weights": "2"})),
            site.slot(1, annotations=Annotations(labels={"overswarm.sticky": "true"})),
            site.slot(1, annotations=Annotations(indices=(IndexEntry(key="a"),))),
            site.slot(1, networks=(replace(blue, aliases=("db",)),)),
            site.slot(1, networks=(replace(blue, driver_attachment_opts={"a": "b"}),)),
        ):
            await self.check(site, placement, "NO_EFFECT")
        valid = Annotations(name="web.a-1", labels={"overswarm.weight": "2", "team": "a"})
        assert (
            await site.client.create_tasks([site.slot(1, annotations=valid)], strict=True)
        ).placed

    async def test_a_watch_finds_a_service_by_name(self, site):
        tasks = await site.place(1)
        updates = site.client.watch(kinds=[WatchKind.TASKS], services=["web"])
        assert [change.item.id for change in (await anext(updates)).changes] == tasks
        await updates.aclose()


class TestRenewal:
    @pytest.mark.parametrize("deploy", [False, True])
    async def test_the_library_renews_and_saves_an_old_certificate(self, site, deploy):
        old = await site.issue("robot", age=9 * DAY, validity_ns=10 * DAY * SECOND, deploy=deploy)
        async with site.connect(old) as client:
            first = await client.create_tasks([site.slot(1)], request_id="r")
            await until(lambda: old.cert_path.read_bytes() != old.cert_pem)
        new = load_credentials(site.directory / "robot")
        assert new.identity == old.identity
        expiry = certificates_untrusted(new.cert_pem)[0].not_valid_after_utc.timestamp()
        assert round((expiry - time.time()) / DAY) == 10
        (record,) = site.swarm.cluster.client_certificates
        assert record.expiry == int(expiry) * SECOND
        async with site.connect(new) as client:
            again = await client.create_tasks([site.slot(1)], request_id="r")
        assert (again.repeated, again.results) == (True, first.results)
        assert new.cert_path.read_bytes() == new.cert_pem

    async def test_a_certificate_with_no_renew_works_but_is_never_renewed(self, site, caplog):
        old = await site.issue("robot", age=80 * DAY, deploy=True, no_renew=True)
        async with site.connect(old) as client:
            assert (await client.create_tasks([site.slot(1)])).committed
            with pytest.raises(PermissionDeniedError, match="issued with --no-renew"):
                await client.renew_certificate(old.cert_pem)
        assert old.cert_path.read_bytes() == old.cert_pem
        assert "cannot renew" not in caplog.text, "the library must not try"
        with pytest.raises(CertificateError):  # the check that precedes a renewal
            verify_chain(old.cert_pem, old.root_pem, datetime.now(UTC))

    async def test_a_failure_to_save_is_logged_and_retried(self, site, caplog, monkeypatch):
        monkeypatch.setattr("swarm.scheduler.renewal.CHECK_SECONDS", 0.05)
        old = await site.issue("robot", age=80 * DAY)
        moved = old.cert_path.rename(site.directory / "moved")
        async with site.connect(old):
            await until(lambda: "cannot save the renewed" in caplog.text)
            moved.rename(old.cert_path)
            await until(lambda: old.cert_path.read_bytes() != old.cert_pem)

    async def test_revocation_ends_both_certificates_and_the_lease(self, site):
        old = await site.issue("robot")
        async with site.connect(old) as client, client.lease("web", seconds=LEASE):
            new = replace(old, cert_pem=await client.renew_certificate(old.cert_pem))
            await site.revoke("robot")
            assert await site.acquire()
        for credentials in (old, new):
            async with site.connect(credentials) as client:
                with pytest.raises(PermissionDeniedError):
                    await client.renew_certificate(credentials.cert_pem)

    async def test_only_a_clients_own_valid_certificate_is_renewed(self, site):
        own = await site.issue("robot", validity_ns=DAY * SECOND)
        other = await site.issue("other", deploy=True)
        async with site.connect(own) as client:
            for certificate, words in ((other.cert_pem, "only its own"), (b"x", "cannot be")):
                with pytest.raises(PermissionDeniedError, match=words):
                    await client.renew_certificate(certificate)
            site.offset = 2 * DAY
            with pytest.raises(PermissionDeniedError, match="expired"):
                await client.renew_certificate(own.cert_pem)
            site.offset = 0

            cluster = codec.encode(site.swarm.cluster)
            cluster.spec.ca_config.force_rotate += 1
            await site.swarm.control.UpdateCluster(
                control_pb2.UpdateClusterRequest(
                    cluster_id=cluster.id, cluster_version=cluster.meta.version, spec=cluster.spec
                )
            )
            with pytest.raises(PermissionDeniedError, match="root CA is being replaced"):
                await client.renew_certificate(own.cert_pem)
