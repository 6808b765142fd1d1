"""A node closes all its resources, even if it is cancelled while it closes them."""

import asyncio

import pytest

from torchbft.node.shell import NodeShell
from torchbft.pytorch.solo import local_run


@pytest.mark.parametrize("cancellations", [1, 3])
def test_a_cancellation_does_not_interrupt_closing(tmp_path, cancellations):
    closed = []

    async def scenario():
        began, may_end = asyncio.Event(), asyncio.Event()

        async def stop_engine():
            began.set()
            await may_end.wait()
            closed.append("engine")

        async def node():
            async with NodeShell(local_run(), "peer-00", tmp_path, None, 0).stack as stack:
                stack.callback(closed.append, "logs")
                stack.push_async_callback(stop_engine)

        task = asyncio.create_task(node())
        await began.wait()
        for _ in range(cancellations):
            task.cancel()
            await asyncio.sleep(0)
        may_end.set()
        with pytest.raises(asyncio.CancelledError):
            await task

    asyncio.run(scenario())
    assert closed == ["engine", "logs"]
