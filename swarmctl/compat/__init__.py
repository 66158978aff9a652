"""Deprecated parts of the library, kept for programs written against earlier releases.

Current code never imports this package. :mod:`swarm.aliases` redirects old imports to it.

- ``NAMES`` lists the names that were removed from modules.
- ``mirror``, ``spread``, ``external_scheduler`` and ``wire`` replace the modules removed from
  ``swarm.scheduler``.
- ``wrappers`` has the old forms of classes and functions whose signatures have changed.
- ``command`` is ``swarm scheduler run``.

See ``docs/reference/compatibility.md``.
"""

from typing import Final

_WRAPPERS: Final = "swarmctl.compat.wrappers"
_SCHEDULER_MODEL: Final = {
    "Change": ":WatchChange",
    "Kind": ":WatchKind",
    "Placed": ":PlacedTask",
    "Placement": f"{_WRAPPERS}:Placement",
    "Placing": ":CreateTasksResult",
    "Reason": ":RefusalReason",
    "Result": ":PlacementResult",
    "Update": ":WatchUpdate",
}
_MOVED_TO_AUTHORITY: Final = (
    "CsrError",
    "effective_validity",
    "new_key_and_csr",
    "new_root",
    "MAX_CSR",
    "DEFAULT_VALIDITY",
    "MIN_VALIDITY",
    "MIN_ROOT_VALIDITY",
    "ROOT_VALIDITY",
    "NODE_BACKDATE",
    "ROOT_BACKDATE",
)

NAMES: Final = {
    "swarm.api.codec": {
        name: f"{_WRAPPERS}:{name}"
        for name in ("PACKAGE", "SHARED", "MAX_SHARED", "MAX_SHARED_BYTES")
    },
    "swarm.api.overswarm.v1.local_pb2": {"NetworkWish": ":EndpointSettings"},
    "swarm.api.overswarm.v1.scheduler_pb2": {"Placement": ":TaskPlacement"},
    "swarm.client": {
        "DEFAULT_HOST": f"{_WRAPPERS}:DEFAULT_HOST",
        "MAX_MESSAGE": "swarm.contract:MAX_MESSAGE",
        "translated": f"{_WRAPPERS}:translated",
    },
    "swarm.identity.certs": {
        **{name: f"swarm.identity.authority:{name}" for name in _MOVED_TO_AUTHORITY},
        "Fault": f"{_WRAPPERS}:Fault",
        "Peer": ":PeerIdentity",
        "RootCA": "swarm.identity.authority:SigningCA",
        "TlsInfo": f"{_WRAPPERS}:TlsInfo",
        "given_root_untrusted": "swarm.identity.authority:import_root_untrusted",
        "request_key_untrusted": "swarm.identity.authority:csr_key_untrusted",
        "signed_under": ":is_issued_by",
    },
    "swarm.scheduler": {
        **_SCHEDULER_MODEL,
        "Keeper": "swarmctl.compat.external_scheduler:Keeper",
        "Mirror": "swarmctl.compat.mirror:Mirror",
    },
    "swarm.scheduler.client": {
        "ATTEMPT": ":ATTEMPT_TIMEOUT",
        "BATCH": ":MAX_PLACEMENTS",
        "MAX_MESSAGE": "swarm.contract:MAX_MESSAGE",
        "Open": f"{_WRAPPERS}:Open",
        "PATIENCE": ":CALL_TIMEOUT",
        "PAUSE": ":MIN_PAUSE",
        "REQUEST_ID": "swarm.contract:REQUEST_ID_KEY",
    },
    "swarm.scheduler.constraints": {"allows": f"{_WRAPPERS}:allows"},
    "swarm.scheduler.model": {**_SCHEDULER_MODEL, "Object": ":WatchedObject"},
}
"""Maps each module's removed names to their replacements, written as ``MODULE:NAME``.

An empty MODULE means the same module.
"""
