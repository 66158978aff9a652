"""A store for operations on it."""

from __future__ import annotations

import pytest
from support.store.replicas import Replicas


@pytest.fixture
def replicas() -> Replicas:
    return Replicas()
