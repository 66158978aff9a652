"""Brings swarm images from the managers into this node's engine, and removes them again.

- ``fetcher`` decides what to download and what to remove. Start reading here.
- ``engine`` finds, loads and untags images in Docker or Podman.
- ``archive`` builds the archive that the engine loads.
- ``zstd`` unpacks the layers that older engines cannot.
"""
