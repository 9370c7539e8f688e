"""Fixture for the tests that play races against the model of Linux."""

import os
import random
from collections.abc import AsyncIterator

import pytest

from tests.mount.kernel_cache.linux_model import running
from tests.mount.kernel_cache.model_file import File


@pytest.fixture
async def file() -> AsyncIterator[File]:
    async with running(random.Random(1)) as linux:
        linux.stalls, found = 0, File(linux)
        linux.ino, found.appender = await linux.mounted.new(flags=os.O_WRONLY | os.O_APPEND)
        await found.append(b"x" * 10_000)
        found.reader = (await found.open()).fh
        yield found
