"""Docker's formats, shared by the agent and the API process.

- ``client`` calls a container engine, and ``frames`` reads its output streams.
- ``convert`` translates between SwarmKit's messages and Docker's JSON, whose keys ``json_fields`` lists.
- ``template`` expands Go templates.
"""
