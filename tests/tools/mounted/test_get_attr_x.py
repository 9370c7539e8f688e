"""Tests that the text of attributes equals the recorded output of the original."""

import pytest

from scoutfs.tools.mounted.attributes import ATTRIBUTES
from scoutfs.tools.mounted.get_attr_x import attribute_text
from tests import kernel_images
from tests.files.manifests import manifest


@pytest.mark.parametrize(
    "name", [name for name in kernel_images.VOLUMES if "v2" in name and not name.startswith("mkfs")]
)
def test_recorded_attributes(name: str) -> None:
    compared = 0
    for entry in manifest(name).values():
        recorded = entry.get("attr_x", {})
        assert not recorded or sorted(recorded) == sorted(attribute.name for attribute in ATTRIBUTES)
        for attribute, text in recorded.items():
            # The output has two integers, not a fraction: 5 ns are printed as .5.
            seconds, _, nanoseconds = text.partition(".")
            value = int(seconds) * 10**9 + int(nanoseconds) if nanoseconds else int(text)
            compared += 1
            assert attribute_text(attribute, value) == text
    assert compared
