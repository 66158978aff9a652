"""Tries every option of every command that changes something, in each of the command's modes.

An option must have an effect, cause a warning, or be refused. The options come from the command
tree and the protos, so a new one is tried without further ado, or fails for want of a value.

- ``trials``: runs a command with and without an option, and judges the difference.
- ``site``: the lab on which the commands run.
- ``commands``, ``services``, ``requests``: the modes of the commands and of Docker's swarm
  requests, and the values to try.
"""
