from support.security.certificates import cluster, foreign, manager, worker  # noqa: F401  # fixtures
