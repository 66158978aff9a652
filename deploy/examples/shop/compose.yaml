# The project that "swarm deploy" finds in this directory.
name: shop
include:
  - path: [stack.yml, source.yml]
