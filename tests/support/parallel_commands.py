"""Run commands that wait for each other, as several members would."""

import os
from queue import SimpleQueue
from threading import Thread
from unittest.mock import patch

from torchbft.cli.main import main


# Unless this variable is set, typer sets and deletes it while it parses, which races among threads.
@patch.dict(os.environ, PYDANTIC_DISABLE_PLUGINS="1")
def run_together(commands):
    """Run each command in a thread. Fail at the first error, since the others may never end."""
    results = SimpleQueue()

    def run(words):
        code = None
        try:
            code = main([*map(str, words)])
        finally:
            results.put((words, code))

    for words in commands:
        Thread(target=run, args=[words], daemon=True).start()
    for _ in commands:
        words, code = results.get()
        assert code == 0, f"{words} exited with {code}"
