"""Commands for containers that run a program of the host instead of an image.

``group`` lists them, and ``commands`` implements most. ``stream`` connects the terminal to a
container, and ``image_hint`` notices an image in place of a program.
"""
