"""The training API: ``join`` for plain loops, ``Task`` and ``train`` for replayable ones."""
