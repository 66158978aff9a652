"""The stock ``docker`` command must behave on Overswarm as it does on a real Docker swarm.

Each file in ``scenarios`` is a shell session, with the output that a Docker swarm gave.
``test_scenarios`` replays it on Overswarm. ``make record``
(``RECORD=1 pytest tests/conformance -k NAME``) runs it on Docker and rewrites the output, so write
only the commands, and review what was recorded::

    # A comment.
    @fast                     runs in "make test"; by default, a scenario runs in "make test-all"
    @release                  runs in "make test-release", not in CI
    @hosts 3                  a manager and two workers; the default is 1
    @outside                  the hosts start outside of a swarm
    @remapped                 one host, whose engine runs with userns-remap

    $ docker service ls       a command for bash on the manager; variables and files last until
                              the scenario ends
    > --quiet                 its next line
      ID                      Docker's output, both streams
      [exit 1]                its exit code, unless that is 0
    ! Topic                   Overswarm differs on purpose: "Topic" is a row of a table in
                              docs/docker-swarm/differences.md
      ...                     Overswarm's output; "RECORD=overswarm" fills it in

A step can claim to show what happens to a field of a spec. An earlier command must contain the
field's key in JSON, or the text after the field's name, and the step's output must contain the text
after the arrow::

    @covers Mount.target => /data                  it takes effect, or a warning says otherwise
    @stores Annotations.labels --label => a=b      it comes back; the API shows no other effect
    @refuses SecretSpec.driver --driver => not supported       it is refused, with all fields in it

``test_coverage`` checks the claims. It also requires a command for every flag in the docker
command's help, every key of a stack file, every field of a spec and every documented difference. A
new number or duration also belongs in ``zeros.txt``.

The scenarios in ``outcomes`` have the same format, but cause faults and show what users see, which
may be better than on Docker. ``test_outcomes`` replays them. ``faults.sh`` has the faults, and
``users.sh`` the application and the probes. A probe cannot know that a fault has yet to take
effect, so first wait for that, for example with ``node_is``. These scenarios have more directives::

    @managers 3                 this many of the hosts are managers: $MANAGER, $MANAGER2, ...
    @leader MANAGER2            this manager creates the swarm, and is its first leader
    @ipvs                       services have virtual addresses and published ports, not dnsrr;
                                a machine without IPVS records Docker under an emulated kernel
    @compose                    the reference is Compose on a single engine
    @row TEXT                   the next steps show the row with this first cell of the first
                                table in docs/operations/failures.md; every row needs a scenario

An outcome may not be worse than the one listed after ``! Topic``. The listed one may be worse than
Docker's only if the topic is under "Worse outcomes of failures", and then it must still happen.

Every scenario gets a new swarm. ``shell.sh`` has the variables and functions that commands can use,
and ``normal`` removes what differs from run to run. The recorded swarm, and the engines beside our
daemons, are Docker 28.5 with the containerd image store, and the docker command is version 29. A
``@fast`` scenario must have the same output with every engine and client from 20.10 on.
"""
