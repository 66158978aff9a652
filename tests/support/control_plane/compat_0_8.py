"""Makes the source of 0.8.0 accept the constructor arguments that the simulation passes.

Import this module before the simulation, in a process of its own.
"""

from agent.engines import parts
from agent.engines.parts import EngineParts
from agent.networks import NetworkService
from manager.process import components
from manager.process.manager import Components
from manager.rpc.services import manager_services


def _components(*, select_services, **others):
    def services(*args, **options):
        return select_services(manager_services(*args, **options))

    return Components(services=services, **others)


def _engine_parts(*, find_empty, **others):
    NetworkService.__init__.__kwdefaults__["find_empty"] = find_empty
    del others["read_bridge"]
    return EngineParts(**others)


parts.EngineParts = _engine_parts
components.Components = _components
