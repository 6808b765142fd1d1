"""The training round: commit, reveal, attest, aggregate and sign the new state's root.

``transition`` is the deterministic state machine that every peer runs on the finalized
transactions. ``machine`` decides what one peer signs and when. The specification, with a map of the
modules, is ``docs/protocol/round.md``.
"""
