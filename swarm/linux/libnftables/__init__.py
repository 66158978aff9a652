"""Runs libnftables in a helper process. Use it through :mod:`swarm.linux.nftables`.

The library is not thread-safe, reads every table before most commands, and crashes on some sets and
rules that a newer version has written (decision 0021 in ``docs/decisions``).

- ``owner`` starts the helper, gives it one call at a time, and reports its crashes. Start here.
- ``channel`` carries calls and results between the two processes.
- ``helper`` is the helper's main loop, and ``library`` its binding of libnftables.
- ``relay`` stands between the library and the kernel, and ``view`` filters the kernel's replies.
- ``messages`` exchanges and splits netlink messages.

To start quickly and stay small, the helper imports this package on its own, without ``swarm``. All
modules except ``owner`` therefore use relative imports, and few modules of the standard library.
"""
