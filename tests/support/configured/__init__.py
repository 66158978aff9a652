"""A worker that has a firewall, a VPN or a network manager, and one set of checks for all of them.

``configurations`` describes what an administrator has set up, ``paths`` lists what must be open and
closed, ``workers`` has the two kinds of host, and ``hosts`` puts them together. A boot costs more
than many checks, so one worker gets several configurations, each on top of the earlier ones.
"""
