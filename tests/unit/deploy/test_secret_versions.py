"""Which content of a secret is the current one."""

from swarm.api.docker.swarmkit.objects_pb2 import Service
from swarm.api.docker.swarmkit.specs_pb2 import ServiceSpec
from swarm.api.overswarm.v1.releases_pb2 import Release
from swarmctl.deploy.files import latest_version
from swarmctl.deploy.model import ClusterState, FileName, StackService
from swarmctl.deploy.rollback_data import keep_secrets

OLD, NEW = "key-000000000001", "key-000000000002"


def spec(name, secret):
    reference = {"secret_name": secret, "file": {"name": "key"}}
    return ServiceSpec(annotations={"name": name}, task={"container": {"secrets": [reference]}})


def test_a_service_that_a_failed_deployment_did_not_reach_gets_the_content_that_others_use():
    services = {"db": Service(spec=spec("db", NEW)), "web": Service(spec=spec("web", OLD))}
    cluster = ClusterState(id="cluster", node_id="m1", nodes={}, services=services)
    web = StackService("web", spec("web", OLD), {})
    keep_secrets(web, cluster, [Release(secrets=[OLD]), Release(secrets=[NEW])])
    assert web.spec == spec("web", NEW)


def test_two_secrets_whose_stored_names_begin_alike_are_not_confused():
    stored = {FileName("secret", OLD), FileName("secret", NEW)}
    assert latest_version(NEW, [Release(secrets=[OLD, NEW])], stored) == NEW
