"""Compares ``swarm deploy`` with ``docker compose up`` on generated projects.

A difference fails the test unless the printed plan had announced it.

- ``generator`` draws a project and a change to it, and ``settings`` has the values of simple keys.
- ``probe.sh`` is the program of every container, and reports what it sees.
- ``sites`` runs a project with either command, and ``facts`` collects the reports.
- ``comparison`` finds the differences, and ``explanations`` says which of them a plan has named.
- ``shrinking`` reduces a failure to a small project, which then belongs in ``regressions``.
- ``needs`` draws projects whose services need each other when they start, with the program
  ``peer.sh``, and ``startups`` checks that they come up.
"""
