"""Commands for services, stacks, secrets and configs.

Start at ``commands``. ``edit`` defines ``service create`` and ``update`` from the tables in
``flags``, ``spec`` applies their options, and ``wait`` waits for the result. ``addressing`` and the
``*_flags`` modules handle the options that are stored as labels.
"""
