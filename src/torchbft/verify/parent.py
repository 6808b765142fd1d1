"""Check that a run starts from the model that a quorum of its parent run signed."""

from __future__ import annotations

import tempfile
from dataclasses import dataclass
from pathlib import Path

from torchbft.primitives.errors import ConfigError, TorchbftError
from torchbft.primitives.runspec import RunSpec, load_run
from torchbft.pytorch.weights_pin import pin_parent_state
from torchbft.runfile.continuation import final_members, roster_error
from torchbft.tensors.state import AgreedState
from torchbft.verify.findings import Findings
from torchbft.verify.run_directory import earlier_run_directory
from torchbft.verify.signed_ledger import SignedLedger


@dataclass(frozen=True)
class ParentLink:
    """What a run file says about its parent, and whether that was checked.

    Attributes:
        unchecked: Why the link could not be checked, or empty if it was.
    """

    run_id: str
    round: int
    root: str
    unchecked: str = ""

    def describe(self) -> str:
        """Return the link as one line."""
        link = f"the model after round {self.round} of run {self.run_id}"
        return (
            f"NOT checked ({self.unchecked}): {link}" if self.unchecked else f"starts from {link}"
        )


def checked_start(child: RunSpec, ledger: SignedLedger, directory: Path) -> AgreedState:
    """Return the state that a run starts from, derived from its parent's files.

    Args:
        child: The run.
        ledger: Its parent's.
        directory: Where to keep the state, in an anonymous file.

    Raises:
        ConfigError: The run does not continue that parent as it claims (``bad-parent``).
        TorchbftError: The parent's files do not have that round's model.
    """
    link = child.parent
    if not link or link.run_id != ledger.run.run_id.hex():
        raise _broken(f"it does not continue run {ledger.run.run_id.hex()[:16]}…")
    if link.round > max(ledger.rounds):
        what = f"the parent's ledger here ends before round {link.round}"
        hint = "join the parent run again, so that this member catches up"
        raise ConfigError(what, hint=hint, code="no-such-round")
    signed = ledger.rounds.get(link.round)
    if signed is None or signed.root.hex() != link.root:
        raise _broken(f"no quorum of the parent signed its root for round {link.round}")
    if error := roster_error(child, final_members(ledger.run, ledger.state, child.version)):
        raise _broken(error)
    pinned, start = pin_parent_state(child, ledger.model_after(link.round)[1], directory)
    if pinned.task != child.task:
        raise _broken(f"its initial weights are not the parent's after round {link.round}")
    return start


def _broken(what: str) -> ConfigError:
    hint = "do not sign or trust this run; create it again with torchbft continue"
    return ConfigError(what, where="[parent]", hint=hint, code="bad-parent")


def check_parent(run: RunSpec, run_dir: Path, findings: Findings) -> ParentLink:
    """Check a run's link to its parent, as far as the directory has that run's files."""
    assert run.parent, "the run continues another"
    link = run.parent.run_id, run.parent.round, run.parent.root
    path = earlier_run_directory(run_dir, run.parent.run_id) / "run.toml"
    if not path.is_file():
        return ParentLink(*link, unchecked=f"{path} is missing")
    try:
        ledger = SignedLedger(load_run(path), run_dir)
        checked_start(run, ledger, Path(tempfile.gettempdir()))
    except TorchbftError as error:
        if error.code == "bad-parent":
            findings.problem(str(run_dir / "run.toml"), f"[parent]: {error.what}")
        return ParentLink(*link, unchecked=error.what)
    findings.count("links to a parent run")
    return ParentLink(*link)
