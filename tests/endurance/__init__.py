"""The endurance test: real managers, agents and engines under a random mix of work and faults.

``run`` has the loop. Each round applies some ``operations`` to the ``workload`` while some
``faults`` happen on the ``testbed``. Then it takes a ``snapshot`` again and again, until no check
finds a problem in it:

- ``reports`` compares what the cluster says and announces with its containers.
- ``traffic`` tries names, virtual addresses, published ports and policies from every host.
- ``application`` checks the rows and the dumps of the example stack, whose client keeps writing.
- ``etcd`` does the same for the keys of the example etcd cluster.
- ``connections`` keeps connections open, which must survive.
- ``streams`` does the same with an exec and an event stream on each Docker socket.
- ``leftovers`` and ``resources`` examine the hosts after everything has been removed.

``diagnosis`` requires ``swarm doctor`` to name the services that stay unreachable.

An operation, a fault or a check is one function and one entry in the table at the end of its
module. The ``journal`` records the steps.

A problem counts only if it lasts for minutes, so the test does not judge speed. The seed does not
fix the timing, so a failure may need several runs to recur.
"""
