"""Docker's formats, shared by the agent and the API process.

- ``client`` calls a container engine, and ``frames`` reads its output streams.
- ``convert`` translates between SwarmKit's messages and Docker's JSON, whose keys ``json_fields`` lists.
- ``template`` implements Go templates, with ``template_functions``, ``template_costs``,
  ``go_format`` and ``go_literals``.
  ``task_templates`` expands those of services, secrets and configs.
- ``process`` reads the command line and the configuration file of dockerd.
- ``jobs`` says what a zero means in the spec of a job.
- ``predefined`` has the networks ``host`` and ``bridge``, and ``network_options`` the options of overlay networks.
"""
