"""The node process of a training peer: runs the protocol machines on real sockets and disks.

Start with ``driver``, which wires the services together. ``launch`` and ``supervisor`` start the
process, and ``ipc`` is the protocol between a node and its trainer.
"""
