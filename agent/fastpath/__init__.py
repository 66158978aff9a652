"""The fast path: BPF programs that cache the kernel's forwarding decision per connection.

The programs fill the cache by observing the ordinary path, and entries expire after a second. The
agent never writes an entry. It only attaches the programs, and flushes the cache after every change
(:mod:`agent.dataplane.kernel.kernel`).

- ``cache.h`` (start here), ``packet.h``, ``ports.h``, ``handshakes.h``: what the programs share.
- ``router.c`` and ``host.c``: the programs with which packets skip routers and tunnels.
  ``sealed.c``: those with which they skip only a router.
  ``deploy/build_programs.py`` compiles them.
- ``esp.c``: the programs with which ESP skips the host. :mod:`~agent.fastpath.esp_cache` attaches
  them.
- :mod:`~agent.fastpath.fastpath`: ``FastPath`` attaches, repairs and removes them.
- :mod:`~agent.fastpath.loader`: loads them, unless :mod:`~agent.fastpath.stamps` show that a router
  has the right ones.
- :mod:`~agent.fastpath.libbpf`: the bindings of the library.
- :mod:`~agent.fastpath.abilities`: selects optimisations by kernel version.
- :mod:`~agent.fastpath.tracking`: compensates for the packets that bypass connection tracking.
- :mod:`~agent.fastpath.tc`: manages the qdiscs and filters that run the programs.
- :mod:`~agent.fastpath.underlay`: attaches them to the host's interface.
- :mod:`~agent.fastpath.tunnels`: attaches them to a router's VXLAN devices.

See ``docs/internals/fast-path.md`` for details.
"""

from agent.fastpath.esp_cache import IpsecEntrance
from agent.fastpath.fastpath import UPLINK, FastPath, uplink_name
from agent.fastpath.loader import Interfaces

__all__ = ["UPLINK", "FastPath", "Interfaces", "IpsecEntrance", "uplink_name"]
