"""A manager with a real ``sshd``, and laptops that reach it only through that.

Start with :func:`support.ssh.labs.ssh_lab`.
"""
