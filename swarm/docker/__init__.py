"""Docker's API and data formats, shared by the agent and the API process.

Start reading at ``client`` or ``convert``.

- ``client`` calls a container engine. ``upgrade`` opens raw streams to it, and ``frames`` encodes
  and decodes container output.
- ``blocking_client`` sends requests without an event loop.
- ``sockets`` opens all connections, and ``activation`` keeps them from starting a stopped Docker.
- ``containers`` has the types of an engine's container descriptions.
- ``convert`` translates between SwarmKit's messages and Docker's JSON, using the tables in
  ``json_fields`` and ``json_enums``. ``go_json`` parses requests, and ``times`` formats timestamps.
- ``template`` implements Go templates, with ``template_functions``, ``template_costs``,
  ``go_format`` and ``go_literals``.
- ``task_templates`` expands the templates in services, secrets and configs.
- ``file_targets`` resolves the paths of secrets, configs and mounts in a container.
- ``process`` reads dockerd's command line and configuration file, and ``reloads`` knows which
  settings it loses in a reload.
- ``defaults`` completes a service spec, and ``jobs`` interprets zero values in job specs.
- ``compose_yaml`` reads and writes the YAML of stack files and Compose files.
- ``predefined`` defines the networks ``host`` and ``bridge``.
- ``address_pools`` finds free subnets in the pools of an engine.
- ``network_options`` lists the driver options of overlay networks.
"""
