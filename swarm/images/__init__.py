"""The parts of swarm images that managers and agents share.

A swarm image is stored by the managers instead of a registry.

- ``reference``: how services name such an image.
- ``config``: reads an image's config, whose digest identifies the image.
- ``inspection``: asks an engine about the image that is to be pushed or deployed.
- ``blobs``: a directory of configs and layers, named by their digests.
- ``download``: fetches blobs from the managers.

``manager.images`` stores and replicates the images, and ``agent.images`` loads them into engines.
"""
