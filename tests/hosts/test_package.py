"""The Debian package and the container image on bare systems."""

from __future__ import annotations

import pytest

pytestmark = [
    pytest.mark.lab,
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.xdist_group("package"),
]


def test_the_image_is_built_and_restarts_under_traffic(image_run):
    assert image_run.passed, image_run.output


def test_the_package_is_installed_upgraded_removed_and_purged(package, on_bare_system):
    run = on_bare_system("package.sh", f"/mnt/{package.name}", share=package.parent)
    assert run.passed, run.output
