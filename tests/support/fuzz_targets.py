"""The targets that ``test_fuzz_targets.py`` and the coverage-guided fuzzer share, by name."""

import fuzz_judges as judges
import fuzz_ledger as ledger
import fuzz_messages as messages

EXAMPLES = {
    ledger.transition: 120,
    ledger.roles: 6,
    judges.lowbit: 30,
    judges.openings: 8,
    judges.scoring: 50,
    judges.rollouts: 120,
    judges.evidence: 40,
    messages.token: 100,
    messages.inviter: 40,
    messages.guest: 30,
    messages.applicant: 100,
    messages.tunnels: 60,
    messages.state_sync: 30,
    messages.fingerprints: 40,
    messages.differences: 60,
    messages.checkpoint_votes: 40,
    messages.objects: 200,
    messages.mailbox: 60,
    messages.unanimous: 20,
    messages.hellos: 50,
    messages.claims: 100,
    messages.batches: 150,
}
"""How many inputs each target gets in CI."""

TARGETS = {target.__name__: target for target in EXAMPLES}
INPUT_BYTES = 256
"""Enough for all choices of an ordinary input."""
