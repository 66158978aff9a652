"""The stock ``docker`` command must behave on Overswarm as it does on a real Docker swarm.

Each file in ``scenarios`` is a shell session, with the output that a Docker swarm gave. ``test_scenarios`` replays it on
Overswarm. ``make record`` (``RECORD=1 pytest tests/conformance -k NAME``) runs it on Docker and rewrites the output, so
write only the commands, and review what was recorded::

    # A comment.
    @fast                     runs in "make test"; all others run in "make test-all"
    @hosts 3                  a manager and two workers; the default is 1
    @outside                  the hosts start outside of a swarm

    $ docker service ls       a command for bash on the manager; variables and files last until the scenario ends
    > --quiet                 its next line
      ID                      Docker's output, both streams
      [exit 1]                its exit code, unless that is 0
    ! Topic                   Overswarm differs on purpose: "Topic" is a row of the table in docs/docker-swarm.md
      ...                     Overswarm's output; "RECORD=overswarm" fills it in
    ! Error messages          this topic has no output: only the words of the error may differ

    @client 25                the next command needs this version of the docker command
    @covers Mount.target      the next command shows that this field of a spec takes effect, or is refused

``test_coverage`` requires a command for every flag in the docker command's help, every key of a stack file and every field
of a spec.

Every scenario gets a new swarm. ``shell.sh`` has the variables and functions that commands can use, and ``normal`` removes
what differs from run to run. The output must be the same with every client from 20.10 on; ``DOCKER_CLIENT=/path`` selects one.
The recorded swarm, and the engines beside our daemons, are Debian's Docker 20.10.
"""
