"""A user's test that is terminated while it runs a worker."""

import pytest

from tests.e2e.shutdown.programs.parts import worker


@pytest.mark.asyncio
async def test_worker():
    await (await worker()).run()
