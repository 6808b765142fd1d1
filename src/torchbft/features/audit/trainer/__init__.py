"""The trainer's side of audits: commit to every step, open the commitments, and replay others.

See ``docs/protocol/audits.md``.
"""
