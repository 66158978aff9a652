"""An image is described by its pulled variant, also if the engine prefers a missing one."""

import json
from urllib.parse import urlencode

import pytest

from swarm.images.inspection import inspect_image

PATH = "/images/example.com/db:1/json"
INDEX = {"Id": "sha256:index", "Descriptor": {"digest": "sha256:index"}}
EMPTY = {**INDEX, "Architecture": "", "Config": {}}
ARM = {"os": "linux", "architecture": "arm64"}
UNUSABLE = [
    {"Kind": "image", "Available": False, "ImageData": {"Platform": {"architecture": "amd64"}}},
    {"Kind": "attestation", "Available": True},
]


def inspected(answers):
    return inspect_image(answers.pop, "example.com/db:1")


@pytest.mark.parametrize("description", [{**INDEX, "Architecture": "amd64"}, {"Id": "classic"}])
def test_most_images_take_one_request(description):
    assert inspected({PATH: description}) == description


def test_the_pulled_variant_is_described_under_the_images_id():
    pulled = {"Kind": "image", "Available": True, "ImageData": {"Platform": ARM}}
    details = {"Architecture": "arm64", "Config": {"Volumes": {"/data": {}}}}
    variant = {"Id": "sha256:arm", "Descriptor": {"digest": "sha256:arm"}, **details}
    answers = {
        PATH: EMPTY,
        f"{PATH}?manifests=1": {"Manifests": [*UNUSABLE, pulled]},
        f"{PATH}?{urlencode({'platform': json.dumps(ARM)})}": variant,
    }
    assert inspected(answers) == INDEX | details


@pytest.mark.parametrize("listing", [{}, {"Manifests": UNUSABLE}])
def test_an_image_without_a_complete_variant_keeps_its_description(listing):
    assert inspected({PATH: EMPTY, f"{PATH}?manifests=1": listing}) == EMPTY
