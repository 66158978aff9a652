"""Commands for containers that run a program of the host instead of an image.

Start at ``commands``. ``stream`` connects the terminal to a container.
"""
