"""Fixtures for tests of bridged networks."""

from __future__ import annotations

import contextlib

import pytest
from support.namespaces.overlay import Overlay
from support.namespaces.segments import Segment


@pytest.fixture
def world(tmp_path):
    with contextlib.closing(Overlay(tmp_path / "w")) as world:
        yield world


@pytest.fixture
def segment(world):
    return Segment(world)
