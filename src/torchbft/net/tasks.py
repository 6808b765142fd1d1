"""Background tasks that are cancelled together."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any


class TaskSet(set[asyncio.Task[Any]]):
    """The running tasks of one component. A task removes itself when it finishes."""

    def spawn[T](self, coroutine: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Run a coroutine as a task of this set."""
        task = asyncio.create_task(coroutine)
        self.add(task)
        task.add_done_callback(self.discard)
        return task

    async def cancel(self) -> None:
        """Cancel all tasks and wait until they have finished."""
        for task in self:
            task.cancel()
        await asyncio.gather(*self, return_exceptions=True)

    @staticmethod
    async def race(*coroutines: Coroutine[Any, Any, Any]) -> None:
        """Run coroutines until the first one returns or raises, and cancel the others."""
        tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
        try:
            done, _ = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        finally:
            await TaskSet(tasks).cancel()
        done.pop().result()
