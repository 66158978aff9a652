"""The handlers of the Engine API, with one module for each group of routes.

:mod:`swarmctl.engineapi.routes` maps requests to them. Start with ``nodes``, which is short and
typical: a handler takes a :class:`~swarmctl.engineapi.request.Call`, asks the daemon or the engine,
and returns a response.
"""
